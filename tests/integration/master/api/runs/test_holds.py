"""Tests of the API for pausing a failed step for debugging, which is called a hold.

They cover who can request a hold, how it is shown, and the messages sent to (fake) agents. A hold ends when it is
resumed or expires, or when its agent is drained. `why` is the API that explains the state of a task.
"""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.core import commands as c
from pistage.core import limits
from pistage.core.features import Feature
from pistage.core.model import HoldOutcome
from tests.support.core.machine.cluster import FAILED
from tests.support.master.api.chains import retry, work
from tests.support.master.fakes import HELLO_YAML, Api, a_master, an_agent
from tests.support.master.holds import a_held_run, hold, key_of, resume
from tests.support.master.users import a_user

NEW = {"features": tuple(Feature)}
RETRIED = "name: Twice\nimage: busybox\nretry: {limit: 1, backoff: {initial: 10ms}}\nuses: {main: {run: x}}\n"
LEGS = "name: Legs\nimage: busybox\nretry: 0\nuses: {main: {matrix: {a: [1]}, run: x}}\n"


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    async with a_master(tmp_path) as api:
        yield api


async def shown(api: Api, run_id: str, path: str = "") -> Any:
    return (await api.call("GET", f"/api/v1/runs/{run_id}{path}"))[1]


async def test_held_task_is_shown_as_running_and_held_until_resumed(api: Api) -> None:
    ada = await a_user(api, "ada", default="editor")
    async with an_agent(api, **NEW) as (agent, _):
        assign = await a_held_run(ada, agent)
        run, why = await shown(api, assign.run_id), await shown(api, assign.run_id, "/why")
        (task,), (listed,) = run["tasks"], (await api.call("GET", "/api/v1/runs"))[1]["items"]
        assert (task["state"], task["hold_s"], listed["held"]) == ("running", 600, ["main"])
        assert [(one["step"], one["exit_code"], one["outcome"]) for one in task["holds"]] == [("1", 1, None)]
        assert why["tasks"][0]["holds"] == task["holds"] == task["attempts"][0]["holds"]
        assert (await resume(ada, assign.run_id, step="2"))[0] == 409

        status, run = await resume(ada, assign.run_id, key="once")
        assert (status, run["held"], run["tasks"][0]["holds"]) == (202, [], [])
        order = wire.EndHold(attempt_id=assign.attempt_id, number=1, outcome=HoldOutcome.RESUMED, by="ada")
        assert await agent.receive(wire.EndHold) == order
        assert (await resume(ada, assign.run_id))[0] == 409
        ended = c.HoldEnded(**key_of(assign), number=1, outcome=HoldOutcome.RESUMED, by="ada")
        await agent.report(ended)
        await hold(agent, assign, 2)
        await hold(agent, assign, 1)  # a restarted agent resends all its events
        await agent.report(ended)
        status, run = await resume(ada, assign.run_id, key="once")
        assert (status, run["held"]) == (202, ["main"]), "a repeated request does not resume the next hold"
    kinds = [event["kind"] for event in (await shown(api, assign.run_id, "/events"))["items"]]
    assert kinds[-3:] == ["step_held", "hold_ended", "step_held"]
    rows = [row for row in (await api.call("GET", "/api/v1/audit?user=ada"))[1]["items"] if row["outcome"] == "done"]
    assert [(row["action"], row["details"].get("hold_s")) for row in rows] == [
        ("runs.resume", None),
        ("runs.create", 600),
    ]


async def test_order_to_end_a_hold_is_resent_on_reconnect_until_confirmed(api: Api) -> None:
    async with an_agent(api, **NEW) as (agent, _):
        assign = await a_held_run(api, agent)
    await resume(api, assign.run_id, fail=True)
    held = (wire.HeldAttempt(attempt_id=assign.attempt_id, run_id=assign.run_id, fence=assign.fence),)
    for _ in range(2):
        async with an_agent(api, agent_id=agent.id, held=held, **NEW) as (again, _):
            assert (await again.receive(wire.EndHold)).outcome is HoldOutcome.FAILED


async def test_why_shows_whether_a_held_tasks_agent_is_connected(api: Api) -> None:
    async def is_connected() -> bool:
        return bool((await shown(api, assign.run_id, "/why"))["tasks"][0]["running"]["is_connected"])

    async with an_agent(api, **NEW) as (agent, _):
        assign = await a_held_run(api, agent)
        assert await is_connected()
    async with asyncio.timeout(120):
        while await is_connected():
            pass


async def test_expiry_reported_by_the_agent_overrides_a_pending_resume(api: Api) -> None:
    async with an_agent(api, **NEW) as (agent, _):
        assign = await a_held_run(api, agent)
        await resume(api, assign.run_id)
        await agent.report(c.HoldEnded(**key_of(assign), number=1, outcome=HoldOutcome.EXPIRED))
    (one,) = (await shown(api, assign.run_id))["tasks"][0]["attempts"][0]["holds"]
    assert (one["outcome"], one["by"], bool(one["ended_at"])) == ("expired", None, True)


async def test_drain_ends_current_and_future_holds(api: Api) -> None:
    async with an_agent(api, **NEW) as (agent, _):
        assign = await a_held_run(api, agent)
        await api.call("POST", f"/api/v1/agents/{agent.id}/drain", json={})
        await hold(agent, assign, 2, step="2")
        orders = [await agent.receive(wire.EndHold) for _ in range(2)]
    assert [(one.number, one.outcome) for one in orders] == [(1, "drained"), (2, "drained")]


