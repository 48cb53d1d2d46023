"""Checks of deployments before, during and after a rolling upgrade from 0.4.0."""

import asyncio
from typing import Any, NamedTuple

import jwt
import pytest

from pistage.errors import Code, PistageError
from tests.support.e2e.processes import until
from tests.support.e2e.upgrade.releases import RELEASE_0_4
from tests.support.e2e.upgrade.team import REPOSITORY, UpgradedTeam

KEY = "the-key-of-production"
SUBJECT = f"project:default:repository:{REPOSITORY}:ref:refs/heads/main"
# A task that requires an artifact, or that deploys with a tagged image, would wait for an agent of 0.8.0.
PIPELINE = """\
name: {environment}
on: {{push: [main, 'release-*']}}
agent: pool=main
retry: 0
{top}
tasks:
  build: {{run: mkdir out && cp version out/, artifacts: {{site: {{paths: out, missing: ignore}}}}}}
  ship:
    needs: build
    deploys: {environment}
    checkout: false
    files: {{in/: build.site}}
    {ship}
    run: |
      version=$(find in -name version -exec cat {{}} +)
      echo "$version" >>TARGET/{environment}
      echo "${{KEY:-}} ${{IDENTITY:-}}" >TARGET/{environment}.credentials
      while [ -e "TARGET/hold-$version" ]; do sleep 0.2; done
  smoke: {{needs: ship, run: 'test "$(tail -n 1 TARGET/{environment})" = "$(cat version)"'}}
"""
GUARDED = "approve: {by: ops}\n    secrets: {KEY: deploy-key}\n    id_tokens: {IDENTITY: {audience: cloud}}"
SUBMITTED = """\
name: Manual
agent: pool=main
tasks:
  ship: {deploys: sandbox, approve: {by: ops}, run: echo deployed}
"""
NEW_OPTIONS = (
    f"environment set production --repo {REPOSITORY} --branch main --approved-by ops",
    f"environment set production --repo {REPOSITORY} --branch main --no-shared",
    f"environment set fresh --repo {REPOSITORY} --shared",
    "environment freeze production --reason Incident",
    "secret set fresh-key --environment production",
    "secret set deploy-key --environment production",
    f"repo renew {REPOSITORY} --branch release-old",
)


def pipeline(environment: str, ship: str = "", top: str = "") -> str:
    return PIPELINE.format(environment=environment, ship=ship, top=top)


class EarlierDeployments(NamedTuple):
    """What 0.4.0 has left: its first release, three unfinished runs, and the `records` in its backup."""

    first: str
    unfinished: tuple[str, str, str]
    records: dict[str, Any]


async def begin(team: UpgradedTeam) -> EarlierDeployments:
    """Deploy with the masters of 0.4.0, and back them up."""
    await set_up(team)
    first = await release(team, "production", "first")
    for version in ("good", "broken"):
        await release(team, "website", version)
    await work(team, "old")
    unfinished = await leave_unfinished(team)
    await team.old_cli("cluster backup old-backups")
    return EarlierDeployments(first, unfinished, await records(team))


async def work_beside_older_masters(team: UpgradedTeam, stage: str) -> None:
    await work(team, stage)
    assert not await try_new_options(team), stage


async def work_with_the_older_agent(team: UpgradedTeam, earlier: EarlierDeployments, mixed: dict[str, Any]) -> None:
    """Continue on upgraded masters. `mixed` has the `records` from before the last master's upgrade."""
    assert await records(team) == mixed
    for name, (rule, history) in earlier.records.items():
        assert (mixed[name][0], mixed[name][1][-len(history) :]) == (rule, history)
    await finish(team, *earlier.unfinished)
    await roll_back_across_versions(team, earlier.first)
    await work(team, "new")
    await use_old_command_line(team)


async def set_up(team: UpgradedTeam) -> None:
    await team.root.add_user("robot", is_service=True)
    await team.root.put_member("robot", "editor")
    await team.add_repository(REPOSITORY, {"README.md": "Prices\n"})
    await team.old_cli(f"environment set production --repo {REPOSITORY} --branch main")
    await team.old_cli(f"secret set deploy-key --repo {REPOSITORY} --branch main --approved-by ops", stdin=KEY)


async def work(team: UpgradedTeam, stage: str) -> None:
    """Do everything that 0.4.0 supports. `stage` makes the versions and names unique."""
    for scenario in (deploy_and_roll_back, supersede, cancel_old, delete_branch, change_environments, use_token):
        await scenario(team, stage)
        await team.compare_tables()


