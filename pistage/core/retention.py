"""Decides, by age, size and count, whose output is dropped and which runs are removed."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Final

from pistage.core import limits
from pistage.core.field_versions import Since
from pistage.value import Frozen

#: The name for the retention of all pipelines of a project that have none of their own.
ALL_PIPELINES: Final = "*"
AGE_DEFAULT_MS: Final = 90 * 24 * 3_600_000  # as long as GitHub Actions keeps its logs
AGE_MAX_MS: Final = 100 * 366 * 24 * 3_600_000
RUNS_MAX: Final = 1_000_000
#: Limit for one command: each drop rewrites a row that contains the document of its run.
DROPS_MAX: Final = 100
#: Limit for one command: a run may have thousands of rows.
REMOVALS_MAX: Final = 20
REMOVALS_KNOWN_MS: Final = 90 * 24 * 3_600_000  # how long removals are remembered, for masters that come back late

_UNITS_OF_TIME: Final = ((86_400_000, "day"), (3_600_000, "hour"), (60_000, "minute"), (1_000, "second"))
_UNITS_OF_SIZE: Final = ((limits.GIB, "GiB"), (limits.MIB, "MiB"), (limits.KIB, "KiB"))


class Retention(Frozen):
    """How much output of a pipeline's ended runs is kept. None means no limit.

    All limits apply at the same time, and the oldest runs go first. Pinned runs stay and do not count. The newest run
    is never dropped for its size, since its output would be gone before anybody has seen it.
    """

    age_ms: int | None = AGE_DEFAULT_MS  # since the run ended
    bytes_max: int | None = None
    runs_max: int | None = None
    history_age_ms: Annotated[int | None, Since(2)] = None  # how long the runs themselves are kept; for ever by default
    history_runs_max: Annotated[int | None, Since(2)] = None

    @property
    def history(self) -> Retention | None:
        """The limits for the runs themselves, in the same form as for output; None if all are kept for ever."""
        if self.history_age_ms is None and self.history_runs_max is None:
            return None
        return Retention(age_ms=self.history_age_ms, runs_max=self.history_runs_max)


class EndedRun(Frozen):
    """An ended run whose output still exists. Times are milliseconds UTC.

    `is_read`: another run kept tasks of this one and shows their output; that run is pinned or has not ended. The
    output is not dropped then, but the limits count it as if it were.
    """

    run_id: str
    finished_at: int
    output_bytes: int
    is_pinned: bool = False
    is_read: bool = False


class Kept(Frozen):
    """The number of a pipeline's ended runs that have output, and its size. Pinned runs are not counted."""

    runs: int
    output_bytes: int


class Drop(Frozen):
    """A run whose output is to be dropped, and the reason, for people."""

    run_id: str
    reason: str


class RetentionDecision(Frozen):
    """The drops among the given runs, what is kept after them, and whether the decision is final."""

    drops: tuple[Drop, ...]
    kept: Kept
    is_all: bool  # newer runs stay, so there is no need to pass them


def decide(retention: Retention, runs: Iterable[EndedRun], kept: Kept, now: int) -> RetentionDecision:
    """Decide which of `runs`, oldest first, to drop; `kept` counts all runs of the pipeline.

    Unless the result `is_all`, pass the next newer runs to another call, with the `kept` of the result.
    """
    drops: list[Drop] = []
    for run in runs:
        if run.is_pinned:
            continue
        reason = _reason(retention, run, kept, now)
        if reason is None:  # newer runs stay, too: they are younger, and no more runs are kept
            return RetentionDecision(drops=tuple(drops), kept=kept, is_all=True)
        kept = Kept(runs=kept.runs - 1, output_bytes=kept.output_bytes - run.output_bytes)
        if not run.is_read:
            drops.append(Drop(run_id=run.run_id, reason=reason))
    return RetentionDecision(drops=tuple(drops), kept=kept, is_all=False)


def _reason(retention: Retention, run: EndedRun, kept: Kept, now: int) -> str | None:
    if retention.age_ms is not None and run.finished_at + retention.age_ms <= now:
        return f"it ended more than {_duration(retention.age_ms)} ago"
    if retention.runs_max is not None and kept.runs > retention.runs_max:
        return f"of its pipeline the newest {_count(retention.runs_max, 'run')} {_are(retention.runs_max)} kept"
    if retention.bytes_max is not None and kept.output_bytes > retention.bytes_max and kept.runs > 1:
        return f"with it the output of its pipeline is more than {_size(retention.bytes_max)}"
    return None


def _duration(ms: int) -> str:
    """A duration in the largest unit in which it is a whole number."""
    for size, unit in _UNITS_OF_TIME:
        if ms >= size and ms % size == 0:
            return _count(ms // size, unit)
    return f"{ms / 1000:g} seconds"


def _size(count: int) -> str:
    for size, unit in _UNITS_OF_SIZE:
        if count >= size:
            return f"{count / size:.4g} {unit}"
    return _count(count, "byte")


def _count(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'s' * (number != 1)}"


def _are(number: int) -> str:
    return "is" if number == 1 else "are"
