"""Tests of the API for manual approvals, which a task can require before it runs, on a real master.

They cover who can see and decide an approval, what the (fake) agent receives, and secrets that require approval.
"""

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.cli.root import execute
from pistage.core import commands as c
from pistage.core.access import UserKind
from pistage.core.repositories.environments import EnvironmentRule
from pistage.core.repositories.settings import Repository
from pistage.master.secrets.cluster_key import make_key_file
from tests.support.core.machine.cluster import DONE
from tests.support.master.approvals import decide, waiting
from tests.support.master.fake_receiver import a_receiver
from tests.support.master.fakes import HELLO_YAML, Api, a_master, an_agent
from tests.support.master.files.bundles import store_bundle
from tests.support.master.repositories import a_pull_request, a_push, a_repository, a_run_of
from tests.support.master.secrets.secret_requests import FEATURES, RELEASE, asked
from tests.support.master.three_masters import three_masters
from tests.support.master.users import UserApi, a_project, a_token, a_user, propose
from tests.support.waiting import until

GATED = HELLO_YAML + "approve: true\n"
TOKEN = "/api/v1/secrets/token"
PIPELINE = """
name: Ship
image: busybox
retry: 0
uses:
  build: {run: x, outputs: [version], artifacts: {dist: {paths: [dist], keep: 0.001}}}
  deploy:
    needs: build
    run: y
    files: {dist/: build.dist}
    approve:
      by: [bob, role:admin]
      message: Ship {{ .needs.build.outputs.version }}?
      inputs: {ticket: {required: true}, share: {type: integer, default: 10}}
"""


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    make_key_file(tmp_path / "key")
    async with a_master(tmp_path / "m", cluster_key_file=tmp_path / "key", notice_allow=("127.0.0.0/8",)) as api:
        yield api


async def test_approved_task_receives_its_artifacts_and_literal_inputs(api: Api) -> None:
    ada, bob = await a_user(api, "ada", default="editor"), await a_user(api, "bob", default="runner")
    run_id = (await ada.submit(PIPELINE))["id"]
    async with an_agent(api, **FEATURES) as (agent, _):
        build = await agent.receive(wire.Assign)
        await agent.accept(build)
        bundle, _ = await store_bundle(api, {"app": b"1"})
        key = {"at": wire.now_ms(), "attempt_id": build.attempt_id, "fence": build.fence}
        await agent.report(
            c.ArtifactStored(**key, name="dist", bundle=bundle, files=1, size=1, keep_ms=1),
            c.Finished(**key, result=DONE, outputs='{"version": "1.4"}'),
        )
        item = await waiting(bob, run_id)
        assert (item["message"], item["may_approve"], item["schema"]["required"]) == ("Ship 1.4?", True, ["ticket"])
        assert item["command"] == "pistage approve 'Ship#1/deploy'"
        await api.master.context.files.retention.check()
        _, why = await ada.call("GET", f"/api/v1/runs/{run_id}/why")
        (task,) = why["tasks"]
        assert (why["awaits_approval"], task["state"]) == (["deploy"], "pending")
        assert task["reason"] == "waits for an approval by bob or role:admin (not ada)"
        status, refusal = await decide(bob, run_id, "deploy")
        assert (status, refusal["detail"]) == (422, "the input 'ticket' of the approval is required")
        ticket = "{{ .x }} $(id)"
        status, run = await decide(bob, run_id, "deploy", comment="go", **{"with": {"ticket": ticket}})
        approval = run["tasks"][1]["approval"]
        assert (status, run["awaits_approval"], approval["decided_by"], approval["comment"]) == (200, [], "bob", "go")
        deploy = await agent.receive(wire.Assign)
    assert deploy.task.approval is None, "older agents would refuse it"
    assert next(deploy.task.steps()).env == {"APPROVED_BY": "bob", "APPROVAL_TICKET": ticket, "APPROVAL_SHARE": "10"}
    assert len(deploy.files) == 1


