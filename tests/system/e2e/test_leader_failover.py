"""End-to-end tests of three masters whose leaders are killed, paused, partitioned and restarted during submissions.

`scripts/chaos` runs the same scenarios for longer, with more faults and other seeds.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import nightly
from tests.support.chaos import faults, network
from tests.support.chaos.cluster import Shape, a_group, until
from tests.support.chaos.faults import Scene
from tests.support.chaos.monitor import LOOK_EVERY_S, Timeline
from tests.support.chaos.network import Namespaces, namespaces
from tests.support.chaos.session import Beside, Report, Script, play

SHAPE = Shape(agents=1)
SCRIPT = Script(seed=1, rate=nightly.seeds(5, 10), wants_all=True)


async def session(directory: Path, trouble: Beside, space: Namespaces | None = None) -> Report:
    """Run a chaos session and return its report. A violation fails the test and prints the whole report."""
    timeline = Timeline()
    async with a_group(directory, SHAPE, space) as group:
        report = await play(group, SCRIPT, timeline=timeline, network=space, beside=trouble)
    print("\n".join(report.lines()))
    assert report.violations == []
    assert len(report.load.acknowledged) == report.findings.executions == report.findings.runs
    assert set(report.findings.attempts) == {"succeeded"}
    return report


async def test_killed_and_paused_leaders_cause_no_lost_or_duplicate_runs(tmp_path: Path) -> None:
    async def trouble(scene: Scene) -> None:
        for fault in (*[faults.kill_leader] * 3, faults.stop_leader_shortly, faults.kill_all):
            await fault(scene)
            await until(scene.group.is_whole, 240.0)  # otherwise the next fault hits a cluster that has not recovered
            await asyncio.sleep(2 * LOOK_EVERY_S)  # lets the watcher observe the new leader

    report = await session(tmp_path, trouble)
    assert len(report.watch.leaders) >= 3, "faults that changed no leader prove nothing"


async def test_rolling_restart_of_masters_fails_no_submission(tmp_path: Path) -> None:
    report = await session(tmp_path, faults.upgrade)
    assert len(report.watch.leaders) >= 2
    assert report.load.waits()[-1] < 30.0


@pytest.fixture
def space() -> Iterator[Namespaces]:
    if not network.is_possible():
        pytest.skip("network namespaces need root, `ip` and `iptables`")
    with namespaces(["m1", "m2", "m3"]) as made:
        yield made


@pytest.mark.root
async def test_partitioned_leader_causes_no_lost_or_duplicate_runs(tmp_path: Path, space: Namespaces) -> None:
    async def trouble(scene: Scene) -> None:
        for fault in (faults.partition, faults.partition_one_way, faults.partition_bridge):
            async with asyncio.timeout(60):
                await fault(scene)

    await session(tmp_path, trouble, space)
