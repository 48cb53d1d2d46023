"""End-to-end tests of partitioned agents and of a leader killed while it starts tasks: no task runs or counts twice.

`scripts/chaos agents-cut` and `scripts/chaos starts` run the same scenarios for longer and print their measurements.
"""

from __future__ import annotations

import os
import random
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest

from pistage.client import Client
from tests.support.chaos import cutting, network, starts
from tests.support.chaos.faults import Scene
from tests.support.chaos.group import TOKEN, a_group
from tests.support.chaos.network import namespaces
from tests.support.chaos.watch import Timeline, Watch

SEED = 1
#: Live agents can renew this lease even on a slow machine.
SHAPE = replace(cutting.SHAPE, master_flags=("--lease", "6s", "--heartbeat", "500ms"))


@pytest.fixture
async def scene(tmp_path: Path) -> AsyncIterator[Scene]:
    """Yield three masters and two agents, all of which can be partitioned."""
    if not network.is_possible() and os.environ.get("CI") != "true":
        pytest.skip("network namespaces need root, `ip` and `iptables`")
    with namespaces(["m1", "m2", "m3", "a1", "a2"]) as space:
        async with a_group(tmp_path, SHAPE, space) as group:
            yield Scene(group, random.Random(SEED), Timeline(), space)


def client_of(scene: Scene) -> Client:
    return Client(list(scene.group.urls.values()), TOKEN, first_patience_s=30.0, patience_s=30.0)


@pytest.mark.root
async def test_partitioned_agent_stops_its_task_before_another_starts_it(scene: Scene) -> None:
    both_ways, _, hears_nothing, *_ = cutting.CUTS
    async with client_of(scene) as client:
        for harm in (both_ways, hears_nothing, cutting.KILLED):
            trial = await cutting.kill_trial(scene, client, scene.group.directory / harm.about, harm)
            assert trial.gap_s > 0
    assert scene.problems == []


@pytest.mark.root
@pytest.mark.nightly("tests/system/scheduler_simulator/test_seeds.py")
async def test_task_that_continues_in_a_partition_may_run_twice_but_counts_once(scene: Scene) -> None:
    async with client_of(scene) as client:
        for order in cutting.CONTINUED:
            trial = await cutting.continue_trial(scene, client, scene.group.directory / order, cutting.CUTS[0], order)
            assert trial.gap_s < 0
    assert scene.problems == []


@pytest.mark.nightly("tests/system/e2e/test_legs.py")
async def test_leader_killed_while_starting_tasks_runs_each_exactly_once(tmp_path: Path) -> None:
    async with a_group(tmp_path, starts.SHAPE) as group:
        scene = Scene(group, random.Random(SEED), Timeline())
        watch = Watch(group, scene.timeline)
        for number in range(2):
            trial = await starts.trial(scene, watch, number)
            assert (trial.executions, trial.lost) == (starts.TASKS, 0)
    assert scene.problems + watch.violations == []
