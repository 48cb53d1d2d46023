"""Simulation tests of access control: random sequences of events are checked against the threat model.

The simulator uses a few random seeds by default and many nightly.
"""

import pytest

from tests.support import nightly
from tests.support.access_simulator import runs
from tests.support.access_simulator.engine_world import EngineWorld
from tests.support.access_simulator.environment_world import EnvironmentWorld
from tests.support.access_simulator.token_world import TokenWorld
from tests.support.access_simulator.world import HIDING_FROM

SEEDS = nightly.seeds(2, 16)
#: The minimum count of each situation in 200 seeds, about half of the actual count. Seeds in which nothing happens
#: prove nothing.
REACHED_BY_200 = {
    "an agent for a task": 3_300,
    "any secret": 1_700,
    "a secret with --action": 250,
    "a secret with --approved-by": 300,
    "a secret with --branch": 300,
    "a login for pushes": 100,
    "a login for pushes refused": 80,
    "the identity of a ref": 130,
    "the identity of an action": 25,
    "an approval by a starter refused": 350,
    "approved by 1": 550,
    "approved by 2": 8,
    "refused by guarded-code": 40,
    "refused by same-branch": 10,
    "refused by second-person": 45,
}
#: The minimum average count of each situation per seed of `EnvironmentWorld`, about half of the actual count.
REACHED_IN_ENVIRONMENTS = {
    "a deployment": 4,
    "a manual run of an old commit": 1,
    "a rollback": 0.7,
    "a run of a webhook": 1,
    "a run with a service token": 1,
    "a secret with --environment": 2,
    "an environment removed": 1,
    "an environment with --approved-by": 2,
    "the identity of an environment": 1.5,
}
#: Situations that a single seed may not reach.
REACHED_IN_ENVIRONMENTS_BY_NIGHT = {
    "a deployment of a batch": 0.4,
    "a deployment of a tag": 0.1,
    "a deployment to a shared environment": 0.2,
    "a deployment without a step": 0.1,
    "a rollback approved by its pusher": 0.1,
    "a rollback during a freeze": 0.1,
    "deployment refused by fits-rule": 2,
    "deployment refused by has-grants": 2,
    "refused by of-environment": 0.7,
    "refused by same-branch": 0.4,
}


@pytest.mark.timeout(nightly.seeds(900, 14_400))
def test_every_grant_follows_the_threat_model() -> None:
    report = runs.run(range(1, 1 + SEEDS))  # seed 2 has an upgrade
    assert report.failures == []
    assert nightly.idle(report.reached, REACHED_BY_200, SEEDS / 200) == {}


@pytest.mark.timeout(900)
def test_only_runs_allowed_by_an_environment_deploy() -> None:
    report = runs.run([9])  # this seed has environments from its first event
    assert report.failures == []
    refusals = {f"deployment refused {why}": 1 for why in ("by fits-rule", "by fits-default", "after its approval")}
    assert nightly.idle(report.reached, refusals | {"a deployment": 15, "a rollback": 1}, 1) == {}


@pytest.mark.timeout(nightly.seeds(900, 14_400))
def test_environment_rules_hold_for_every_file_and_repository() -> None:
    seeds = range(3, 3 + nightly.seeds(2, 100))
    report = runs.run(seeds, kind=EnvironmentWorld)
    assert report.failures == []
    wanted = REACHED_IN_ENVIRONMENTS | (REACHED_IN_ENVIRONMENTS_BY_NIGHT if nightly.IS_NIGHTLY else {})
    assert nightly.idle(report.reached, wanted, len(seeds)) == {}


@pytest.mark.timeout(nightly.seeds(900, 14_400))
def test_engines_and_layer_caches_follow_the_threat_model() -> None:
    seeds = range(2, 2 + nightly.seeds(1, 16))
    report = runs.run(seeds, kind=EngineWorld)
    assert report.failures == []
    wanted = {"a private engine": 5, "the layers of an earlier build": 1, "refused by allows-engine": 0.5}
    assert nightly.idle(report.reached, wanted, len(seeds)) == {}


@pytest.mark.nightly("tests/integration/master/secrets/test_provider_tokens.py")
@pytest.mark.timeout(3_600)
def test_provider_tokens_follow_the_threat_model() -> None:
    report = runs.run(range(5), kind=TokenWorld)
    assert report.failures == []
    assert nightly.idle(report.reached, {"a provider token": 50, "refused by may-write": 10}, 1) == {}


def test_same_seed_produces_the_same_history() -> None:
    events = nightly.seeds(30, runs.EVENTS)
    assert runs.run([5], events=events) == runs.run([5], events=events)


@pytest.mark.by_day.with_args(EnvironmentWorld)  # a plain call would mark the class
@pytest.mark.timeout(nightly.seeds(900, 14_400))
@pytest.mark.parametrize("kind", [runs.World, EnvironmentWorld])
def test_hidden_answers_of_the_provider_grant_nothing(kind: type[runs.World]) -> None:
    report = runs.run(range(HIDING_FROM + 1, HIDING_FROM + 1 + nightly.seeds(1, 16)), kind=kind)
    assert report.failures == []
    assert report.reached["any secret"]
