"""Statistics over a pipeline's recent runs: success rates, typical durations, trends and flaky tests."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Iterable, Mapping, Sequence
from statistics import median
from typing import Any, Final

from pistage.core.model import State
from pistage.core.reports import passed_on_repeat
from pistage.value import Frozen

_DECIDED: Final = frozenset({State.SUCCEEDED, State.FAILED, State.LOST})
_HALF_MIN: Final = 3  # with fewer durations per half, a difference is noise and not a trend


class Timing(Frozen):
    """The state and duration of a run, task or step. The duration is None unless it has both started and finished."""

    state: str
    took_ms: int | None

    @classmethod
    def between(cls, state: str, started_at: int | None, finished_at: int | None, idle_ms: int = 0) -> Timing:
        """Build a `Timing` from start and finish times.

        `idle_ms`, the time spent only waiting for approvals, is subtracted.
        """
        took_ms = None if started_at is None or finished_at is None else max(0, finished_at - started_at - idle_ms)
        return cls(state=state, took_ms=took_ms)


def success_rate(timings: Sequence[Timing]) -> float | None:
    """Return the fraction of successes among the entries that succeeded, failed or were lost, or None if there are
    none.
    """
    decided = [one.state for one in timings if one.state in _DECIDED]
    return decided.count(State.SUCCEEDED) / len(decided) if decided else None


def typical_duration_s(timings: Sequence[Timing]) -> float | None:
    """Return the median duration of the successes in seconds, or of the failures if nothing succeeded.

    Successes are preferred because failures finish early.
    """
    return median_s(_durations(timings, {State.SUCCEEDED}) or _durations(timings, _DECIDED))


def change(newest_first: Sequence[Timing]) -> float | None:
    """Return the trend in the duration of successful runs, tasks or steps: 0.2 means 20 % slower.

    The median duration of the newer half is compared with that of the older half. Return None if there are too few
    successes.
    """
    durations = _durations(newest_first, {State.SUCCEEDED})
    half = len(durations) // 2
    if half < _HALF_MIN:
        return None
    older = median(durations[-half:])
    newer = median(durations[:half])
    return newer / older - 1 if older else None


def median_s(durations_ms: Sequence[int]) -> float | None:
    """Return the median of the durations in seconds, or None if there are none."""
    return median(durations_ms) / 1000 if durations_ms else None


class ReportOfRun(Frozen):
    """The summary of an attempt's test reports, with its run and task.

    Runs with the same `subject` tested the same code.
    """

    run_id: str
    subject: str
    task: str
    summary: Mapping[str, Any]


def flaky_tests(oldest_first: Iterable[ReportOfRun]) -> dict[str, list[str]]:
    """Find the tests that failed and then passed on the same code.

    Map each to the runs in which it passed, oldest first.
    """
    earlier: dict[tuple[str, str], list[Mapping[str, Any]]] = defaultdict(list)  # (subject, task) -> summaries so far
    found: dict[str, dict[str, None]] = defaultdict(dict)  # test name -> run ids, as an ordered set
    for report in oldest_first:
        before = earlier[report.subject, report.task]
        flaky_within_attempt = report.summary.get("flaky", ())
        flaky_across_attempts = passed_on_repeat(before, report.summary)
        for name in (*flaky_within_attempt, *flaky_across_attempts):
            found[name][report.run_id] = None
        before.append(report.summary)
    return {name: list(runs) for name, runs in found.items()}


def _durations(timings: Sequence[Timing], states: Container[str]) -> list[int]:
    return [one.took_ms for one in timings if one.state in states and one.took_ms is not None]
