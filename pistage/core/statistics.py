"""Statistics of a pipeline's last runs: how often things succeed, how long they usually take, which tests are flaky."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Iterable, Mapping, Sequence
from statistics import median
from typing import Any, Final

from pistage.core.model import State
from pistage.core.reports import passed_on_repeat
from pistage.value import Frozen

_DECIDED: Final = frozenset({State.SUCCEEDED, State.FAILED, State.LOST})
_HALF_MIN: Final = 3  # fewer durations are chance, not a trend


class Timing(Frozen):
    """How a run, a task or a step stands, and how long it took; None unless it began and ended."""

    state: str
    took_ms: int | None

    @classmethod
    def between(cls, state: str, started_at: int | None, finished_at: int | None, idle_ms: int = 0) -> Timing:
        """That of something with these times, which only waited for approvals for `idle_ms` between them."""
        took_ms = None if started_at is None or finished_at is None else max(0, finished_at - started_at - idle_ms)
        return cls(state=state, took_ms=took_ms)


def success_rate(timings: Sequence[Timing]) -> float | None:
    """The share that succeeded, of those that succeeded, failed or were lost; None if none did."""
    decided = [one.state for one in timings if one.state in _DECIDED]
    return decided.count(State.SUCCEEDED) / len(decided) if decided else None


def usual_s(timings: Sequence[Timing]) -> float | None:
    """The median duration of the successes, since failures end early; of the failures if there are only these."""
    return median_s(_durations(timings, {State.SUCCEEDED}) or _durations(timings, _DECIDED))


def change(newest_first: Sequence[Timing]) -> float | None:
    """By what share the newer half of the successes takes longer than the older half; None if there are too few."""
    durations = _durations(newest_first, {State.SUCCEEDED})
    half = len(durations) // 2
    before = median(durations[-half:]) if half >= _HALF_MIN else 0
    return median(durations[:half]) / before - 1 if before else None


def median_s(durations_ms: Sequence[int]) -> float | None:
    """The median in seconds; None of nothing."""
    return median(durations_ms) / 1000 if durations_ms else None


class ReportOfRun(Frozen):
    """The summary of an attempt's reports. Runs with the same `subject` have tested the same code."""

    run_id: str
    subject: str
    task: str
    summary: Mapping[str, Any]


def flaky_tests(oldest_first: Iterable[ReportOfRun]) -> dict[str, list[str]]:
    """The tests that failed and then passed on the same code, with the runs in which they passed, the newest last."""
    earlier: dict[tuple[str, str], list[Mapping[str, Any]]] = defaultdict(list)
    found: dict[str, dict[str, None]] = defaultdict(dict)
    for report in oldest_first:
        before = earlier[report.subject, report.task]
        for name in (*report.summary.get("flaky", ()), *passed_on_repeat(before, report.summary)):
            found[name][report.run_id] = None
        before.append(report.summary)
    return {name: list(runs) for name, runs in found.items()}


def _durations(timings: Sequence[Timing], states: Container[str]) -> list[int]:
    return [one.took_ms for one in timings if one.state in states and one.took_ms is not None]