async def test_a_task_that_is_cancelled_or_lost_cannot_be_resumed(api: Api) -> None:
    async with an_agent(api, **NEW) as (agent, _):
        assign = await a_held_run(api, agent)
        await api.call("POST", f"/api/v1/runs/{assign.run_id}/cancel")
        status, refusal = await resume(api, assign.run_id)
        assert (status, refusal["detail"]) == (409, "Hello#1/main is not paused: it is being cancelled")
    await api.call("DELETE", f"/api/v1/agents/{agent.id}?force=1")
    run = await api.ended(assign.run_id)
    assert (run["held"], run["tasks"][0]["attempts"][0]["holds"][0]["outcome"]) == ([], "stopped")


@pytest.mark.parametrize(("outcome", "hold_s"), [("expired", 0), ("failed", 0), ("drained", 600)])
async def test_automatic_retry_is_held_again_only_if_a_drain_ended_the_hold(
    api: Api, outcome: str, hold_s: int
) -> None:
    async with an_agent(api, **NEW) as (agent, _):
        assign = await a_held_run(api, agent, RETRIED)
        key = key_of(assign)
        await agent.report(c.HoldEnded(**key, number=1, outcome=HoldOutcome(outcome)), c.Finished(**key, result=FAILED))
        assert (await agent.receive(wire.Assign)).task.hold_s == hold_s


@pytest.mark.parametrize("text", [HELLO_YAML, LEGS], ids=["task", "legs"])
async def test_retried_run_is_held_only_if_the_retry_requests_a_hold(api: Api, text: str) -> None:
    run = await api.submit(text)
    async with an_agent(api, features=tuple(set(Feature) - {Feature.HOLD})) as (old, _):
        await work(old, b"no\n", exit_code=1)
        await api.ended(run["id"])
        _, run = await retry(api, run["id"], {"failed": True, "hold_s": 60})
        async with an_agent(api, **NEW) as (new, _):
            assert (await work(new, b"no\n", exit_code=1)).task.hold_s == 60
            await api.ended(run["id"])
        await retry(api, run["id"], {"failed": True})
        assign = await old.receive(wire.Assign)
        assert (assign.run_number, assign.task.hold_s) == (3, 0)


async def test_hold_applies_to_a_matrix_job_not_the_matrix(api: Api) -> None:
    async with an_agent(api, **NEW) as (agent, _):
        assign = await a_held_run(api, agent, LEGS)
        status, refusal = await resume(api, assign.run_id)
        assert (status, refusal["hint"]) == (409, "to resume a paused task: pistage resume 'Legs#1/main:1'")
        assert (await resume(api, assign.run_id, task="main:1"))[0] == 202


async def test_why_shows_a_matrix_with_a_held_job_as_running(api: Api) -> None:
    async with an_agent(api, **NEW) as (agent, _):
        assign = await a_held_run(api, agent, LEGS.replace("uses: {", "uses: {pack: {needs: [main], run: y}, "))
        tasks = {task["name"]: task for task in (await shown(api, assign.run_id, "/why"))["tasks"]}
    assert (tasks["main"]["state"], tasks["pack"]["needs"]) == ("running", [{"task": "main", "state": "running"}])


async def test_shell_error_suggests_a_hold_only_for_a_failed_task(api: Api) -> None:
    async def hint() -> str:
        return str((await api.call("POST", f"/api/v1/runs/{run['id']}/shells", json={"task": "main"}))[1]["hint"])

    run = await api.submit()
    assert await hint() == "see pistage why 'Hello#1'"
    async with an_agent(api, **NEW) as (agent, _):
        await work(agent, b"no\n", exit_code=1)
        await api.ended(run["id"])
    assert await hint() == "pistage retry --failed --hold 30m 'Hello#1' reruns it and pauses when a step fails"


async def test_hold_requires_the_editor_role_and_a_valid_duration(api: Api) -> None:
    bob = await a_user(api, "bob", default="runner")
    await api.call("PUT", "/api/v1/actions/Hello", data=HELLO_YAML)
    run = await api.submit()
    refusals = [
        await bob.call("POST", "/api/v1/runs", json={"action": "Hello", "hold_s": 60}),
        await retry(bob, run["id"], {"hold_s": 60}),
    ]
    assert {(status, said["detail"]) for status, said in refusals} == {
        (403, "pausing a failed step needs the role editor")
    }
    for wrong in (limits.HOLD_MAX_S + 1, -1, "30m", True):
        status, said = await api.call("POST", "/api/v1/runs", json={"action": "Hello", "hold_s": wrong})
        assert (status, "hold_s" in said["detail"]) == (422, True)
    status, said = await api.call("POST", "/api/v1/runs", data=HELLO_YAML + "hold_s: 60\n")
    assert (status, "hold_s" in said["detail"]) == (422, True), "no definition can ask for it"


async def test_submission_with_a_hold_creates_a_run_not_a_schedule(api: Api) -> None:
    body = {"definition": HELLO_YAML + "schedule: '0 2 * * *'\n", "hold_s": 60}
    _, run = await api.call("POST", "/api/v1/runs", json=body)
    assert run["tasks"][0]["hold_s"] == 60
    assert (await api.call("GET", "/api/v1/schedules"))[1]["items"] == []
