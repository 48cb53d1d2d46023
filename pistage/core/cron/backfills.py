"""Backfills: runs of a schedule for a range of past dates, and which of its times they choose."""

from __future__ import annotations

from enum import StrEnum, auto
from typing import Annotated, Final, Literal

from pistage.core.field_versions import Since
from pistage.value import Frozen, replace


class BackfillState(StrEnum):
    """The state of a backfill. Pistage has `stopped` it, or a person has `cancelled` it."""

    RUNNING = auto()
    FINISHED = auto()
    STOPPED = auto()
    CANCELLED = auto()


class TimeState(StrEnum):
    """The result of a scheduled time: that of the newest run for it."""

    MISSING = auto()
    RUNNING = auto()  # or queued
    SUCCEEDED = auto()
    FAILED = auto()
    LOST = auto()
    CANCELLED = auto()
    REMOVED = auto()  # it ran, and the run was removed before the cluster kept results
    UNKNOWN = auto()  # it is older than the results that are kept


_CHOSEN: Final = {
    None: frozenset(TimeState),
    "missing": frozenset({TimeState.MISSING}),
    "failed": frozenset({TimeState.FAILED, TimeState.LOST, TimeState.CANCELLED}),
}


class Backfill(Frozen):
    """Runs the times after `cursor` and up to `until`, milliseconds UTC. The dates are those that `owner` asked for.

    `total` is the number of times that it chose at its start; with `only`, other runs may change that.
    """

    id: str
    schedule_id: str
    owner: str
    first_day: str
    last_day: str
    only: Literal["missing", "failed"] | None = None
    parallel: int = 1
    cursor: int
    until: int
    total: int = 0
    started: int = 0
    failed: int = 0  # of its runs, those that have ended in any other way than by success
    running: tuple[str, ...] = ()  # the ids of those that have not ended, or whose followers have not
    last_at: str = ""  # the time of the latest one
    state: BackfillState = BackfillState.RUNNING
    reason: str = ""
    stops_on_failure: Annotated[bool, Since(6)] = False
    resumed_at: Annotated[int | None, Since(6)] = None  # the cursor of the backfill that it continues

    @property
    def has_room(self) -> bool:
        """Whether it may start a run now."""
        return self.state is BackfillState.RUNNING and self.cursor < self.until and len(self.running) < self.parallel

    @property
    def is_over(self) -> bool:
        return self.state is not BackfillState.RUNNING and not self.running

    def resumed(self) -> Backfill:
        """Return a backfill of the same range that skips what this one has completed."""
        fresh = replace(self, started=0, failed=0, running=(), last_at="", state=BackfillState.RUNNING, reason="")
        return replace(fresh, resumed_at=max(self.cursor, self.resumed_at or self.cursor))

    def chooses(self, state: TimeState, nominal: int | None = None) -> bool:
        """Decide whether to run a time with this result. Before `resumed_at`, a success is not repeated.

        A time that is running there is chosen, so that the backfill waits for its result.
        """
        if nominal is None or self.resumed_at is None or nominal > self.resumed_at:
            return state in _CHOSEN[self.only]
        if state is TimeState.MISSING:
            return self.only != "failed"
        return state is TimeState.RUNNING or state in _CHOSEN["failed"]
