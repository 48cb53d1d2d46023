"""Backfills: runs of a schedule for a range of past dates, and which of its times they choose."""

from __future__ import annotations

from enum import StrEnum, auto
from typing import Final, Literal

from pistage.value import Frozen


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
    running: tuple[str, ...] = ()  # the ids of those that have not ended
    last_at: str = ""  # the time of the latest one
    state: BackfillState = BackfillState.RUNNING
    reason: str = ""

    @property
    def has_room(self) -> bool:
        """Whether it may start a run now."""
        return self.state is BackfillState.RUNNING and self.cursor < self.until and len(self.running) < self.parallel

    @property
    def is_over(self) -> bool:
        return self.state is not BackfillState.RUNNING and not self.running

    def chooses(self, state: TimeState) -> bool:
        """Whether it runs a time with this result."""
        return state in _CHOSEN[self.only]
