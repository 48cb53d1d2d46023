"""Tests of run statistics: success rate, typical duration, trends and flaky tests."""

import pytest

from pistage.core.statistics import ReportOfRun, Timing, change, flaky_tests, success_rate, typical_duration_s


def timings(state: str, *seconds: int) -> list[Timing]:
    return [Timing(state=state, took_ms=one * 1000) for one in seconds]


def test_cancelled_and_running_runs_are_ignored() -> None:
    undecided = [*timings("cancelled", 1), Timing.between("running", 5, None)]
    assert (success_rate(undecided), typical_duration_s(undecided), change(undecided)) == (None, None, None)
    assert success_rate(undecided + timings("succeeded", 1) + timings("lost", 1)) == 0.5


def test_typical_duration_uses_failures_only_if_nothing_succeeded() -> None:
    assert typical_duration_s(timings("failed", 1, 2, 3) + timings("succeeded", 60)) == 60
    assert typical_duration_s(timings("failed", 1, 2, 3)) == 2


def test_a_trend_needs_six_successes_and_ignores_an_outlier() -> None:
    assert change(timings("succeeded", 15, 15, 10, 10, 10)) is None
    assert change(timings("succeeded", 15, 900, 15, 10, 10, 10)) == pytest.approx(0.5)
    assert change(timings("succeeded", 1, 1, 1, 0, 0, 0)) is None


def report(run_id: str, subject: str, *failing: str, task: str = "test") -> ReportOfRun:
    counts = {"passed": 3 - len(failing), "failed": len(failing), "skipped": 0}
    summary = {"tests": counts, "failures": [{"name": name} for name in failing]}
    return ReportOfRun(run_id=run_id, subject=subject, task=task, summary=summary)


def test_flaky_test_must_pass_in_the_same_task_on_the_same_code() -> None:
    assert flaky_tests([report("1", "a", "x", "y"), report("2", "a", "y")]) == {"x": ["2"]}
    assert flaky_tests([report("1", "a", "x"), report("2", "b"), report("3", "a", task="other leg")]) == {}
