"""End-to-end tests of logs under faults: nothing is lost or duplicated, and all masters store the same bytes.

`scripts/chaos output` runs the same scenarios for longer, adds engine faults and prints its observations.
"""

from __future__ import annotations

import random
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support import nightly
from tests.support.chaos import disks, log_faults, log_loss, network
from tests.support.chaos.cluster import a_group
from tests.support.chaos.engines import a_live_engine
from tests.support.chaos.faults import Scene
from tests.support.chaos.log_faults import Harm, Work
from tests.support.chaos.monitor import Timeline
from tests.support.chaos.network import namespaces
from tests.support.e2e import output_programs
from tests.support.engine import require_engine

pytestmark = [pytest.mark.engine, pytest.mark.root]

#: The duration of each fault in seconds. The leader's lease and the time after which a step gives up are much longer.
SHORTLY = {
    log_faults.AGENT_KILLED: 1.5,
    log_faults.LEADER_KILLED: 1.5,
    log_faults.FOLLOWER_AWAY: 3.0,
    log_faults.LEADER_FULL: 2.0,
    log_faults.FOLLOWER_FULL: 2.0,
    log_faults.AGENT_CUT: 3.0,
    log_faults.LEADER_CUT: 3.0,
}
BY_DAY = (log_faults.AGENT_KILLED, log_faults.LEADER_KILLED, log_faults.LEADER_FULL, log_faults.LEADER_CUT)


@pytest.fixture
async def scene(tmp_path: Path) -> AsyncIterator[Scene]:
    """Yield three masters, the last with a small disk, and a `docker` and a `host` agent. All can be partitioned."""
    require_engine()
    if not network.is_possible():
        pytest.skip("network namespaces need root, `ip` and `iptables`")
    with (
        disks.small_disk(tmp_path / "m3", log_faults.SMALL_DISK_MB),
        namespaces(["m1", "m2", "m3", "a1", "a2"]) as space,
    ):
        async with a_group(tmp_path, log_faults.SHAPE, space) as group:
            yield Scene(group, random.Random(1), Timeline(), space)


def is_tried(harm: Harm, work: Work) -> bool:
    """Return whether to test this combination.

    Except in the nightly run, a log flood is tested only with a killed agent.
    """
    is_flood = work.program.title == output_programs.FLOOD
    return nightly.IS_NIGHTLY or not is_flood or (harm, work.agent) == (log_faults.AGENT_KILLED, log_faults.DOCKER)


async def test_logs_are_complete_despite_kills_partitions_and_full_disks(scene: Scene) -> None:
    for harm in SHORTLY if nightly.IS_NIGHTLY else BY_DAY:
        seconds = SHORTLY[harm]
        await log_faults.trial(
            scene, harm, seconds, [work for work in log_faults.works(seconds) if is_tried(harm, work)]
        )
    assert scene.problems == []


@pytest.mark.nightly("tests/system/agent/runtimes/docker/test_subcommands.py")
async def test_killed_channels_lose_no_byte(tmp_path: Path) -> None:
    require_engine()
    async with a_live_engine() as engine, a_group(tmp_path, engine.shape()) as group:
        scene = Scene(group, random.Random(1), Timeline())
        await log_faults.trial(
            scene, engine.channel_harm(), 4.0, [one for one in log_faults.works(4.0) if one.is_shared]
        )
        assert scene.problems == []


@pytest.mark.nightly("tests/system/agent/runtimes/test_engine_outages.py")
async def test_engine_outage_loses_only_the_reported_gaps(tmp_path: Path) -> None:
    require_engine()
    async with a_live_engine() as engine, a_group(tmp_path, engine.shape()) as group:
        scene = Scene(group, random.Random(1), Timeline())
        for harm in engine.harms():
            await log_faults.trial(scene, harm, 1.0, log_faults.works(1.0))
        assert scene.problems == []


@pytest.mark.parametrize("replicas", [*nightly.only(1), 2])
async def test_logs_lost_with_all_their_replicas_are_shown_as_a_gap(tmp_path: Path, replicas: int) -> None:
    async with a_group(tmp_path, log_loss.shape(replicas)) as group:
        scene = Scene(group, random.Random(1), Timeline())
        await log_loss.while_printing(scene, replicas)
        if replicas > 1:
            await log_loss.after_the_end(scene)
        assert scene.problems == []
