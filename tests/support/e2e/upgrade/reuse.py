"""Checks of `split`, reuse of merged results and phases through a rolling upgrade and a restore."""

from datetime import datetime
from typing import Any

import pytest

from tests.support.e2e.upgrade.team import MAIN_AGENT, UpgradedTeam

REPOSITORY = "shop/reuse"
FILE = ".pistage/ci.yaml"
HEAD = "name: CI\non: {push: true}\nimage: none\nagent: pool=main\nretry: 0\n"
PLAIN = f"{HEAD}tasks:\n  test: {{reuse: {{paths: [src]}}, run: 'true'}}\n"
PARAMETERS = f"""{HEAD}\
with: {{mode: fast, note: NOTE}}
tasks:
  test:
    reuse: {{paths: [src], parameters: [mode]}}
    run: env >variables; test "$(grep ^PISTAGE_PARAM_ variables)" = PISTAGE_PARAM_MODE=fast
"""
PACKAGES = f"""{HEAD}\
tasks:
  keyed:
    matrix: {{p: [api, web]}}
    reuse: {{paths: ['{{{{ .matrix.p }}}}']}}
    run: test "$(ls)" = "$PISTAGE_MATRIX_P"
  filtered: {{matrix: {{p: [api, web]}}, paths: ['{{{{ .matrix.p }}}}'], run: 'true'}}
"""
#: Each test file holds its duration, which the step copies into a report.
SPLIT = f"""{HEAD}\
tasks:
  test:
    split: {{files: 'tests/*.t', jobs: 2}}
    reuse: {{paths: [tests]}}
    reports: {{junit: junit.xml}}
    run: |
      while read -r file; do
        echo "$file"; cases="$cases<testcase file='$file' name='$file' time='$(cat "$file")'/>"
      done <"$PISTAGE_SPLIT"
      echo "<testsuite>$cases</testsuite>" >junit.xml
"""
FILES = {"src/a": "", "api/a": "", "web/a": "", "tests/a.t": "9", "tests/b.t": "1", "tests/c.t": "2", "tests/d.t": "3"}
BY_COUNT, BY_TIME = ["tests/a.t", "tests/c.t"], ["tests/a.t"]  # the share of the first job
ACCEPT_MERGED = f"repo add git/{REPOSITORY} --reuse-merged"


async def begin(team: UpgradedTeam) -> str:
    """Add the repository, and return the id of its first run."""
    await team.add_repository(REPOSITORY, FILES)
    return (await run(team, {FILE: PLAIN}))["id"]


async def work_beside_older_masters(team: UpgradedTeam) -> list[str]:
    """Return the commits whose runs must wait for the end of the upgrade."""
    await team.assert_needs_upgrade(ACCEPT_MERGED)
    shown = await run(team, {FILE: PARAMETERS.replace("NOTE", "first")})
    for line in (f"show {shown['id']}", f"stats {REPOSITORY}/CI"):
        for name in ("m1", "m3"):
            code, output = await team.call(team.new, f"{line} --server {team.masters.urls[name]}")
            assert code == 0, output
    commits = [
        await team.forge.push(REPOSITORY, {FILE: text}, f"early-{at}") for at, text in enumerate((PACKAGES, SPLIT))
    ]
    assert hits(await run(team, {FILE: PARAMETERS.replace("NOTE", "second")})) == ["test"]
    assert "upgrade the others first" in await team.old_cli(f"repo show {REPOSITORY}")
    assert [await team.forge.statuses(REPOSITORY, commit) for commit in commits] == [{}, {}]
    await team.compare_tables()
    return commits


async def work_with_the_older_agent(team: UpgradedTeam, first: str) -> None:
    await team.new_cli(ACCEPT_MERGED)
    assert_phases_add_up(await team.root.fetch_run(first))
    assert_phases_add_up(await run(team, {FILE: PACKAGES}))
    changed = await run(team, {"web/a": "changed"})
    assert hits(changed) == ["keyed:api"]
    assert [task["name"] for task in changed["tasks"] if task["state"] == "skipped"] == ["filtered:api"]
    await team.old_cli(f"repo add git/{REPOSITORY}")  # a client without the option must not turn it off
    await run(team, {FILE: PARAMETERS.replace("NOTE", "third")})
    assert hits(await merge(team, await pass_on_branch(team, "upgraded", "src/upgraded"))) == ["test"]
    assert "if-merged:" in await team.old_cli("cache ls")


async def split_on_a_newer_agent(team: UpgradedTeam) -> Any:
    """Upgrade the main agent while a split task waits for it, and return the task's run."""
    run_id = await push(team, {FILE: SPLIT})
    await team.wait(run_id, lambda run: "lacks the key split" in str(run["tasks"][-1]["waiting"]))
    await team.upgrade_agent(MAIN_AGENT)
    await team.ends(run_id)
    assert_phases_add_up(shown := await team.root.fetch_run(run_id))
    assert all("checkout" in [one["name"] for one in task["phases"]] for task in shown["tasks"] if task["leg_of"])
    assert await first_share(team, shown) == BY_COUNT
    assert "test:2" in await team.old_cli(f"show {run_id}")
    return shown


async def assert_phases_are_restored(team: UpgradedTeam, split: Any) -> None:
    shown = await team.root.fetch_run(split["id"])
    assert [task["phases"] for task in shown["tasks"]] == [task["phases"] for task in split["tasks"]]
    assert shown["critical_path"] == split["critical_path"] != []


async def work_after_a_restore(team: UpgradedTeam, branch: str) -> None:
    """The backup has the result of the unmerged `branch`, which must not outlive the restore."""
    await team.old_cli(f"repo add git/{REPOSITORY}")  # catches up, and points the webhook at this master

    same = await run(team, {"README": "restored"})
    assert (hits(same), await first_share(team, same)) == ([], BY_COUNT)  # the stored partition
    assert hits(await merge(team, branch)) == []
    merged = await merge(team, await pass_on_branch(team, "restored", "tests/restored"))
    assert (hits(merged), await first_share(team, merged)) == (["test:1", "test:2"], BY_TIME)


async def push(team: UpgradedTeam, files: dict[str, str], branch: str = "main") -> str:
    return await team.run_of(await team.forge.push(REPOSITORY, files, branch))


async def run(team: UpgradedTeam, files: dict[str, str], branch: str = "main") -> Any:
    await team.ends(run_id := await push(team, files, branch))
    return await team.root.fetch_run(run_id)


async def pass_on_branch(team: UpgradedTeam, branch: str, path: str) -> str:
    shown = await run(team, {path: ""}, branch)
    assert hits(shown) == []
    return branch


async def merge(team: UpgradedTeam, branch: str) -> Any:
    await team.ends(run_id := await team.run_of(await team.forge.squash(REPOSITORY, branch)))
    return await team.root.fetch_run(run_id)


async def first_share(team: UpgradedTeam, shown: Any) -> list[str]:
    return [word for word in (await team.old_cli(f"logs {shown['id']}/test:1")).split() if word.endswith(".t")]


def hits(shown: Any) -> list[str]:
    return [task["name"] for task in shown["tasks"] if task["reuse"] and task["reuse"]["is_hit"]]


def assert_phases_add_up(shown: Any) -> None:
    took = datetime.fromisoformat(shown["finished_at"]) - datetime.fromisoformat(shown["created_at"])
    phases = [one for task in shown["tasks"] if task["name"] in shown["critical_path"] for one in task["phases"]]
    assert sum(one["duration_s"] for one in phases) == pytest.approx(took.total_seconds()), phases