async def test_may_approve_flag_matches_who_can_decide(api: Api) -> None:
    ada, cy = await a_user(api, "ada", default="admin"), await a_user(api, "cy", default="admin")
    refused = [
        api,
        ada,
        await a_user(api, "bob", default="runner"),
        await a_user(api, "eve", default="viewer"),
        await a_user(api, "bot", kind=UserKind.SERVICE, default="admin"),
        await a_token(api, "cy", role="runner"),
    ]
    run_id = (await ada.submit(HELLO_YAML + "approve: {by: role:editor}\n"))["id"]
    for who in refused:
        item = await waiting(who, run_id)
        assert (item["may_approve"], bool(item["refusal"])) == (False, True)
        assert [(await decide(who, run_id, reject=reject))[0] for reject in (False, True)] == [403, 403]
    assert (await waiting(cy, run_id))["may_approve"]
    status, run = await decide(cy, run_id, reject=True, comment="no")
    assert (status, run["state"], run["reason"]) == (200, "cancelled", "task 'main': rejected by cy: no")


async def test_approval_list_is_paginated_and_limited_to_one_project(api: Api) -> None:
    await a_project(api, "other")
    run_ids = [(await api.submit(GATED))["id"] for _ in range(2)]
    for run_id in run_ids:
        assert (await waiting(api, run_id))["run_id"] == run_id
    _, first = await api.call("GET", "/api/v1/approvals?limit=1")
    _, second = await api.call("GET", f"/api/v1/approvals?limit=1&cursor={first['next']}")
    assert ([one["run_id"] for one in first["items"] + second["items"]], second["next"]) == (sorted(run_ids), None)
    assert (await api.call("GET", "/api/v1/approvals?project=other"))[1]["items"] == []
    assert (await api.call("GET", "/api/v1/approvals?cursor=x"))[0] == 400
    assert (await decide(api, run_ids[0], "nothing"))[0] == 404


async def test_only_administrators_can_approve_across_projects_by_run_id(api: Api) -> None:
    await a_project(api, "other")
    run_id = (await api.call("POST", "/api/v1/runs?project=other", data=GATED.encode()))[1]["id"]
    ada, olga = await a_user(api, "ada", default="admin"), await a_user(api, "olga", is_operator=True)
    assert (await olga.call("GET", f"/api/v1/approvals?run={run_id}"))[0] == 200
    assert (await waiting(olga, run_id))["may_approve"]
    assert (await ada.call("GET", f"/api/v1/approvals?run={run_id}"))[0] == 404
    assert [(await decide(who, run_id))[0] for who in (ada, olga)] == [404, 200]


async def test_matrix_jobs_share_one_approval(api: Api) -> None:
    bob = await a_user(api, "bob", default="runner")
    await api.call("PUT", TOKEN, json={"value": "hunter22", "approved_by": ["bob"]})
    group = "{run: x, matrix: {n: [1, 2]}, secrets: {TOKEN: token}, approve: true}"
    run_id = (await api.submit(f"name: Legs\nimage: i\nuses: {{main: {group}}}\n"))["id"]
    await waiting(bob, run_id)
    matrix, leg, _ = (await api.run(run_id))["tasks"]
    assert (matrix["state"], leg["state"], leg["approval"]) == ("pending", "pending", None)
    assert (await decide(bob, run_id, leg["name"]))[0] == 409
    assert (await decide(bob, run_id))[0] == 200
    async with an_agent(api, **FEATURES) as (agent, _):
        for assign in [await agent.receive(wire.Assign) for _ in range(2)]:
            assert next(assign.task.steps()).env == {"APPROVED_BY": "bob"}
            assert await asked(api, assign) == {"token": "hunter22"}


async def test_approval_notification_includes_the_approve_command(api: Api) -> None:
    async with a_receiver() as receiver:
        _, shown = await api.call("PUT", "/api/v1/notices/chat", json={"url": receiver.url, "on": ["approval"]})
        assert shown["on"] == ["approval"]
        await api.submit(HELLO_YAML + "approve: {message: Go?}\n")
        await receiver.until(len)
    body = json.loads(receiver.got[0].body)
    assert body["event"] == receiver.got[0].headers["X-Pistage-Event"] == "approval.asked"
    assert (body["approval"]["message"], body["approval"]["command"]) == ("Go?", "pistage approve 'Hello#1/main'")
    assert body["approval"]["command"] in body["run"]["reason"]