async def release(team: UpgradedTeam, environment: str, version: str) -> str:
    """Push, approve and deploy a version, and return the id of its run."""
    run_id = await team.push(pipeline(environment, GUARDED), version)
    if (await team.root.fetch_environment("production")).get("pauses"):
        await team.root.resume_environment("production")
    await team.waits_for(run_id, "approv")
    if "rollback" in (await team.root.fetch_approvals(run=run_id))["items"][0]["message"]:  # beside older masters
        await team.approve(run_id, "lead")
    await deploys_after_approval(team, run_id, environment, version)
    return run_id


async def deploys_after_approval(team: UpgradedTeam, run_id: str, environment: str, version: str) -> None:
    await team.approve(run_id)
    await team.ends(run_id)
    assert_deployed(team, environment, version)


def assert_deployed(team: UpgradedTeam, environment: str, version: str) -> None:
    key, token = team.deployed(f"{environment}.credentials")[0].split()
    subject = jwt.decode(token, options={"verify_signature": False})["sub"]
    assert (team.deployed(environment)[-1], key, subject) == (version, KEY, SUBJECT)


async def deploy_and_roll_back(team: UpgradedTeam, stage: str) -> None:
    await release(team, "production", f"{stage}-good")
    await release(team, "production", f"{stage}-bad")
    await deploys_after_approval(team, (await team.root.roll_back("production"))["id"], "production", f"{stage}-good")


async def start_holding(team: UpgradedTeam, environment: str, version: str, top: str = "") -> str:
    """Start a deployment that runs until `let_finish` is called, and return the id of its run."""
    (team.target / f"hold-{version}").touch()
    run_id = await team.push(pipeline(environment, top=top), version)
    await team.wait(run_id, lambda _: version in team.deployed(environment))
    return run_id


def let_finish(team: UpgradedTeam, version: str) -> None:
    (team.target / f"hold-{version}").unlink()


async def supersede(team: UpgradedTeam, stage: str) -> None:
    """Supersede a deployment, retry it, and end a newer one before its first step."""
    older = await team.push(pipeline("staging", "approve: {by: ops}"), f"{stage}-older")
    await team.waits_for(older, "approv")
    newer = await team.push(pipeline("staging"), f"{stage}-newer")
    await team.ends(newer)
    await team.ends(older, "cancelled", "superseded")
    await team.ends((await team.root.retry_run(older, is_failed_only=True))["id"], "cancelled", "superseded")
    unplaced = await team.push(pipeline("staging", "agent: gpu=true"), f"{stage}-unplaced")
    await team.wait(unplaced, lambda run: run["tasks"][1]["state"] == "queued")
    await team.root.cancel_run(unplaced)
    await team.ends(unplaced, "cancelled")
    await team.ends((await team.root.retry_run(newer, start="smoke"))["id"])
    assert team.deployed("staging")[-1] == f"{stage}-newer"


async def cancel_old(team: UpgradedTeam, stage: str) -> None:
    """Push during a deployment. Only an upgraded cluster lets that deployment finish."""
    top = "concurrency: {limit: 1, overflow: cancel-old}"
    older = await start_holding(team, "demo", f"{stage}-running", top)
    newer = await team.push(pipeline("demo", top=top), f"{stage}-next")
    if stage == "new":
        let_finish(team, f"{stage}-running")
    run = await team.wait(older, lambda run: run["finished_at"])
    assert run["tasks"][1]["state"] == ("succeeded" if stage == "new" else "cancelled")
    await team.ends(newer)


async def delete_branch(team: UpgradedTeam, stage: str) -> None:
    """Create a deleted branch again. Its deployment must fail before a step, because its secret is suspended."""
    branch = f"release-{stage}"
    await team.root.put_secret(branch, {"value": KEY, "repositories": [REPOSITORY], "branches": [branch]})
    text = pipeline(branch, f"secrets: {{KEY: {branch}}}")
    await team.ends(await team.push(text, "original", branch))
    await team.forge.delete_branch(REPOSITORY, branch)

    async def is_deleted() -> bool:
        return branch not in str((await team.root.fetch_heads(REPOSITORY))["items"])

    await until(is_deleted)
    await team.ends(await team.push(text, "impostor", branch), "failed")
    assert team.deployed(branch) == ["original"]


async def change_environments(team: UpgradedTeam, stage: str) -> None:
    root, name = team.root, f"temporary-{stage}"
    await root.put_environment("production", repositories=[REPOSITORY], branches=["main"])
    await root.put_environment(name, repositories=[REPOSITORY], tags=["v*"])
    await team.ends(await team.push(pipeline(name), "refused"), "failed")
    await root.put_environment(name, repositories=[])
    await team.agree()
    await root.delete_environment(name)
    for request in (
        lambda: root.delete_environment(name),
        lambda: root.roll_back(name),
        lambda: root.put_environment(name, repositories=["shop/unknown"]),
    ):
        with pytest.raises(PistageError) as caught:
            await request()
        assert caught.value.code == Code.NOT_FOUND
    assert team.deployed(name) == []


