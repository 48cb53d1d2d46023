"""Tests of the HTTP API for changing a run after its submission: retrying it, cancelling a task, or setting its
priority.

A retry is a new run. Most tests check which tasks it runs again, which results it reuses, and which logs it shows.
"""

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.client import Client, Selection
from pistage.master.state.queries import task_queries
from tests.support.cases import each
from tests.support.master.api.chains import CHAIN, failed_chain, retry, work
from tests.support.master.fakes import TOKEN, Api, a_master, an_agent
from tests.support.master.state.query_plans import Explained


def states(run: dict[str, Any]) -> dict[str, str]:
    """Return the state of each task.

    Assigned and running tasks count as queued, because the agent may already have received them.
    """
    return {
        task["name"]: "queued" if task["state"] in {"assigned", "running"} else task["state"] for task in run["tasks"]
    }


async def test_retry_keeps_successful_tasks_and_their_attempts(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        old = await failed_chain(api, agent)
        assert states(old) == {"fetch": "succeeded", "build": "failed", "ship": "skipped"}
        status, new = await retry(api, old["id"], {"failed": True})
        assert status == 201
        assert (new["number"], new["retry_of"], new["retry_of_number"]) == (2, old["id"], 1)
        assert states(new) == {"fetch": "succeeded", "build": "queued", "ship": "pending"}
        kept = new["tasks"][0]
        assert (kept["kept_from"], kept["reason"]) == (old["id"], "kept from Chain#1")
        assert kept["attempts"] == old["tasks"][0]["attempts"]
        assert new["tasks"][1]["kept_from"] is None
        for data in (b"built\n", b"shipped\n"):
            await work(agent, data)
        assert (await api.ended(new["id"]))["state"] == "succeeded"
        _, page = await api.call("GET", "/api/v1/runs")
        assert [run["retry_of"] for run in page["items"]] == [old["id"], None]


async def test_retry_logs_include_tasks_from_earlier_runs(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        old = await failed_chain(api, agent)
        _, new = await retry(api, old["id"], {"failed": True})
        await work(agent, b"built\n")
        await work(agent, b"not shipped\n", exit_code=1)
        await api.ended(new["id"])
        _, third = await retry(api, new["id"], {"failed": True})
        assert [task["kept_from"] for task in third["tasks"]] == [old["id"], new["id"], None]
        await work(agent, b"shipped\n")
        await api.ended(third["id"])
        logs = f"/api/v1/runs/{third['id']}/logs"
        assert await api.call("GET", logs) == (200, "fetched\nbuilt\nshipped\n")
        assert await api.call("GET", logs + "?task=fetch") == (200, "fetched\n")
        assert await api.call("GET", logs + "?task=build&follow=1") == (200, "built\n")
        assert await api.call("GET", logs + "?kept=0") == (200, "shipped\n")
        assert await api.call("GET", logs + "?offset=10&limit=6") == (200, "ilt\nsh")
        async with Client((api.url,), TOKEN) as client:
            pieces = [chunk async for chunk in client.follow_chunks(third["id"])]
            assert [(one.task, one.data) for one in pieces] == [
                ("fetch", b"fetched\n"),
                ("build", b"built\n"),
                ("ship", b"shipped\n"),
            ]
            for first, piece in enumerate(pieces):  # a client can resume from any chunk after a disconnect
                rest = [one async for one in client.follow_chunks(third["id"], start=piece.number)]
                assert rest == pieces[first:]
            own = [one async for one in client.follow_chunks(third["id"], Selection(has_kept=False))]
            assert own == pieces[2:]
        assert (await api.call("GET", f"/api/v1/runs/{old['id']}/logs"))[1] == "fetched\nbroken\n"


async def test_retry_from_a_task_reruns_the_task_and_its_dependents(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        old = await api.submit(CHAIN)
        for data in (b"1", b"2", b"3"):
            await work(agent, data)
        await api.ended(old["id"])
        status, new = await retry(api, "Chain#1", {"from": "build"})
        assert status == 201
        assert states(new) == {"fetch": "succeeded", "build": "queued", "ship": "pending"}
        for data in (b"4", b"5"):
            await work(agent, data)
        await api.ended(new["id"])
        _, whole = await retry(api, "Chain#1")
        assert states(whole) == {"fetch": "queued", "build": "pending", "ship": "pending"}


@pytest.fixture
async def run_id(api: Api) -> str:
    """Return the ID of a run that has succeeded."""
    async with an_agent(api) as (agent, _):
        run = await api.submit()
        await work(agent, b"")
        await api.ended(run["id"])
    return str(run["id"])


@each(
    ("body", "status", "message"),
    [
        ('{"failed": true}', 409, "no task of the run has failed"),
        ('{"from": "biuld"}', 404, "no task 'biuld'"),
        ('{"from": "build", "failed": true}', 422, "either failed or from"),
        ('{"form": "build"}', 422, "form: "),
        ('{"failed": 1}', 422, "failed: "),
        ("[]", 422, "the body: "),
        ("{", 422, "the body: "),
    ],
)
async def test_invalid_retry_is_rejected_with_an_explanation(
    api: Api, run_id: str, body: str, status: int, message: str
) -> None:
    answered, refused = await api.call("POST", f"/api/v1/runs/{run_id}/retry", data=body)
    assert answered == status and message in refused["detail"] and refused["hint"]


async def test_attempt_queries_for_a_retried_run_use_an_index() -> None:
    explained = Explained()
    await task_queries.attempts_by_position(explained, "r")
    await task_queries.steps_by_attempt(explained, "r")
    assert not any(step.startswith("SCAN") for step in explained.steps), explained.steps
    assert sum("attempt_by_run (run_id=? AND position=?)" in step for step in explained.steps) == 2, explained.steps


async def test_unfinished_run_cannot_be_retried(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        run = await api.submit()
        for body in ({}, {"failed": True}):
            status, refused = await retry(api, run["id"], body)
            assert status == 409 and "Hello#1 is queued: only a finished run" in refused["detail"]
        assert (await retry(api, "Hello#7"))[0] == 404


async def test_repeated_retry_request_creates_only_one_run(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        old = await failed_chain(api, agent)
        headers = {"Idempotency-Key": "k"}
        answers = await asyncio.gather(*(retry(api, old["id"], {"failed": True}, headers=headers) for _ in range(3)))
        assert len({run["id"] for _, run in answers}) == 1
        assert sorted(status for status, _ in answers)[-1] == 201
        assert (await retry(api, old["id"], {"failed": True}, headers=headers))[0] == 200
        assert (await retry(api, old["id"], {}, headers=headers))[0] == 409
        _, other = await retry(api, answers[0][1]["id"], {}, headers=headers)
        assert other["code"] == "conflict"  # the same body for another run is a different request


async def test_cancelling_one_task_skips_its_dependents(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        run = await api.submit(CHAIN)
        path = f"/api/v1/runs/{run['id']}/cancel"
        status, refused = await api.call("POST", path + "?task=biuld")
        assert status == 404 and "it has fetch, build, ship" in refused["hint"]
        assign = await agent.receive(wire.Assign)
        await agent.accept(assign)
        status, shown = await api.call("POST", path + "?task=build&reason=enough")
        assert status == 202
        assert states(shown) == {"fetch": "queued", "build": "cancelled", "ship": "skipped"}
        assert shown["tasks"][1]["cancel_reason"] == "enough"
        await agent.finish(assign)
        assert (await api.ended(run["id"]))["state"] == "cancelled"


async def test_priority_can_be_changed_until_the_run_finishes(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        run = await api.submit()
        path = f"/api/v1/runs/{run['id']}/priority"
        status, shown = await api.call("POST", path, json={"priority": 70})
        assert (status, shown["priority"]) == (200, 70)
        for body in ({"priority": 1001}, {"priority": -1}, {"priority": "1"}, {"priority": 1.5}, {}, {"p": 1}):
            status, refused = await api.call("POST", path, data=json.dumps(body))
            assert status == 422 and "0 to 1000" in refused["hint"], body
        await api.call("POST", f"/api/v1/runs/{run['id']}/cancel")
        status, refused = await api.call("POST", path, json={"priority": 1})
        assert status == 409 and "has ended" in refused["detail"]
        assert f"pistage retry {run['id']}" in refused["hint"]