async def test_pipeline_file_cannot_bypass_a_secrets_approval_rule(api: Api) -> None:
    ada, bob = await a_user(api, "ada", default="admin"), await a_user(api, "bob", default="runner")
    await ada.call("PUT", TOKEN, json={"value": "hunter22", "approved_by": ["role:admin"]})
    async with an_agent(api, **FEATURES) as (agent, _):
        (warning,) = (await ada.submit(RELEASE))["warnings"]
        assert (warning["code"], warning["hint"]) == ("no-approval", "write `approve: true` in that task")
        assert await asked(api, await agent.receive(wire.Assign)) == "forbidden"
        run = await ada.submit(RELEASE + "approve: {by: [ada, bob], self: true}\n")
        assert run["warnings"] == []
        for who in (ada, bob):
            assert "the secret 'token' requires approval by role:admin" in (await waiting(who, run["id"]))["refusal"]
            assert (await decide(who, run["id"]))[0] == 403
        await ada.call("PUT", TOKEN, json={"approved_by": []})
        assert (await decide(ada, run["id"]))[0] == 200
        assign = await agent.receive(wire.Assign)
        assert await asked(api, assign) == {"token": "hunter22"}
        await ada.call("PUT", TOKEN, json={"approved_by": ["ada"]})
        assert await asked(api, assign) == "forbidden", "the rule counts as it is when the secret is given"


async def test_cluster_token_cannot_satisfy_a_secrets_approval_rule(api: Api) -> None:
    assert (await api.call("PUT", TOKEN, json={"value": "hunter22", "approved_by": ["role:boss"]}))[0] == 422
    await api.call("PUT", TOKEN, json={"value": "hunter22", "approved_by": ["role:runner"]})
    run_id = (await api.submit(RELEASE + "approve: {self: true}\n"))["id"]
    await waiting(api, run_id)
    status, refusal = await decide(api, run_id)
    assert (status, "pistage user add" in refusal["hint"]) == (403, True)


async def test_editor_can_set_secret_values_but_not_access_rules(api: Api) -> None:
    editor, admin = await a_user(api, "eve", default="editor"), await a_user(api, "ada", default="admin")

    async def status(who: Api, method: str, path: str = TOKEN, **body: Any) -> int:
        return (await who.call(method, path, json=body or None))[0]

    assert [await status(editor, "PUT", value="a"), await status(editor, "DELETE")] == [200, 204]
    assert await status(editor, "PUT", source="env:HOME") == 403
    for key, value in {"actions": ["A"], "agents": ["ssd"], "untrusted": True, "approved_by": ["ada"]}.items():
        assert await status(editor, "PUT", value="a", **{key: value}) == 403
        assert await status(admin, "PUT", value="a", **{key: value}) == 200
        assert (await editor.call("PUT", TOKEN, json={"value": "b"}))[1][key] == value
        assert await status(editor, "PUT", value="c", **{key: value}) == 200
        assert await status(editor, "PUT", **{key: type(value)()}) == 403
        assert [await status(editor, "DELETE"), await status(admin, "DELETE")] == [403, 204]
    registry, login = "/api/v1/registries/example.org", {"username": "u", "password": "p"}
    assert await status(editor, "PUT", registry, **login) == 200
    assert [await status(who, "PUT", registry, **login, untrusted=True) for who in (editor, admin, editor)] == [
        403,
        200,
        200,
    ]
    assert await status(editor, "PUT", registry, **login, untrusted=False) == 403
    assert [await status(who, "DELETE", registry) for who in (editor, admin)] == [403, 204]


async def until_answered(api: Api, run_id: str) -> int:
    """Approve the run and return the status. Like a client, retry while there is no leader."""
    async with asyncio.timeout(120):
        while (status := (await decide(api, run_id))[0]) in {503, 504}:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    return status


async def test_approval_survives_failover_and_the_task_runs_once(tmp_path: Path) -> None:
    make_key_file(tmp_path / "key")
    async with three_masters(tmp_path, cluster_key_file=tmp_path / "key") as masters:
        await until(lambda: all(one.context.replica.command_version >= 4 for one in masters.up.values()))
        first = await masters.leader()
        first.master = masters.up[first.url]
        ada, bob, cy = [await a_user(first, name, default="admin") for name in ("ada", "bob", "cy")]
        assert (await ada.call("PUT", TOKEN, json={"value": "hunter22", "approved_by": ["role:admin"]}))[0] == 200
        run_id = (await ada.submit(RELEASE + "approve: true\n"))["id"]
        impatient = (await ada.submit(HELLO_YAML + "approve: {timeout: 0.001}\n"))["id"]
        await waiting(bob, run_id)
        await masters.stop(first.url)
        leader = await masters.leader(other_than=first.url)
        follower = Api(masters.session, next(url for url in masters.up if url != leader.url))
        ada, bob, cy = (
            UserApi(at, who.token_id, who.token) for who, at in ((ada, leader), (bob, leader), (cy, follower))
        )
        assert (await leader.ended(impatient))["reason"] == "task 'main': the approval timed out"
        assert await until_answered(ada, run_id) == 403
        assert (await leader.run(run_id))["tasks"][0]["attempts"] == []
        assert sorted(await asyncio.gather(until_answered(bob, run_id), until_answered(cy, run_id))) == [200, 409]
        leader = await masters.leader()
        async with an_agent(leader, **FEATURES) as (agent, _):
            assign = await agent.receive(wire.Assign)
            assert await asked(leader, assign) == {"token": "hunter22"}
            await agent.accept(assign)
            await agent.finish(assign)
            run = await leader.ended(run_id)
        assert (run["state"], len(run["tasks"][0]["attempts"])) == ("succeeded", 1)


