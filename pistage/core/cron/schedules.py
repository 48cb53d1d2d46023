"""Cron schedules of pipelines: overlap and catch-up policies, jitter, and which times are due or were missed."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from enum import StrEnum
from typing import Annotated, Any, Final
from zoneinfo import ZoneInfo

from pistage.core.cron.expressions import Cron
from pistage.core.cron.fire_times import last_between, next_after, times_between
from pistage.core.cron.parsing import parse_cron
from pistage.core.cron.zones import zone_named
from pistage.core.field_versions import Since
from pistage.value import Frozen, field

#: A scheduled time that is overdue by at most this much still fires without catch-up, since the masters may have been
#: electing a leader.
LATE_MS: Final = 60_000
#: Missed times are counted up to this limit. Beyond it, the exact number does not matter.
COUNTED_MAX: Final = 100
CAUGHT_UP_MAX: Final = 1_000
CAUGHT_UP_DEFAULT: Final = 100
WINDOW_DEFAULT_MS: Final = 24 * 3_600_000
WINDOW_MAX_MS: Final = 7 * 24 * 3_600_000
JITTER_MAX_MS: Final = 24 * 3_600_000


class Overlap(StrEnum):
    """The policy for a schedule that fires while one of its earlier runs is unfinished."""

    SKIP = "skip"  # start no run, and record the skip in the schedule's history
    QUEUE = "queue"  # the new run waits for the earlier runs to finish
    CANCEL_OLD = "cancel-old"  # cancel the earlier runs, and start the new run once they have finished


class CatchUp(StrEnum):
    """The catch-up policy: which missed times of a schedule still run after a period in which no master could start
    runs.
    """

    NONE = "none"  # only the last time, and only if it is at most LATE_MS old
    LAST = "last"
    ALL = "all"


class Schedule(Frozen):
    """A cron schedule: when a pipeline runs, and how overlapping runs and missed times are handled.

    - Catch-up runs at most the latest `limit` missed times, and none older than `window_ms`.
    - Every run is delayed by up to `jitter_ms`. The delay is constant for each schedule.
    - With `is_once`, the schedule is paused after its first run.
    - `parameters` are passed to each run. `written` records how the user wrote their values (see
      `core.values.parameters.to_stored`).
    """

    cron: str
    timezone: str = "UTC"
    overlap: Overlap = Overlap.SKIP
    catch_up: CatchUp = CatchUp.NONE
    limit: int = CAUGHT_UP_DEFAULT
    window_ms: int = WINDOW_DEFAULT_MS
    jitter_ms: int = 0
    is_once: bool = False
    is_enabled: bool = True
    parameters: Mapping[str, Any] = field(default_factory=dict)
    written: Annotated[str, Since(2)] = ""

    @property
    def catch_up_bounds(self) -> tuple[int, int]:
        """Return how many missed times may still run (`limit`), and how old they may be (`window_ms`).

        This also corrects schedules stored by release 0.3.0, which gave `catch_up: all` the default bounds of the other
        modes. Such schedules get the default bounds of `all` instead.
        """
        bounds = (self.limit, self.window_ms)
        return default_bounds(self.catch_up) if bounds == default_bounds(CatchUp.NONE) else bounds


def default_bounds(mode: CatchUp) -> tuple[int, int]:
    """Return the default limits for catching up on a schedule's missed runs: how many may run, and their maximum age in
    milliseconds.

    The mode `all` gets the highest allowed values.
    """
    return (CAUGHT_UP_MAX, WINDOW_MAX_MS) if mode is CatchUp.ALL else (CAUGHT_UP_DEFAULT, WINDOW_DEFAULT_MS)


class MissedOccurrences(Frozen, kw_only=False):
    """A series of consecutive scheduled times that were missed. `count` is None if it exceeds COUNTED_MAX."""

    first: int
    last: int
    count: int | None


class DueOccurrences(Frozen, kw_only=False):
    """The scheduled times that have come due: the missed times, followed by those to run, in milliseconds UTC."""

    missed: MissedOccurrences | None = None
    fires: tuple[int, ...] = ()


class Timer(Frozen, kw_only=False):
    """A schedule with its parsed expression, time zone and jitter delay, which computes when runs are due."""

    schedule: Schedule
    cron: Cron
    zone: ZoneInfo
    delay_ms: int

    @classmethod
    def of(cls, schedule: Schedule, share: float) -> Timer:
        """Create the timer for a schedule.

        Each of its runs is delayed by the same fraction, `share` (0 to 1), of the schedule's maximum jitter.

        Raise CronError if the cron expression or the time zone is invalid.
        """
        delay_ms = int(schedule.jitter_ms * share)
        return cls(schedule, parse_cron(schedule.cron), zone_named(schedule.timezone), delay_ms)

    def next_due(self, decided_until: int) -> int | None:
        """Return when the schedule's next run should start, including its jitter delay, or None if it never fires
        again.

        Scheduled times up to `decided_until` have already been handled.
        """
        nominal = next_after(self.cron, self.zone, decided_until)
        return None if nominal is None else nominal + self.delay_ms

    def due(self, decided_until: int, now: int) -> DueOccurrences:
        """Decide which times of a schedule should start a run at `now`, and which count as missed.

        The schedule's catch-up policy decides how many overdue times still run. Times up to `decided_until` were
        handled earlier and are left out.
        """
        until = now - self.delay_ms  # a scheduled time is due only once its jitter delay has passed too
        first = next_after(self.cron, self.zone, decided_until)
        if first is None or first > until:
            return DueOccurrences()
        second = next_after(self.cron, self.zone, first)
        is_alone = second is None or second > until  # only one time is due, which is the usual case
        last = first if is_alone else last_between(self.cron, self.zone, first, until)
        assert last is not None, "the first is not the last"
        fires = self._times_to_run(decided_until, until, last)
        if fires and fires[0] == first:  # no time was missed
            return DueOccurrences(fires=fires)
        missed_until = fires[0] - 1 if fires else last  # all due times before the first that runs were missed
        return DueOccurrences(self._missed(decided_until, missed_until), fires)

    def _times_to_run(self, after: int, until: int, last: int) -> tuple[int, ...]:
        """Apply the catch-up policy to the due times in (`after`, `until`], of which `last` is the latest."""
        limit, window_ms = self.schedule.catch_up_bounds
        window_start = until - max(window_ms, LATE_MS)
        match self.schedule.catch_up:
            case CatchUp.NONE:
                return (last,) if last >= until - LATE_MS else ()
            case CatchUp.LAST:
                return (last,) if last >= window_start else ()
            case CatchUp.ALL:
                since = max(after, window_start - 1)  # `since` is exclusive, but `window_start` itself still runs
                return self._latest(since, last, limit)

    def _latest(self, after: int, last: int, limit: int) -> tuple[int, ...]:
        """Return the most recent times in (`after`, `last`] at which the schedule fires, oldest first and at most
        `limit` of them.
        """
        # Look back one minute, and double that until there are enough times, so as not to list the whole interval.
        span = 60_000
        times_max = WINDOW_MAX_MS // 1000 + 1  # one for each second of the longest window
        while True:
            since = max(after, last - span)
            times = times_between(self.cron, self.zone, since, last, times_max)
            if len(times) >= limit or since == after:
                return tuple(deque(times, maxlen=limit))
            span *= 2

    def _missed(self, after: int, until: int) -> MissedOccurrences:
        """Summarize the times in (`after`, `until`] as missed. There must be at least one."""
        last = last_between(self.cron, self.zone, after, until)
        assert last is not None, "the first one does not fire"
        times = times_between(self.cron, self.zone, after, last, COUNTED_MAX + 1)
        return MissedOccurrences(times[0], last, len(times) if len(times) <= COUNTED_MAX else None)
