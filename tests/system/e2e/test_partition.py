"""End-to-end tests of partitioned agents and of a leader killed while it starts tasks: no task runs or counts twice.

`scripts/chaos agents-cut` and `scripts/chaos starts` run the same scenarios for longer and print their measurements.
"""

from __future__ import annotations

import random
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest

from pistage.client import Client
from tests.support.chaos import agent_partitions, network, task_starts
from tests.support.chaos.cluster import TOKEN, a_group
from tests.support.chaos.faults import Scene
from tests.support.chaos.monitor import Timeline, Watch
from tests.support.chaos.network import namespaces

pytestmark = [pytest.mark.root, pytest.mark.iptables]

SEED = 1
#: Live agents can renew this lease even on a slow machine.
SHAPE = replace(agent_partitions.SHAPE, master_flags=("--lease", "6s", "--heartbeat", "500ms"))


@pytest.fixture
async def scene(tmp_path: Path) -> AsyncIterator[Scene]:
    """Yield three masters and two agents, all of which can be partitioned."""
    if not network.is_possible():
        pytest.skip("network namespaces need root, `ip` and `iptables`")
    with namespaces(["m1", "m2", "m3", "a1", "a2"]) as space:
        async with a_group(tmp_path, SHAPE, space) as group:
            yield Scene(group, random.Random(SEED), Timeline(), space)


def client_of(scene: Scene) -> Client:
    return Client(list(scene.group.urls.values()), TOKEN, first_patience_s=30.0, patience_s=30.0)


async def test_partitioned_agent_stops_its_task_before_another_starts_it(scene: Scene) -> None:
    both_ways, _, hears_nothing, *_ = agent_partitions.CUTS
    async with client_of(scene) as client:
        for harm in (both_ways, hears_nothing, agent_partitions.KILLED):
            trial = await agent_partitions.kill_trial(scene, client, scene.group.directory / harm.about, harm)
            assert trial.gap_s > 0
    assert scene.problems == []


@pytest.mark.nightly("tests/system/scheduler_simulator/test_seeds.py")
async def test_task_that_continues_in_a_partition_may_run_twice_but_counts_once(scene: Scene) -> None:
    async with client_of(scene) as client:
        for order in agent_partitions.CONTINUED:
            trial = await agent_partitions.continue_trial(
                scene, client, scene.group.directory / order, agent_partitions.CUTS[0], order
            )
            assert trial.gap_s < 0
    assert scene.problems == []


@pytest.mark.nightly("tests/system/e2e/test_matrix_jobs.py")
async def test_leader_killed_while_starting_tasks_runs_each_exactly_once(tmp_path: Path) -> None:
    async with a_group(tmp_path, task_starts.SHAPE) as group:
        scene = Scene(group, random.Random(SEED), Timeline())
        watch = Watch(group, scene.timeline)
        for number in range(2):
            trial = await task_starts.trial(scene, watch, number)
            assert (trial.executions, trial.lost) == (task_starts.TASKS, 0)
    assert scene.problems + watch.violations == []
