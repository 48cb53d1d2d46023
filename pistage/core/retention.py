"""Retention policies: decides by age, size and count which runs lose their logs and which runs are removed."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Final

from pistage.core import limits
from pistage.core.field_versions import Since
from pistage.value import Frozen

#: The pipeline name that selects a project's default policy, for pipelines without a policy of their own.
ALL_PIPELINES: Final = "*"
AGE_DEFAULT_MS: Final = 90 * 24 * 3_600_000  # as long as GitHub Actions keeps its logs
AGE_MAX_MS: Final = 100 * 366 * 24 * 3_600_000
RUNS_MAX: Final = 1_000_000
#: How many runs may lose their logs in one Raft command. For each run, a row that contains its pipeline file is
#: rewritten.
DROPS_MAX: Final = 100
#: How many runs one Raft command may remove. A run may have thousands of rows.
REMOVALS_MAX: Final = 20
# How long removals are recorded, for masters that return after a long outage.
REMOVALS_KNOWN_MS: Final = 90 * 24 * 3_600_000

_UNITS_OF_TIME: Final = ((86_400_000, "day"), (3_600_000, "hour"), (60_000, "minute"), (1_000, "second"))
_UNITS_OF_SIZE: Final = ((limits.GIB, "GiB"), (limits.MIB, "MiB"), (limits.KIB, "KiB"))


class Retention(Frozen):
    """A retention policy for the logs and history of a pipeline's finished runs. None means no limit.

    All limits apply together, and the oldest runs are dropped first. Pinned runs are exempt and do not count towards
    the limits. The newest run is never dropped because of its size, since its logs would be gone before anyone could
    read them.
    """

    age_ms: int | None = AGE_DEFAULT_MS  # measured from when the run finished
    bytes_max: int | None = None
    runs_max: int | None = None
    # How long the runs themselves are retained; forever by default.
    history_age_ms: Annotated[int | None, Since(2)] = None
    history_runs_max: Annotated[int | None, Since(2)] = None

    @property
    def history(self) -> Retention | None:
        """Return the policy for deleting whole runs, as opposed to only their logs, or None if runs are retained
        forever.
        """
        if self.history_age_ms is None and self.history_runs_max is None:
            return None
        return Retention(age_ms=self.history_age_ms, runs_max=self.history_runs_max)


class EndedRun(Frozen):
    """A finished run that still has its logs, as input for deciding which logs to delete.

    Times are in milliseconds UTC.

    A retry can keep tasks of this run instead of running them again, and then shows this run's logs for them. `is_read`
    is true if there is such a retry, and it is pinned or unfinished. The logs are then not deleted when they are due,
    but they stop counting towards the retention limits.
    """

    run_id: str
    finished_at: int
    output_bytes: int
    is_pinned: bool = False
    is_read: bool = False


class RetainedTotals(Frozen):
    """The number of a pipeline's finished runs that still have logs, and the total size of these logs, excluding pinned
    runs.
    """

    runs: int
    output_bytes: int


class Drop(Frozen):
    """A run whose logs the retention policy drops, with the reason to show to users."""

    run_id: str
    reason: str


class RetentionDecision(Frozen):
    """The result of applying a retention policy to a batch of runs: the logs to drop and the totals that remain."""

    drops: tuple[Drop, ...]
    kept: RetainedTotals
    is_all: bool  # all newer runs are retained, so no further batch is needed


def decide(retention: Retention, runs: Iterable[EndedRun], kept: RetainedTotals, now: int) -> RetentionDecision:
    """Decide which of a pipeline's finished runs lose their logs under a retention policy.

    The runs are processed in batches. `runs` is the current batch, oldest first. `kept` holds the number of runs and
    log bytes that the whole pipeline still retains.

    If the result's `is_all` is false, more logs may have to be deleted. In that case, call again with the next batch
    and the result's `kept`.
    """
    drops: list[Drop] = []
    for run in runs:
        if run.is_pinned:
            continue
        reason = _reason(retention, run, kept, now)
        if reason is None:  # newer runs are retained too: they are younger, and the totals do not grow
            return RetentionDecision(drops=tuple(drops), kept=kept, is_all=True)
        kept = RetainedTotals(runs=kept.runs - 1, output_bytes=kept.output_bytes - run.output_bytes)
        if not run.is_read:
            drops.append(Drop(run_id=run.run_id, reason=reason))
    return RetentionDecision(drops=tuple(drops), kept=kept, is_all=False)


def _reason(retention: Retention, run: EndedRun, kept: RetainedTotals, now: int) -> str | None:
    if retention.age_ms is not None and run.finished_at + retention.age_ms <= now:
        return f"it ended more than {_duration(retention.age_ms)} ago"
    if retention.runs_max is not None and kept.runs > retention.runs_max:
        return f"only the newest {_count(retention.runs_max, 'run')} of its pipeline {_are(retention.runs_max)} kept"
    if retention.bytes_max is not None and kept.output_bytes > retention.bytes_max and kept.runs > 1:
        return f"the logs of its pipeline exceeded {_size(retention.bytes_max)}"
    return None


def _duration(ms: int) -> str:
    """Format a duration in the largest unit that gives a whole number."""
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
    return f"1 {noun}" if number == 1 else f"{number:,} {noun}s"


def _are(number: int) -> str:
    return "is" if number == 1 else "are"
