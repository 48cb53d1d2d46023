"""Runs the scheduler simulator with tasks that have effects. Its mutants are in `test_mutants.py`."""

import pytest

from tests.support.scheduler_simulator import runs

REACHED = {
    *("effect begun", "effect begun again", "harmless begun again", "lose_agent", "restore", "leader: crash"),
    *("decide_approval", "retry_run", "retry refused for a retry", "retry refused for its date"),
}


@pytest.mark.parametrize("seed", range(2))
def test_nothing_happens_twice_under_faults(seed: int) -> None:
    report = runs.run([seed], has_effects=True)
    assert not report.failures, report
    assert report.reached["effect begun"] > 0


@pytest.mark.nightly(__file__)
def test_many_seeds_reach_every_refusal_and_every_repeat() -> None:
    report = runs.run(range(2, 30), has_effects=True)
    assert not report.failures, report
    assert not REACHED - set(report.reached)
