"""Backfills, which run a schedule for a range of past dates, and the rules that select the times to run."""

from __future__ import annotations

from enum import StrEnum, auto
from typing import Annotated, Final, Literal

from pistage.core.access import KnownBy
from pistage.core.field_versions import Since
from pistage.value import Frozen, replace


class BackfillState(StrEnum):
    """The state of a backfill. `stopped` means that Pistage stopped it, `cancelled` that a user did."""

    RUNNING = auto()
    FINISHED = auto()
    STOPPED = auto()
    CANCELLED = auto()


class TimeState(StrEnum):
    """The outcome of one occurrence of a schedule, taken from the most recent run for that occurrence."""

    MISSING = auto()
    RUNNING = auto()  # includes queued runs
    SUCCEEDED = auto()
    FAILED = auto()
    LOST = auto()
    CANCELLED = auto()
    REMOVED = auto()  # the run was removed before the cluster started to record results
    UNKNOWN = auto()  # the time is older than the retained results


#: The states of the times that a backfill runs, for each value of its `only`.
_CHOSEN: Final = {
    None: frozenset(TimeState),
    "missing": frozenset({TimeState.MISSING}),
    "failed": frozenset({TimeState.FAILED, TimeState.LOST, TimeState.CANCELLED}),
}


class Backfill(Frozen):
    """The progress of a backfill, which runs a schedule for a range of past dates.

    The user `owner` requested the dates from `first_day` to `last_day`. The scheduled times still to be processed are
    in (`cursor`, `until`], in milliseconds UTC. `only` restricts the backfill to times that have no run, or to times
    whose run failed.

    `total` is how many scheduled times were selected at the start. With `only`, the final number of runs may differ,
    because other runs can change a time's result in the meantime.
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
    failed: int = 0  # runs that finished without success
    running: tuple[str, ...] = ()  # ids of runs that are unfinished or have unfinished downstream runs
    last_at: str = ""  # scheduled time of the latest run
    state: BackfillState = BackfillState.RUNNING
    reason: str = ""
    stops_on_failure: Annotated[bool, Since(6)] = False
    resumed_at: Annotated[int | None, Since(6)] = None  # cursor of the backfill that this one resumes
    known_by: KnownBy = ()  # other users who could have sent the request, because they created the token that it used

    @property
    def has_room(self) -> bool:
        """Return whether the backfill may start another run."""
        return self.state is BackfillState.RUNNING and self.cursor < self.until and len(self.running) < self.parallel

    @property
    def is_over(self) -> bool:
        return self.state is not BackfillState.RUNNING and not self.running

    def will_run(self, state: TimeState, nominal: int) -> bool:
        """Return whether the backfill is still going to run the scheduled time `nominal`, in milliseconds UTC.

        `state` is the latest result for that time. A stopped backfill is meant to be resumed, so it is expected to run
        its remaining times until a person cancels it.
        """
        is_open = self.state in {BackfillState.RUNNING, BackfillState.STOPPED}
        return is_open and self.cursor < nominal <= self.until and self.chooses(state, nominal)

    def resumed(self) -> Backfill:
        """Return a new backfill that resumes this one: it covers the same dates, but skips the scheduled times that
        this one has completed.
        """
        fresh = replace(self, started=0, failed=0, running=(), last_at="", state=BackfillState.RUNNING, reason="")
        # If this backfill itself resumed an earlier one, that earlier backfill may have got further.
        furthest_cursor = max(self.cursor, self.resumed_at) if self.resumed_at else self.cursor
        return replace(fresh, resumed_at=furthest_cursor)

    def chooses(self, state: TimeState, nominal: int | None = None) -> bool:
        """Return whether a backfill (a run of a schedule for past dates) includes the time `nominal`.

        `state` is the outcome of the latest run for that scheduled time. Without `nominal`, only `only` decides.
        """
        was_processed_before = nominal is not None and self.resumed_at is not None and nominal <= self.resumed_at
        if was_processed_before:
            return self._chooses_again(state)
        return state in _CHOSEN[self.only]

    def _chooses_again(self, state: TimeState) -> bool:
        """Return whether a resumed backfill includes a time that the earlier backfill has already processed.

        It omits the times that succeeded. It includes those that are still running, in order to wait for their result.
        """
        if state is TimeState.MISSING:
            return self.only != "failed"
        return state is TimeState.RUNNING or state in _CHOSEN["failed"]