async def test_input_name_with_a_lone_surrogate_is_rejected(api: Api) -> None:
    bob, run_id = await a_user(api, "bob", default="runner"), (await api.submit(GATED))["id"]
    await waiting(bob, run_id)
    status, refusal = await decide(bob, run_id, **{"with": {"a\ud800": 1}})
    assert (status, refusal["detail"]) == (422, "there is no input 'a?' of the approval")


async def test_approval_shows_who_pushed_or_opened_the_pull_request(api: Api) -> None:
    await a_repository(api)
    fork = await a_run_of(api, a_pull_request(is_fork=True), HELLO_YAML)
    push = await a_run_of(api, a_push(sender="ada"), GATED)
    own = (await api.submit(GATED))["id"]
    items = [await waiting(api, run_id) for run_id in (fork, push, own)]
    assert [(one["opened_by"], one["pushed_by"]) for one in items] == [("bob", None), (None, "ada"), (None, None)]


async def test_run_says_that_nobody_can_approve_until_the_approver_is_added(api: Api) -> None:
    ada = await a_user(api, "ada", default="admin")
    run = await ada.submit(HELLO_YAML + "approve: {by: [ada, bob]}\n")
    assert [(one["code"], "'bob'" in one["message"]) for one in run["warnings"]] == [("no-approver", True)]
    path, remedy = f"/api/v1/runs/{run['id']}", "pistage member add bob --role runner --project default"

    async def told() -> list[bool]:
        item = await waiting(ada, run["id"])
        shown, why = [(await ada.call("GET", one))[1] for one in (path, f"{path}/why")]
        reasons = (item["reason"], shown["tasks"][0]["reason"], why["tasks"][0]["reason"])
        return [*(remedy in reason for reason in reasons), bool(shown["warnings"]), bool(why["warnings"])]

    assert all(await told())
    assert remedy in (await decide(ada, run["id"]))[1]["hint"]
    async with api.master.context.replica.reader.single() as snapshot:
        assert remedy in await snapshot.value("SELECT fields FROM event WHERE kind = 'approval_asked'")
    bob = await a_user(api, "bob", default="runner")
    assert not any(await told())
    assert (await decide(bob, run["id"]))[0] == 200


MISSPELLED = "name: Ship\nimage: busybox\napprove: {by: [alice, alicce]}\nrun: echo {{ .version }}\n"


@pytest.mark.parametrize(
    ("method", "path", "body", "key"),
    [
        ("POST", "lint", {"data": MISSPELLED}, "findings"),
        ("PUT", "actions/Ship", {"data": MISSPELLED}, "warnings"),
        ("PUT", "webhooks/ship", {"json": {"definition": MISSPELLED, "with": {"version": "1"}}}, "warnings"),
    ],
)
async def test_unknown_approver_is_a_warning_where_the_file_is_sent(
    api: Api, method: str, path: str, body: dict[str, Any], key: str
) -> None:
    await a_user(api, "alice", default="runner")
    _, said = await api.call(method, f"/api/v1/{path}", **body)
    assert [one["hint"] for one in said[key] if one["code"] == "no-approver"] == ["did you mean 'alice'?"]


