"""Tests that a debug shell in a task never exposes a secret that its user could not otherwise use.

A run in which a shell was opened is permanently marked as debugged, and gets no bound secrets (those restricted to
certain repositories, branches, actions or agents). The agent is fake.
"""

import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.core import commands as c
from pistage.master.secrets.cluster_key import make_key_file
from tests.support.master.approvals import decide, waiting
from tests.support.master.audit import rows_of
from tests.support.master.fakes import Api, FakeAgent, a_master, an_agent
from tests.support.master.holds import a_held_run, key_of
from tests.support.master.repositories import NAME, a_push, a_repository, a_run_of
from tests.support.master.secrets.secret_requests import FEATURES, asked
from tests.support.master.users import a_user

PLAIN = {"steps": [{"run": "x"}]}
BOUND = {"steps": [{"run": "x"}, {"run": "y", "secrets": {"KEY": "bound"}}]}
OPEN = {"steps": [{"run": "x", "secrets": {"KEY": "open"}}], "agent": "zone=prod"}
IDENTITY = PLAIN | {"id_tokens": {"T": {"audience": "cloud"}}}


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    make_key_file(tmp_path / "key")
    async with a_master(tmp_path / "m", cluster_key_file=tmp_path / "key", issuer="https://ci.example.org") as api:
        await a_repository(api)
        for name, rule in {"bound": {"repositories": [NAME]}, "open": {"agents": ["zone=prod"]}}.items():
            assert (await api.call("PUT", f"/api/v1/secrets/{name}", json={"value": f"{name} value"} | rule))[0] == 200
        yield api


@pytest.fixture
async def agent(api: Api) -> AsyncIterator[FakeAgent]:
    async with an_agent(api, **FEATURES) as (agent, _):
        yield agent


def a_file(name: str = "CI", more: dict[str, Any] | None = None, **tasks: Any) -> str:
    return json.dumps({"name": name, "image": "busybox", "retry": 0, "uses": tasks} | (more or {}))


async def begun(agent: FakeAgent) -> wire.Assign:
    await agent.accept(assign := await agent.receive(wire.Assign))
    return assign


async def shell(api: Api, assign: wire.Assign, **more: Any) -> str:
    """Request a shell. Return "" on success, or else the status and the error message."""
    status, said = await api.call(
        "POST", f"/api/v1/runs/{assign.run_id}/shells", json={"task": assign.task.name} | more
    )
    return "" if status == 201 else f"{status} {said['detail']}"


async def retry(api: Api, run_id: str, **body: Any) -> dict[str, Any]:
    await api.ended(run_id)
    status, run = await api.call("POST", f"/api/v1/runs/{run_id}/retry", json=body)
    assert status == 201, run
    return run


async def test_shell_is_refused_in_a_task_with_a_bound_secret_or_identity(api: Api, agent: FakeAgent) -> None:
    for task, refusal in [
        (BOUND, "it has the secret 'bound', which is bound to a repository"),
        (IDENTITY, "it has an identity token of its repository"),
    ]:
        run_id = await a_run_of(api, a_push(), a_file(one=task))
        assert await shell(api, await begun(agent)) == f"403 cannot open a shell in the task one: {refusal}"
        assert (await api.run(run_id))["debugged"] is None
    await a_run_of(api, a_push(), a_file(one=OPEN))
    assert await shell(api, await begun(agent)) == ""
    await api.submit(a_file(one=IDENTITY))
    assign = await begun(agent)
    assert await shell(api, assign) == ""
    assert list(await asked(api, assign)) == ["id_token:cloud"], "anybody can give a pipeline this name"
    assert (await api.call("PUT", "/api/v1/actions/Release", data=a_file("Release", one=IDENTITY)))[0] < 300
    await api.call("POST", "/api/v1/runs", json={"action": "Release"})
    assert "an identity token of a registered action" in await shell(api, await begun(agent))


async def test_recreating_a_secret_does_not_expose_its_old_value(api: Api, agent: FakeAgent) -> None:
    ada = await a_user(api, "ada", default="editor")
    await a_run_of(api, a_push(), a_file(one=BOUND))
    assert await asked(api, assign := await begun(agent)) == {"bound": "bound value"}
    assert (await api.call("DELETE", "/api/v1/secrets/bound"))[0] == 204
    assert "which was removed" in await shell(ada, assign)
    assert (await ada.call("PUT", "/api/v1/secrets/bound", json={"value": "a value of ada"}))[0] == 200
    assert "the secret 'bound' as it was before a change" in await shell(ada, assign)


async def test_shell_is_refused_if_a_task_sharing_a_volume_has_a_secret(api: Api, agent: FakeAgent) -> None:
    shared = {"volumes": ["data:/data"]}
    text = a_file(first=BOUND | shared, apart=PLAIN | {"needs": ["first"]}, near=PLAIN | shared | {"needs": ["apart"]})
    await a_run_of(api, a_push(), text)
    await agent.finish(await begun(agent))
    apart = await begun(agent)
    assert await shell(api, apart) == ""
    await agent.finish(apart)
    assert "first shares a volume or a network with it, and has the secret" in await shell(api, await begun(agent))


async def test_shell_with_a_secret_input_is_only_for_its_submitter(api: Api, agent: FakeAgent) -> None:
    ada, bob = [await a_user(api, name, default="editor") for name in ("ada", "bob")]
    uses = {"steps": [{"run": "x", "env": {"PIN": "{{ .pin }}"}}]}
    text = a_file(more={"inputs": {"pin": {"type": "string", "secret": True}}}, one=uses)
    assert (await ada.call("POST", "/api/v1/runs", json={"definition": text, "with": {"pin": "0123456789"}}))[0] == 201
    assign = await begun(agent)
    assert "which bob has not given" in await shell(bob, assign)
    assert await shell(ada, assign) == ""
    assert set((await asked(api, assign)).values()) == {"0123456789"}


