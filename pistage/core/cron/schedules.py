"""Schedules of definitions, and which of their times fire, were missed, or are still to come."""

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

#: A time this recent fires even without catching up: the masters may have been electing a leader.
LATE_MS: Final = 60_000
#: Missed times are counted up to here; beyond that the exact number does not matter.
COUNTED_MAX: Final = 100
CAUGHT_UP_MAX: Final = 1_000
CAUGHT_UP_DEFAULT: Final = 100
WINDOW_DEFAULT_MS: Final = 24 * 3_600_000
WINDOW_MAX_MS: Final = 7 * 24 * 3_600_000
JITTER_MAX_MS: Final = 24 * 3_600_000


class Overlap(StrEnum):
    """What happens when a schedule fires while a run of it has not ended."""

    SKIP = "skip"  # no run; the schedule's history says so
    QUEUE = "queue"  # the new run waits until the others have ended
    CANCEL_OLD = "cancel-old"  # the others are cancelled, and the new run starts once they have ended


class CatchUp(StrEnum):
    """Which times fire afterwards that passed while no master could start them."""

    NONE = "none"  # none, except the last one if it is at most LATE_MS ago
    LAST = "last"
    ALL = "all"


class Schedule(Frozen):
    """When a definition runs, and how overlapping and missed times are handled.

    Catching up fires at most the latest `limit` times, and none older than `window_ms`. Every time fires late by up to
    `jitter_ms`, always by the same amount for one schedule. With `is_once` the schedule is paused after its first run.
    `parameters` are given to each run; `written` has them as they were written: see `core.values.parameters.to_stored`.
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
        """The `limit` and `window_ms` that apply. For `all`, release 0.3.0 stored the defaults of the other modes."""
        bounds = (self.limit, self.window_ms)
        return default_bounds(self.catch_up) if bounds == default_bounds(CatchUp.NONE) else bounds


def default_bounds(mode: CatchUp) -> tuple[int, int]:
    """The default `limit` and `window_ms` of a mode: `all` reaches as far as is allowed."""
    return (CAUGHT_UP_MAX, WINDOW_MAX_MS) if mode is CatchUp.ALL else (CAUGHT_UP_DEFAULT, WINDOW_DEFAULT_MS)


class Missed(Frozen, kw_only=False):
    """Consecutive times of a schedule that do not fire. `count` is None for more than COUNTED_MAX."""

    first: int
    last: int
    count: int | None


class Due(Frozen, kw_only=False):
    """The times to decide now: missed ones, then those that fire, in order. Milliseconds UTC."""

    missed: Missed | None = None
    fires: tuple[int, ...] = ()


class Timer(Frozen, kw_only=False):
    """Computes the times of a schedule, with its expression parsed and its delay by jitter."""

    schedule: Schedule
    cron: Cron
    zone: ZoneInfo
    delay_ms: int

    @classmethod
    def of(cls, schedule: Schedule, share: float) -> Timer:
        """Its times are delayed by `share`, from 0 to 1, of the jitter. CronError if cron or time zone are invalid."""
        delay_ms = int(schedule.jitter_ms * share)
        return cls(schedule, parse_cron(schedule.cron), zone_named(schedule.timezone), delay_ms)

    def next_due(self, decided_until: int) -> int | None:
        """When the first time after `decided_until` fires, with its delay; None if there is none."""
        nominal = next_after(self.cron, self.zone, decided_until)
        return None if nominal is None else nominal + self.delay_ms

    def due(self, decided_until: int, now: int) -> Due:
        """Decide the times after `decided_until` that are due by `now`."""
        until = now - self.delay_ms
        first = next_after(self.cron, self.zone, decided_until)
        if first is None or first > until:
            return Due()
        second = next_after(self.cron, self.zone, first)
        is_alone = second is None or second > until  # nearly always
        last = first if is_alone else last_between(self.cron, self.zone, first, until)
        assert last is not None, "the first is not the last"
        limit, window_ms = self.schedule.catch_up_bounds
        window_ms = max(window_ms, LATE_MS)
        fires: tuple[int, ...]
        match self.schedule.catch_up:
            case CatchUp.NONE:
                fires = (last,) if last >= until - LATE_MS else ()
            case CatchUp.LAST:
                fires = (last,) if last >= until - window_ms else ()
            case CatchUp.ALL:
                since = max(decided_until, until - window_ms - 1)
                fires = self._latest(since, last, limit)
        if fires and fires[0] == first:
            return Due(fires=fires)
        return Due(self._missed(decided_until, fires[0] - 1 if fires else last), fires)

    def _latest(self, after: int, last: int, limit: int) -> tuple[int, ...]:
        """The latest times after `after` and up to `last`, at most `limit` of them."""
        span = 60_000
        while True:
            since = max(after, last - span)
            times = times_between(self.cron, self.zone, since, last, WINDOW_MAX_MS // 1000 + 1)
            if len(times) >= limit or since == after:
                return tuple(deque(times, maxlen=limit))
            span *= 2

    def _missed(self, after: int, until: int) -> Missed:
        last = last_between(self.cron, self.zone, after, until)
        assert last is not None, "the first one does not fire"
        times = times_between(self.cron, self.zone, after, last, COUNTED_MAX + 1)
        return Missed(times[0], last, len(times) if len(times) <= COUNTED_MAX else None)
