"""Performance regression tests that limit how much work a real master does for each run.

Operations such as Raft log appends and database commits are counted, not timed. A change that raises these numbers
needs a good reason.
"""

import asyncio
import json
import threading
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.core import commands as c
from pistage.core.model import Result, State
from pistage.master.consensus.clock import MasterClock
from tests.support.master.consensus.replicas import eventually
from tests.support.master.costs import costs_of, without_clocks
from tests.support.master.fakes import HELLO_YAML, Api, FakeAgent, a_master, an_agent
from tests.support.thread_jobs import run_job_that_finishes_at_once, run_job_that_finishes_later

RUNS = 40  # enough runs that one-time startup work adds less than one operation per run
NOWHERE_YAML = HELLO_YAML + "agent: {zone: nowhere}\n"


@pytest.fixture
async def api(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Api]:
    without_clocks(monkeypatch)
    async with a_master(tmp_path) as api:
        await api.call("PUT", "/api/v1/actions/Hello", data=HELLO_YAML)
        yield api


def above(costs: Counter[str], **most: int) -> dict[str, float]:
    """Return each per-run cost that exceeds its limit in `most`. `costs` holds the totals for `RUNS` runs."""
    assert all(costs[kind] >= RUNS for kind, limit in most.items() if limit), "the counting has lost its hold"
    return {kind: costs[kind] / RUNS for kind, limit in most.items() if costs[kind] // RUNS > limit}


async def whole_run(api: Api, agent: FakeAgent) -> None:
    await api.submit()
    assign = await agent.receive(wire.Assign)
    key: dict[str, Any] = {"at": wire.now_ms(), "attempt_id": assign.attempt_id, "fence": assign.fence}
    done = Result(state=State.SUCCEEDED, exit_code=0)
    await agent.report(
        c.Accepted(**key, runtime="docker"),
        c.StepStarted(**key, step="1"),
        c.StepFinished(**key, step="1", result=done),
        c.Finished(**key, result=done),
    )
    await agent.receive(wire.Release)


async def queue_up(api: Api, count: int) -> None:
    body = json.dumps({"definition": NOWHERE_YAML, "runs": [{}] * count})
    status, answer = await api.call("POST", "/api/v1/runs/batch", data=body)
    assert status == 201, answer


@pytest.mark.parametrize("run_job", [run_job_that_finishes_at_once, run_job_that_finishes_later])
async def test_a_job_in_a_thread_counts_as_one_handover(api: Api, run_job) -> None:
    with costs_of(api.master.context.replica) as costs:
        for _ in range(RUNS):
            await run_job()
    assert costs["hand_overs"] // RUNS == 1


async def test_submission_costs_one_append_and_one_commit(api: Api) -> None:
    await api.submit()
    with costs_of(api.master.context.replica) as costs:
        for _ in range(RUNS):
            await api.submit()
    assert not above(costs, appends=1, commits=1, hand_overs=3, off_loop=1, reads=4, writes=15)


async def test_submission_with_an_idempotency_key_stays_within_the_operation_budget(api: Api) -> None:
    await api.submit('{"action": "Hello"}')
    with costs_of(api.master.context.replica) as costs:
        for n in range(RUNS):
            await api.submit('{"action": "Hello"}', headers={"Idempotency-Key": str(n)})
    assert not above(costs, appends=1, commits=1, hand_overs=3, off_loop=1, reads=5, writes=18)


async def test_submissions_during_a_write_are_batched_into_the_next(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    await api.submit()
    replica, may_write = api.master.context.replica, threading.Event()
    write = replica._driver._log.write
    monkeypatch.setattr(replica._driver._log, "write", lambda batch: may_write.wait(60) and write(batch))
    with costs_of(replica) as costs:
        async with asyncio.TaskGroup() as tasks:
            made = [tasks.create_task(api.submit(headers={"Idempotency-Key": str(n)})) for n in range(RUNS)]
            await eventually(lambda: len(replica._queued) + len(replica._pending._logged) == RUNS)
            may_write.set()
    assert costs["appends"] <= 2 and costs["commits"] <= 2
    assert not above(costs, hand_overs=0, off_loop=0, reads=5, writes=12)
    assert {one.result()["number"] for one in made} == set(range(2, RUNS + 2))
    _, audit = await api.call("GET", "/api/v1/audit?action=runs.create&limit=100")
    assert len(audit["items"]) == RUNS + 1


async def test_complete_run_costs_three_commits(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(api.master.context.sealer, "_delay_s", 3_600.0)
    async with an_agent(api) as (agent, _):
        await whole_run(api, agent)
        with costs_of(api.master.context.replica) as costs:
            for _ in range(RUNS):
                await whole_run(api, agent)
    assert not above(costs, appends=3, commits=3, hand_overs=7, off_loop=3, reads=5, writes=72)


async def test_queue_metrics_and_dispatch_costs_do_not_grow_with_backlog(api: Api) -> None:
    async def steps() -> dict[str, int]:
        found = {}
        for path in ("/api/v1/queues", "/metrics", ""):
            tries = []
            for _ in range(3):  # the minimum excludes the master's background work
                with costs_of(api.master.context.replica) as costs:
                    await (api.call("GET", path) if path else whole_run(api, agent))
                assert path == "" or costs["reads"] > 0
                tries.append(costs["steps"])
            found[path] = min(tries)
        return found

    async with an_agent(api) as (agent, _):
        await whole_run(api, agent)
        await queue_up(api, 5)
        few = await steps()
        await queue_up(api, 1_000)
        many = await steps()
    assert all(0 < many[path] < few[path] + 200 for path in few), (few, many)
    _, queues = await api.call("GET", "/api/v1/queues")
    assert [(one["waiting"], one["running"]) for one in queues["items"]] == [(1_005, 0)]


async def test_an_idle_master_sets_few_timers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Timers are counted between two updates of the master's clock, which happen once a second."""
    loop, timers, counts, is_done = asyncio.get_running_loop(), [], [], asyncio.Event()
    call_at, update = loop.call_at, MasterClock.update

    def look(clock: MasterClock) -> None:
        update(clock)
        counts.append(len(timers))
        timers.clear()
        if len(counts) > 2 and (counts[-1] <= 8 or len(counts) > 20):
            is_done.set()

    monkeypatch.setattr(MasterClock, "update", look)
    monkeypatch.setattr(loop, "call_at", lambda *given, **more: timers.append(given) or call_at(*given, **more))
    async with a_master(tmp_path) as api:
        await is_done.wait()
        assert counts[-1] <= 8, counts
        assert (await api.submit())["number"] == 1
