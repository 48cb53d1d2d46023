"""Tests of the "witness" script, a helper with which chaos tests detect a task that runs twice at once.

The script records when each attempt (one execution of the task) started and how long it ran.
"""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest

from tests.support.chaos import agent_partitions, witness
from tests.support.chaos.cluster import until


async def test_witness_records_its_start_time_and_latest_heartbeat(tmp_path: Path) -> None:
    before_s = witness.now_s()
    process = await asyncio.create_subprocess_exec(
        "/bin/sh",
        "-c",
        witness.script(tmp_path, is_stubborn=True),
        env=os.environ | {"PISTAGE_FENCE": "7", "PISTAGE_AGENT": "a1"},
    )
    try:
        first = (await until(lambda: witness.seen(tmp_path), 10.0))[0]
        assert (first.fence, first.agent, first.pid) == (7, "a1", process.pid)
        assert before_s - 0.011 <= first.started_s <= first.last_s <= witness.now_s()
        process.terminate()
        await until(lambda: witness.seen(tmp_path)[0].last_s > first.last_s + 0.02, 10.0)
        assert first.is_alive, "a stubborn one does not heed the stop signal"
        witness.tell_to_end(tmp_path, 7)
        async with asyncio.timeout(10):
            assert await process.wait() == 0
        assert not first.is_alive
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


def test_pid_reused_by_another_process_does_not_count_as_alive() -> None:
    assert not witness.Signs(fence=1, agent="a1", pid=os.getpid(), started_s=0.01, last_s=1.0).is_alive


@pytest.mark.parametrize(("new_s", "gap_s"), [(2.5, 1.5), (0.25, -0.75)])
def test_gap_is_the_time_between_the_old_attempt_and_the_start_of_the_new_one(new_s: float, gap_s: float) -> None:
    assert agent_partitions.Trial(kind="both ways", old_s=1.0, new_s=new_s).gap_s == gap_s