async def use_token(team: UpgradedTeam, stage: str) -> None:
    await team.log_in(stage, (await team.clients["lead"].create_token(user="robot", project="default"))["token"])
    run_id = (await team.clients[stage].submit_run({"definition": SUBMITTED}))["id"]
    await team.approve(run_id)
    await team.ends(run_id)
    retry = (await team.clients[stage].retry_run(run_id))["id"]
    await team.approve(retry)
    await team.ends(retry)


async def leave_unfinished(team: UpgradedTeam) -> tuple[str, str, str]:
    """Return runs whose deployments wait for approval, are running, and wait for the lock."""
    await team.root.put_environment("canary", repositories=[REPOSITORY], branches=["main"])
    asking = await team.push(pipeline("canary", GUARDED), "asking")
    await team.waits_for(asking, "approv")
    running = await start_holding(team, "batch", "running")
    queued = await team.push(pipeline("batch", GUARDED), "queued")
    await team.approve(queued)
    await team.waits_for(queued, "waits for the environment")
    return asking, running, queued


async def finish(team: UpgradedTeam, asking: str, running: str, queued: str) -> None:
    assert (team.deployed("canary"), team.deployed("batch")) == ([], ["running"])
    await team.old_cli(f"approve {asking}/ship", "ops")
    await team.ends(asking)
    assert_deployed(team, "canary", "asking")
    let_finish(team, "running")
    await team.ends(queued)
    assert_deployed(team, "batch", "queued")
    await team.ends(running)  # its smoke test passes only if it ran before the next deployment


async def records(team: UpgradedTeam) -> dict[str, Any]:
    """Return the rule and history of each environment, with fields that both versions report."""
    fields = ("run_id", "state", "commit", "started_by", "approved_by", "is_rollback", "begun_at", "finished_at")
    found = {}
    for name in ("production", "staging", "demo", "sandbox", "website"):
        shown: Any = await team.root.fetch_environment(name)
        rule = shown["rule"] and [shown["rule"][key] for key in ("repositories", "branches", "tags")]
        found[name] = (rule, [[one[field] for field in fields] for one in shown["history"]])
    return found


async def try_new_options(team: UpgradedTeam) -> dict[str, str]:
    """Return the output of each new option that is not refused with a request to upgrade."""
    results = await asyncio.gather(*(team.call(team.new, line, stdin=KEY) for line in NEW_OPTIONS))
    await team.agree()
    outputs = dict(zip(NEW_OPTIONS, results, strict=True))
    return {line: output for line, (code, output) in outputs.items() if code == 0 or "upgrade" not in output.lower()}


async def accepts_new_options(team: UpgradedTeam) -> bool:
    return (await team.call(team.new, f"environment set modern --repo {REPOSITORY} --approved-by ops"))[0] == 0


async def roll_back_across_versions(team: UpgradedTeam, first: str) -> None:
    """Roll back a release of this version and one of 0.4.0, and check that both rollbacks stay."""
    await release(team, "canary", "broken")
    for environment, good in (("canary", "asking"), ("website", "good")):
        await deploys_after_approval(team, (await team.root.roll_back(environment))["id"], environment, good)
        again = await team.push(pipeline(environment, GUARDED), "broken")
        await team.approve(again)
        await team.waits_for(again, "paused by a rollback")
        await team.root.cancel_run(again)
        assert team.deployed(environment) == [good, "broken", good]

    await deploys_after_approval(team, (await team.root.roll_back("production"))["id"], "production", "m2-m3-good")
    rollback = await team.root.roll_back("production", to=first)
    await deploys_after_approval(team, rollback["id"], "production", "first")


async def use_old_command_line(team: UpgradedTeam) -> None:
    assert [agent["version"] for agent in (await team.root.fetch_agents())["items"]] == [RELEASE_0_4.version]
    assert "modern" in await team.old_cli("environment ls")
    assert "ops" in await team.old_cli("environment show production")
    assert "deploy-key" in await team.old_cli("secret ls")
    await team.old_cli(f"environment set production --repo {REPOSITORY} --branch main --tag 'v*'")
    run_id = (await team.old_cli("environment rollback production --detach")).split()[0]
    await team.waits_for(run_id, "approv")
    assert "production" in await team.old_cli("approve", "ops")
    await deploys_after_approval(team, run_id, "production", "first")


async def restore(team: UpgradedTeam, before: dict[str, Any]) -> None:
    """Restore the backup of 0.4.0 with this version, and roll back there."""
    await team.restore("old-backups")
    assert await records(team) == before
    await team.old_cli("cluster confirm")
    run_id = (await team.root.roll_back("production"))["id"]
    await team.approve(run_id, "lead")
    await deploys_after_approval(team, run_id, "production", "first")
