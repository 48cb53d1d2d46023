"""Tests that a real master starts and lists runs in the order in which they were created."""

from pathlib import Path

import pytest

from pistage import wire
from pistage.core import ids
from pistage.core.commands import SubmitRun
from pistage.wire import packing
from tests.support.core.plans import a_plan
from tests.support.master.fakes import Api, a_master, an_agent
from tests.support.master.triggers.outcomes import BUILD, see_through, shown

SERIAL = "concurrency: one\nimage: busybox\nrun: echo\n"


@pytest.fixture(autouse=True)
def _own_ids(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(packing, "_last_id", "")


async def oldest_first(api: Api, name: str) -> list[dict[str, object]]:
    return list(reversed((await api.call("GET", f"/api/v1/runs?name={name}"))[1]["items"]))


async def test_batch_and_its_downstream_runs_keep_their_order(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    now = wire.now_ms()
    monkeypatch.setattr(packing, "now_ms", lambda: now)  # all ids share one millisecond
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        await api.submit(f"name: Next\nafter: Load\n{SERIAL}")
        await api.call("POST", "/api/v1/runs/batch", json={"definition": f"name: Load\n{SERIAL}", "runs": [{}] * 8})
        started = [await see_through(agent) for _ in range(16)]
        await shown(api, "Next", lambda latest: len(latest) == 8)
        listed = await oldest_first(api, "Load") + await oldest_first(api, "Next")
    assert [run["number"] for run in listed] == [*range(1, 9)] * 2
    assert [run["id"] for run in listed] == started


async def test_run_order_survives_a_former_leader_with_a_fast_clock(tmp_path: Path) -> None:
    ahead = ids.make_id(wire.now_ms() + 600_000, bytes(10))
    async with a_master(tmp_path) as api:
        earlier = SubmitRun(run_id=ahead, project="default", owner="o", plan=a_plan(name="Build"), source="")
        await api.master.context.replica.propose(earlier)
    async with a_master(tmp_path) as api:
        await api.submit(BUILD)
        assert [run["number"] for run in await oldest_first(api, "Build")] == [1, 2]
