"""Tests of how the API reports runs that are waiting for a user.

Such a run needs an approval or is held (paused at a failed step for debugging). Run lists can filter for these runs,
and the wait is excluded from durations.
"""

import asyncio
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.cli.screen import stdio
from pistage.core import commands as c
from tests.support.core.machine.cluster import DONE, FAILED
from tests.support.master.approvals import decide, waiting
from tests.support.master.fakes import Api, a_master, an_agent
from tests.support.master.secrets.secret_requests import FEATURES
from tests.support.master.users import a_project

SHIP = "name: Ship\nimage: busybox\ntasks:\n  test: {run: x}\n  deploy: {needs: test, approve: true, run: y}\n"


async def listed(api: Api, path: str) -> list[Any]:
    status, page = await api.call("GET", f"/api/v1/{path}")
    assert status == 200, page
    return list(page["items"])


def seconds(run: Any, start: str, end: str) -> float:
    return (datetime.fromisoformat(run[end]) - datetime.fromisoformat(run[start])).total_seconds()


async def test_waiting_filter_finds_held_runs_and_pending_approvals(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api, **FEATURES) as (agent, _):
        await a_project(api, "other")
        gate = await api.submit("name: Gate\nimage: busybox\nrun: x\napprove: true\n")
        await waiting(api, gate["id"])
        await api.submit("name: Paused\nimage: busybox\nrun: x\n")
        work = await agent.receive(wire.Assign)
        await agent.accept(work)
        key = {"at": wire.now_ms(), "attempt_id": work.attempt_id, "fence": work.fence}
        await agent.report(c.StepHeld(**key, number=1, step="1", step_name="x", until=key["at"] + 10**6, result=FAILED))
        await api.submit("name: Busy\nimage: busybox\nrun: x\nagent: no=such\n")

        runs = await listed(api, "runs")
        assert [(run["name"], run["state"], run["awaits_person"]) for run in runs] == [
            ("Busy", "queued", False),
            ("Paused", "running", True),
            ("Gate", "queued", True),
        ]
        assert [stdio.state_of(run) for run in runs] == ["queued", "waiting", "waiting"]
        for query, names in {
            "": ["Paused", "Gate"],
            "&state=queued": ["Gate"],
            "&name=Paused": ["Paused"],
            f"&cursor={runs[1]['id']}": ["Gate"],
            "&branch=main": [],
            "&project=other": [],
        }.items():
            assert [run["name"] for run in await listed(api, f"runs?waiting=true{query}")] == names
        found = await listed(api, "statistics?waiting=true")
        assert [(one["name"], one["waiting_runs"]) for one in found] == [("Gate", 1), ("Paused", 1)]
        assert await listed(api, "statistics?waiting=true&project=other") == []
        await decide(api, gate["id"], reject=True)
        assert [run["name"] for run in await listed(api, "runs?waiting=true")] == ["Paused"]


async def test_approval_wait_is_excluded_from_durations(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api, **FEATURES) as (agent, _):

        async def pass_task() -> None:
            work = await agent.receive(wire.Assign)
            await agent.accept(work)
            await agent.report(c.Finished(at=wire.now_ms(), attempt_id=work.attempt_id, fence=work.fence, result=DONE))

        run_id = (await api.submit(SHIP))["id"]
        await pass_task()
        await waiting(api, run_id)
        [idle] = await listed(api, "runs")
        assert stdio.elapsed_s(idle) == seconds(idle, "started_at", "idle_since")
        await asyncio.sleep(0.02)  # makes the wait measurable
        await decide(api, run_id, "deploy")
        await pass_task()
        _, run = await api.call("GET", f"/api/v1/runs/{run_id}")
        waited = seconds(run["tasks"][1]["approval"], "asked_at", "decided_at")
        assert (run["state"], run["idle_since"], run["idle_s"]) == ("succeeded", None, waited)
        took = pytest.approx(seconds(run, "started_at", "finished_at") - waited)
        assert waited > 0
        assert stdio.elapsed_s(run) == took
        assert (await listed(api, "statistics"))[0]["usual_s"] == took
        assert (await listed(api, "pipelines?name=Ship"))[0]["runs"][0]["idle_s"] == waited
