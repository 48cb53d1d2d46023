"""The dispatcher gives the scheduler the hints from earlier runs."""

import asyncio
from pathlib import Path

import pytest

from pistage import wire
from tests.support.master.fakes import a_master, an_agent


@pytest.mark.parametrize("compact_after", [1.0, 600.0])
async def test_restarted_master_starts_the_longest_task_first(tmp_path: Path, compact_after: float) -> None:
    for expected in (["short", "long"], ["long", "short"]):
        async with a_master(tmp_path, compact_after=compact_after) as api:
            async with an_agent(api) as (agent, _):
                await api.submit("{name: CI, image: i, tasks: {short: {run: x}, long: {run: x}}}")
                assigns = [await agent.receive(wire.Assign) for _ in expected]
                assert [one.task.name for one in assigns] == expected
                for assign in assigns:
                    await agent.accept(assign)
                    await asyncio.sleep(2 * (assign.task.name == "long"))
                    await agent.finish(assign)
            await asyncio.sleep(70)  # for the compactor, on the virtual clock