async def test_lint_command_asks_the_cluster_about_approvers(
    api: Api, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    alice = await a_user(api, "alice", default="runner")
    (file := tmp_path / "ship.yaml").write_text(MISSPELLED)
    monkeypatch.setenv("PISTAGE_TOKEN", alice.token)
    assert await asyncio.to_thread(execute, ["lint", str(file), "--server", api.url]) == 0
    assert capsys.readouterr().out.count("unknown approver") == 1


async def test_login_of_a_linked_account_as_approver_suggests_its_user(api: Api) -> None:
    for name, role in (("alice", "runner"), ("vera", "viewer")):
        await a_user(api, name, default=role)
        link = c.LinkAccount(user=name, provider="https://git.test", login=f"{role}-at-git")
        await propose(api, link)
    approvers = ["runner-at-git", "viewer-at-git"]
    _, secret = await api.call("PUT", TOKEN, json={"value": "long-enough", "approved_by": approvers})
    linked, other = (one["hint"] for one in secret["warnings"])
    assert linked == "did you mean 'alice', the user who is linked to the account runner-at-git?"
    assert "vera" not in other


async def test_approver_who_only_retried_is_told_who_should_retry_instead(api: Api) -> None:
    ada, bob = await a_user(api, "ada", default="editor"), await a_user(api, "bob", default="editor")

    async def retry(who: UserApi, run_id: str) -> str:
        await api.call("POST", f"/api/v1/runs/{run_id}/cancel")
        status, made = await who.call("POST", f"/api/v1/runs/{run_id}/retry")
        assert status < 300, made
        return str(made["id"])

    original = (await bob.submit(GATED))["id"]
    latest = original
    for who in (ada, bob):  # the second retry inherits ada as a starter
        latest = await retry(who, latest)
        remedy = (await waiting(api, latest))["explanation"]["remedies"][0]["remedy"]
        assert remedy["code"] == "retry_as_other_user"
        assert (remedy["approver"], remedy["retrier"], remedy["run_id"]) == ("ada", "bob", original)
    await api.call("POST", f"/api/v1/runs/{latest}/cancel")  # as the remedy says
    advised = await retry(bob, original)
    assert (await waiting(api, advised))["explanation"]["who"] == "ada can approve."
    assert (await decide(ada, advised))[0] == 200


async def test_unknown_approver_of_a_secret_is_a_warning(api: Api) -> None:
    await a_user(api, "alice", default="runner")
    approvers = ["alice", "alicce", "role:admin", "group:ops"]
    _, secret = await api.call("PUT", TOKEN, json={"value": "long-enough", "approved_by": approvers})
    hints = [one["hint"] for one in secret["warnings"]]
    assert hints == ["did you mean 'alice'?", "its members become known when they log in"]


async def test_environment_approval_reaches_the_list_and_the_steps(api: Api) -> None:
    ada, bob = await a_user(api, "ada", default="admin"), await a_user(api, "bob", default="runner")
    rule = EnvironmentRule(approved_by=("ada", "bob"))
    await propose(api, c.PutEnvironment(project="default", name="production", rule=rule))
    run_id = (await ada.submit(HELLO_YAML + "deploys: production\n"))["id"]
    item = await waiting(ada, run_id)
    assert (item["may_approve"], item["demands"]) == (False, {"environment:production": ["ada", "bob"]})
    assert "the environment 'production' requires approval by ada or bob" in item["reason"]
    assert (await decide(bob, run_id))[0] == 200
    async with an_agent(api, **FEATURES) as (agent, _):
        assert next((await agent.receive(wire.Assign)).task.steps()).env == {"APPROVED_BY": "bob"}


async def test_unknown_approver_of_an_environment_is_a_warning(api: Api) -> None:
    shop = Repository(url=f"{api.url}/shop.git")
    await propose(api, c.PutRepository(id="r1", project="default", owner="cluster", name="shop", repository=shop))
    rule = {"repositories": ["shop"], "approved_by": ["ops"]}
    _, shown = await api.call("PUT", "/api/v1/environments/production", json=rule)
    assert [one["code"] for one in shown["warnings"]] == ["no-approver"]
    await a_user(api, "ops", default="runner")
    assert (await api.call("PUT", "/api/v1/environments/production", json=rule))[1]["warnings"] == []


async def test_notification_says_that_nobody_can_approve(api: Api) -> None:
    ada = await a_user(api, "ada", default="admin")
    async with a_receiver() as receiver:
        await ada.call("PUT", "/api/v1/notices/chat", json={"url": receiver.url, "on": ["approval"]})
        await ada.submit(GATED)
        await receiver.until(len)
    assert "nobody can approve it yet" in json.loads(receiver.got[0].body)["run"]["reason"]
