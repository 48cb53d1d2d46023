"""Tests of the time by which a master ends waits and enforces `run_timeout`."""

import asyncio
from pathlib import Path

import pytest

from pistage import wire
from tests.support.chaos.cluster import until
from tests.support.master.fakes import a_master, an_agent

TASKS = "name: P\nimage: busybox\ntasks: {a: {run: x}, b: {needs: a, wait: 20m}}\n"


@pytest.mark.parametrize(("limit", "state"), [("", "succeeded"), ("run_timeout: 10m", "failed")])
async def test_the_time_without_a_master_counts(tmp_path: Path, limit: str, state: str) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        run = await api.submit(TASKS + limit)
        await agent.accept(assign := await agent.receive(wire.Assign))
        await agent.finish(assign)
        await until(lambda: api.run(run["id"]), 30, is_there=lambda one: "waits until" in one["tasks"][1]["reason"])
    await asyncio.sleep(30 * 60)  # in virtual time
    async with a_master(tmp_path) as api:
        assert (await api.ended(run["id"]))["state"] == state
