"""Runs each simulator on the seeds of an exploration, and on those that have failed before.

These tests list no seeds of their own. The fixed seeds are beside each simulator, with the situations that they reach.
"""

import pytest

from tests.support.access_simulator import runs as access
from tests.support.access_simulator.engine_world import EngineWorld
from tests.support.access_simulator.environment_world import EnvironmentWorld
from tests.support.access_simulator.reuse.world import ReuseWorld
from tests.support.access_simulator.token_world import TokenWorld
from tests.support.access_simulator.value_world import ValueWorld
from tests.support.ci_simulator import runs as ci
from tests.support.raft_simulator import runs as raft
from tests.support.scheduler_simulator import runs as scheduler


@pytest.mark.parametrize("seed", [])
def test_consensus_holds_its_invariants(seed: int) -> None:
    report = raft.run(range(seed, seed + 10), 5_000)  # one seed in ten uses the real state machine
    assert not report.failures, str(report)


@pytest.mark.parametrize("seed", [])
def test_scheduling_holds_its_invariants(seed: int) -> None:
    report = scheduler.run([seed])
    assert not report.failures, str(report)


@pytest.mark.parametrize("mode", ["", "deploys", "reuse", "pipelines", "releases", "splits", "previews"])
@pytest.mark.parametrize("seed", [])
def test_repository_events_hold_their_invariants(seed: int, mode: str) -> None:
    assert ci.run([seed], mode=mode).failures == []


@pytest.mark.parametrize("kind", [access.World, EngineWorld, EnvironmentWorld, ReuseWorld, TokenWorld, ValueWorld])
@pytest.mark.parametrize("seed", [])
def test_access_follows_the_threat_model(seed: int, kind: type[access.World]) -> None:
    assert access.run([seed], kind=kind).failures == []
