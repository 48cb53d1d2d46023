"""Runs the scheduler simulator with pipelines that have `wait`. Its mutants are in `test_mutants.py`."""

import pytest

from tests.support.scheduler_simulator import runs

REACHED = {
    *("inputs succeeded", "inputs timed out", "inputs cancelled", "delay succeeded", "backfill awaited"),
    *("probe succeeded", "probe timed out", "probe cancelled", "probe forgotten", "probe lost with its agent"),
    *("wait kept by a retry", "wait across a leader change", "run timed out"),
}


def test_waits_keep_their_promises_under_faults() -> None:
    report = runs.run(range(2), has_waits=True)
    assert not report.failures, report
    assert report.reached["advance_waits"] > 0


@pytest.mark.nightly(__file__)
def test_many_seeds_reach_every_end_of_a_wait() -> None:
    report = runs.run(range(2, 30), has_waits=True)
    assert not report.failures, report
    assert not REACHED - set(report.reached)