async def test_debugged_run_and_its_partial_retries_get_no_bound_secrets(api: Api, agent: FakeAgent) -> None:
    ada = await a_user(api, "ada", default="editor")
    later = {"needs": ["build"]}
    run_id = await a_run_of(api, a_push(), a_file(build=PLAIN, a=BOUND | later, b=IDENTITY | later, c=OPEN | later))
    build = await begun(agent)
    assert await shell(ada, build, command=["sh", "-c", "ls\n"]) == ""
    run = await api.run(run_id)
    mark = run["debugged"]
    assert (mark["by"], mark["run"], mark["task"]) == (["ada"], f"{run['name']}#1", "build")
    (row,) = await rows_of(api, action="runs.shells")
    details = {"run": run_id, "task": "build", "step": "1", "agent": agent.id, "command": "sh -c 'ls\\n'"}
    assert (row["user"], row["details"]) == ("ada", details)
    await agent.finish(build)

    async def fail_the_rest() -> list[str]:
        assigns = sorted([await begun(agent) for _ in "abc"], key=lambda one: one.task.name)
        given = [await asked(api, assign) for assign in assigns]
        for assign in assigns:
            await agent.finish(assign, exit_code=1)
        return [one if isinstance(one, str) else "given" for one in given]

    assert await fail_the_rest() == ["forbidden", "forbidden", "given"]
    kept = await retry(api, run_id, failed=True)
    assert kept["debugged"] == mark
    assert await fail_the_rest() == ["forbidden", "forbidden", "given"]
    assert (await retry(api, kept["id"]))["debugged"] is None
    await agent.finish(await begun(agent))
    assert await fail_the_rest() == ["given"] * 3


async def test_shell_reported_by_the_agent_marks_the_run_as_debugged(api: Api, agent: FakeAgent) -> None:
    run_id = await a_run_of(api, a_push(), a_file(build=PLAIN, deploy=BOUND | {"needs": ["build"]}))
    build = await begun(agent)
    await agent.report(*[c.ShellOpened(**key_of(build), step="1", by="ada")] * 2)
    await agent.finish(build)
    assert await asked(api, await begun(agent)) == "forbidden"
    assert (await api.run(run_id))["debugged"]["by"] == ["ada"]


async def test_debugged_mark_propagates_to_checkpoints_and_downstream_runs(api: Api, agent: FakeAgent) -> None:
    await api.submit(a_file("Later", {"after": ["CI"]}, one=PLAIN))
    run = await api.submit(a_file(one=PLAIN | {"artifacts": {"state": {"paths": ["state"], "resume": True}}}))
    assign = await begun(agent)
    assert await shell(api, assign) == ""
    await agent.finish(assign)
    await agent.finish(later := await begun(agent))
    mark = (await api.run(run["id"]))["debugged"]
    assert (await api.run(later.run_id))["debugged"] == mark
    assert [(await retry(api, one))["debugged"] for one in (run["id"], later.run_id)] == [mark] * 2


async def test_user_who_opened_a_shell_cannot_approve_the_run(api: Api, agent: FakeAgent) -> None:
    ada, bob = [await a_user(api, name, default="editor") for name in ("ada", "bob")]
    gated = PLAIN | {"approve": True}
    run = await api.submit(a_file(build=PLAIN, early=gated, late=gated | {"needs": ["build"]}))
    await waiting(api, run["id"])
    build = await begun(agent)
    assert await shell(ada, build) == ""
    await agent.finish(build)
    assert (await waiting(api, run["id"], 2))["debugged"]["by"] == ["ada"]
    assert "ada opened a debug shell in CI#1" in (await api.run(run["id"]))["tasks"][2]["reason"]
    assert [(await decide(who, run["id"], task))[0] for who in (ada, bob) for task in ("early", "late")] == [
        *(403, 403),
        *(200, 200),
    ]


async def test_shell_defaults_to_the_held_step(api: Api, agent: FakeAgent) -> None:
    assign = await a_held_run(api, agent, a_file(one={"steps": [{"run": "x", "async": True}, {"run": "y"}]}))
    await agent.report(c.StepStarted(**key_of(assign), step="2"))
    status, said = await api.call("POST", f"/api/v1/runs/{assign.run_id}/shells", json={"task": "one"})
    assert (status, said["step"]) == (201, "1")


async def test_rejected_shell_request_states_the_reason(api: Api) -> None:
    async with an_agent(api) as (older, _):
        await api.submit(a_file(one=PLAIN))
        assign = await begun(older)
        assert await shell(api, assign) == "409 the agent fake does not allow shells"
        await older.finish(assign)
        assert await shell(api, assign) == "409 the task 'one' is neither paused nor running"
        await older.send(wire.Leaving())
    async with an_agent(api, **FEATURES) as (agent, _):
        await api.submit(a_file(one={"steps": [{"run": "x", "async": True}, {"name": "second", "run": "y"}]}))
        assign = await begun(agent)
        assert await shell(api, assign, step="2") == "409 no step '2' is paused or running"
        await agent.report(c.StepStarted(at=1, attempt_id=assign.attempt_id, fence=assign.fence, step="2"))
        assert await shell(api, assign) == "409 several steps are paused or running"
        assert (await shell(api, assign, command=["a\0"])).startswith("422")
        assert [await shell(api, assign, step=step) for step in ["1", "second"] * 5] == [""] * 10
        assert await shell(api, assign, step="1") == "409 this task already has the maximum of 10 shells"
