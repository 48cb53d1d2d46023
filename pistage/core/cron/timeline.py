"""The history of a schedule as a series of periods. A period is the time interval and the date that one run covers.

A period is stored together with its run, and never changes afterwards. The gaps between stored periods are divided into
periods by the current cron expression. So even if the expression changes, periods never overlap or leave holes, and a
daily schedule has one period for each date. Instants are milliseconds UTC.

For example, a daily schedule ran on Monday at 06:00, and is then changed to 18:00. Monday's 18:00 is dropped, because
that date has its period already. The next period reaches from Monday 06:00 to Tuesday 18:00.

Terms in this file:

- A "gap" is the time between two stored periods. `left` and `right` are the stored periods before and after it, or None
  where there is none. Only the method `gaps` uses the word more widely, for failed runs too.
- A "daily time" is the scheduled time of a date on which the expression fires exactly once. A period is "daily" if its
  own expression has such a time on its date. This includes the periods of a weekly schedule.

A stored period keeps the date that it got in the schedule's zone back then. After a change of zone, `period.day` can
therefore differ from the date that the current zone gives for the period's end.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from datetime import date, timedelta
from itertools import chain
from typing import Final, NamedTuple

from pistage.core import limits
from pistage.core.bounded_cache import memoized
from pistage.core.cron import days
from pistage.core.cron.backfills import TimeState
from pistage.core.cron.fire_times import last_between, next_after
from pistage.core.cron.local_times import at_or_after
from pistage.core.cron.parsing import parse_cron
from pistage.core.cron.schedules import Schedule
from pistage.core.cron.zones import latest_local_time, zone_named
from pistage.core.plans.scheduled_time import ScheduledTime
from pistage.value import Frozen, replace

#: Sentinel instants. `BEGINNING` starts an interval that has no previous scheduled time, and `END` is later than every
#: scheduled time.
BEGINNING = -1
END = 1 << 62
#: After a time zone change, a period can end this far outside its date in the current zone.
DRIFT_MS: Final = 3 * 86_400_000
_SECOND_MS = 1_000
_HOUR_MS = 3_600_000
_DAY: Final = timedelta(days=1)
#: The states of periods that `Timeline.gaps` does not report.
_SETTLED: Final = frozenset({TimeState.SUCCEEDED, TimeState.RUNNING, TimeState.REMOVED, TimeState.UNKNOWN})


class Recurrence(Frozen, kw_only=False):
    """A cron expression in a time zone. Its methods raise CronError if either is invalid."""

    cron: str
    timezone: str

    def next_time(self, after: int) -> int:
        """Return the first time after `after` at which the cron expression fires, or the sentinel `END` if it never
        fires again.
        """
        found = next_after(parse_cron(self.cron), zone_named(self.timezone), after)
        return END if found is None else found

    def last_time(self, after: int, until: int) -> int:
        """Return the last time in (`after`, `until`] at which the cron expression fires, or `after` if there is
        none.
        """
        found = last_between(parse_cron(self.cron), zone_named(self.timezone), after, until)
        return after if found is None else found

    def times(self, after: int, until: int) -> Iterator[int]:
        """Yield the times in (`after`, `until`] at which the cron expression fires."""
        time = self.next_time(after)
        while time <= until and time != END:
            yield time
            time = self.next_time(time)

    def local_date(self, at: int) -> date:
        """Return the calendar date of the instant `at` in the schedule's time zone."""
        return days.day_of(self._schedule, at)

    def date_of(self, time: int) -> date:
        """Return the local date that a scheduled time belongs to.

        If a clock change delays the time until after midnight, it still belongs to its original date.
        """
        cron = parse_cron(self.cron)
        local_day = self.local_date(time)
        # Only fixed times of day are delayed. In a wildcard expression, the minute or hour field starts with `*`.
        if cron.is_wildcard or self.local_date(time - _SECOND_MS) == local_day:
            return local_day
        # `time` is the first second of its date, so a clock change may have moved it there. For example, if the clocks
        # jump from Saturday 23:00 to Sunday 00:00, a run for Saturday 23:30 fires on Sunday but belongs to Saturday.
        zone = zone_named(self.timezone)
        time_s = time // 1000
        local_s = latest_local_time(zone, time_s)  # a local time is in wall-clock seconds since `days.FIRST_DAY`
        matches_local_time = at_or_after(cron, local_s) == local_s
        if matches_local_time:
            return local_day
        first_skipped_s = latest_local_time(zone, time_s - 1) + 1  # the first local time that the clocks jumped over
        skipped_s = at_or_after(cron, first_skipped_s)
        return local_day if skipped_s is None else days.FIRST_DAY + timedelta(seconds=skipped_s)

    def bounds(self, first: date, last: date) -> tuple[int, int]:
        """Convert the dates from `first` to `last` to an interval of instants, (after, until], that contains all their
        scheduled times.

        The interval includes the midnight at the end of `last`, to which a clock change may delay a time of `last`.
        """
        before, final_millisecond = days.bounds_of(self._schedule, first, last)
        return before, final_millisecond + 1

    @property
    def _schedule(self) -> Schedule:
        return Schedule(cron=self.cron, timezone=self.timezone)


class Period(Frozen, kw_only=False):
    """One occurrence of a schedule: the time interval and the date that it covers, and the result of its run.

    The interval is (`since`, `nominal`], where `nominal` is the scheduled time. If the occurrence has no run, its state
    is `MISSING`.
    """

    since: int
    nominal: int
    day: date
    recurrence: Recurrence
    state: TimeState = TimeState.MISSING
    run_id: str = ""

    def scheduled_time(self, schedule_id: str, *, is_backfill: bool = False, is_stored: bool = True) -> ScheduledTime:
        """Build the `ScheduledTime` that records which date and interval a run for this period covers.

        Pass `is_stored=False` for compatibility with masters of version 5. The fields `cron` and `day` are then
        omitted, because those masters cannot read them.
        """
        zone = self.recurrence.timezone
        time = ScheduledTime(
            at=days.local_time(self.nominal, zone),
            previous="" if self.since == BEGINNING else days.local_time(self.since, zone),
            timezone=zone,
            schedule_id=schedule_id,
            nominal=self.nominal,
            is_backfill=is_backfill,
        )
        # `day` is stored only if it differs from the date of the scheduled time.
        day = "" if time.date == self.day.isoformat() else self.day.isoformat()
        return replace(time, cron=self.recurrence.cron, day=day) if is_stored else time


class Timeline:
    """Divides a schedule's history into periods, one for each scheduled time, whether or not a run exists.

    `stored` holds the periods that were saved with their runs, in order and with none left out between the first and
    the last. The periods between them are computed from the cron expression. Results before or after `stored` are
    correct only if no further periods were saved there.

    `retimed_at` is when the cron expression or the time zone last changed. Run results up to `forgotten_until` have
    been deleted. Each is 0 if that has never happened.
    """

    def __init__(
        self, schedule: Schedule, stored: Iterable[Period], *, retimed_at: int = 0, forgotten_until: int = 0
    ) -> None:
        self.recurrence = Recurrence(schedule.cron, schedule.timezone)
        self.stored = list(stored)
        self._retimed_at = retimed_at
        self._forgotten_until = forgotten_until
        self._is_once = schedule.is_once  # a one-time schedule may be re-enabled for a date that already ran

    def periods(self, first: date, last: date, *, after: int = BEGINNING, until: int = END) -> Iterator[Period]:
        """Yield, in order, the schedule's periods for the dates from `first` to `last`.

        Only periods that end in (`after`, `until`] are included.
        """
        dates_start, dates_end = self.recurrence.bounds(first, last)
        first_index = bisect_left(self.stored, max(after, dates_start - DRIFT_MS), key=lambda one: one.nominal)
        for index in range(first_index, len(self.stored) + 1):
            left, right = self._neighbors(index)
            if left is not None and left.nominal > min(until, dates_end + DRIFT_MS):
                return
            in_gap = self._divide(left, right, after=max(after, dates_start), until=min(until, dates_end))
            found = chain(in_gap, [right] if right else [])
            yield from (one for one in found if first <= one.day <= last and after < one.nominal <= until)

    def regular_period(self, time: int) -> Period | None:
        """Return the time interval and date that the schedule's run at `time` should cover.

        This is for runs that the schedule starts on its own, not for backfills of past dates. Return None if other runs
        at other times already cover that date or interval. If `time` itself has a run, return its stored period.
        """
        day = self.recurrence.date_of(time)
        period = next(self.periods(day, day, after=time - 1, until=time), None)
        left, _ = self._neighbors(bisect_left(self.stored, time, key=lambda one: one.nominal))
        if period is None or period.run_id or left is None:
            return period
        if self._follows_times_never_due(period, left) and not _has_missed_date(left, before=day):
            # Extend the period back to the last run. After a missed date, this would hide that a run is missing.
            return replace(period, since=left.nominal)
        return period

    def _follows_times_never_due(self, period: Period, left: Period) -> bool:
        """Return whether there are periods between `left` and `period` only from before the expression was set.

        The current expression gives those periods, but they could not have had a run.
        """
        has_periods_between = left.nominal < period.since
        starts_before_change = period.since <= self._retimed_at
        return has_periods_between and starts_before_change and left.recurrence != self.recurrence

    def add(self, period: Period) -> None:
        """Add `period`, the time interval of a run that is about to be created, to the schedule's history.

        Later computations then treat the interval as already covered by a run.
        """
        index = bisect_left(self.stored, period.nominal, key=lambda one: one.nominal)
        is_present = index < len(self.stored) and self.stored[index] == period
        if not is_present:
            self.stored.insert(index, period)

    def gaps(self, after: int, until: int, count: int | None = None) -> list[Period]:
        """Return the time intervals for which a schedule has no run, or has a run that did not succeed.

        The search starts at the schedule's first run or at `after`, and ends at `until`. Runs that are unfinished, or
        whose result is no longer known, are not reported.

        Adjacent intervals with the same outcome are merged. With `count`, only that many of the latest intervals are
        returned.
        """
        found: list[Period] = []  # the latest first, because the search goes backwards
        for index in range(len(self.stored), -1, -1):
            left, right = self._neighbors(index)
            # Look at the stored period `right`, and then at the time without runs before it. Either may be None.
            for one in filter(None, (right, self._uncovered(left, right, after, until))):
                if found and _can_merge(one, found[-1]):
                    later = found[-1]
                    found[-1] = replace(one, nominal=later.nominal)  # from the start of `one` to the end of `later`
                elif one.state not in _SETTLED and one.nominal <= until:
                    if len(found) == count:
                        return found[::-1]
                    found.append(one)
        return found[::-1]

    def _uncovered(self, left: Period | None, right: Period | None, after: int, until: int) -> Period | None:
        """Return one period that spans all scheduled times without a run between `left` and `right`, or None.

        `after` matters only if there is no `left`: it then says where the gap starts.
        """
        after = max(after, self._forgotten_until) if left is None else left.nominal
        missing = self._divide(left, right, after, until)
        first = next((one for one in missing if after < one.nominal <= until), None)
        if first is None:
            return None
        return replace(first, nominal=right.since if right else self.recurrence.last_time(first.nominal, until))

    def _neighbors(self, index: int) -> tuple[Period | None, Period | None]:
        """Return the stored periods on both sides of the gap before position `index`."""
        left = self.stored[index - 1] if index else None
        right = self.stored[index] if index < len(self.stored) else None
        return left, right

    def _divide(self, left: Period | None, right: Period | None, after: int, until: int) -> Iterator[Period]:
        """Return the periods of the gap between the stored periods `left` and `right`. See `_Gap.periods`."""
        gap_start = left.nominal if left else BEGINNING
        gap_end = right.since if right else END
        if gap_start >= gap_end:
            return iter(())
        gap = _Gap(self.recurrence, left, right, is_once=self._is_once, forgotten_until=self._forgotten_until)
        return gap.periods(after, until)


def inferred_period(nominal: int, recurrence: Recurrence, earlier: Sequence[Period]) -> Period:
    """Estimate the time interval that a past scheduled run covered, given only its scheduled time `nominal`.

    This is for history entries that store no interval. The interval ends at `nominal`. The start is estimated from the
    cron expression in `recurrence` and from `earlier`, the intervals of the preceding runs.
    """
    previous_end = earlier[-1].nominal if earlier else BEGINNING
    if earlier and recurrence.next_time(previous_end) == nominal:
        return Period(previous_end, nominal, recurrence.date_of(nominal), recurrence)
    # (`since`, `time`] is the latest period that the current expression gives up to `nominal`.
    time = recurrence.last_time(BEGINNING, nominal)
    since = recurrence.last_time(BEGINNING, time - 1)
    if time != nominal and since != BEGINNING:  # created under another expression: assume the same length
        since += nominal - time
        # Close a small hole after the previous period. A clock change, for example, can leave one of an hour.
        if earlier and since - previous_end <= min(_HOUR_MS, (nominal - since) // 2):
            since = previous_end
    return Period(max(since, previous_end), nominal, recurrence.date_of(nominal), recurrence)


class _PeriodEnd(NamedTuple):
    """The end and the date of a period whose start is not known yet."""

    nominal: int
    day: date


class _Gap:
    """Divides the time between the stored periods `left` and `right` into periods. Either may be None.

    The stored periods may come from another cron expression or time zone. The periods next to them are therefore
    adjusted, so that no date is repeated or lost, and no time is left without a period (a "hole"):

        left | head | regular periods | tail | right

    Each of the three parts may be empty. The regular periods follow the current expression, and end at its times in
    (`_regular_after`, `_regular_until`].
    """

    def __init__(
        self, recurrence: Recurrence, left: Period | None, right: Period | None, *, is_once: bool, forgotten_until: int
    ) -> None:
        self._recurrence = recurrence
        self._left = left
        self._right = right
        self._is_once = is_once
        self._forgotten_until = forgotten_until
        self._start = left.nominal if left else BEGINNING
        self._head: list[_PeriodEnd] = []
        self._regular_after = self._start
        self._regular_until = right.since if right else END
        self._tail: list[_PeriodEnd] = []

    def periods(self, after: int, until: int) -> Iterator[Period]:
        """Yield the head, the regular periods that end in (`after`, `until`], and the tail. Call this only once."""
        if self._left:
            self._build_head(self._left)
        if self._right:
            self._build_tail(self._right)
        yield from self._consecutive_periods(self._start, self._head)
        times = self._recurrence.times(max(self._regular_after, after), min(self._regular_until, until))
        regular_ends = ((time, self._recurrence.date_of(time)) for time in times)
        yield from self._consecutive_periods(self._last_end_up_to(after), regular_ends)
        if self._tail:
            yield from self._consecutive_periods(self._last_end_up_to(self._regular_until), self._tail)

    def _build_head(self, left: Period) -> None:
        """Resolve the conflicts of daily times with `left`, in two ways.

        - A time is dropped if `left` already covers its date, as in the example at the top of this file.
        - A later date whose time falls within `left` gets a period of one second. For example, `left` ends on Monday
          at 23:00 in Los Angeles, and the schedule then moves to 06:00 in Tokyo. Tuesday's 06:00 has already passed
          there, so Tuesday gets the second that follows `left`.
        """
        right = self._right
        local_day = self._recurrence.local_date(left.nominal)
        # Usually `local_day` equals `left.day`, and only that date is examined. After a change of zone, these are the
        # dates that the new zone repeats (it is behind) or has jumped over (it is ahead).
        first_day = min(local_day, left.day + _DAY)
        last_day = max(local_day, left.day)
        for day, time in self._daily_times(first_day, last_day):
            if day <= left.day and _is_daily(left):
                self._regular_after = max(self._regular_after, time)  # drops the time
            elif day > left.day and time <= left.nominal and (right is None or day < right.day):
                next_free_second = left.nominal + (len(self._head) + 1) * _SECOND_MS
                self._head.append(_PeriodEnd(min(next_free_second, right.since if right else END), day))

    def _build_tail(self, right: Period) -> None:
        """Make the last period end exactly where `right` starts.

        Suppose that `right` is Thursday's period, and starts on Wednesday at 06:00. Wednesday's period then ends at
        06:00 too. It is cut if the schedule now runs at 18:00, and stretched if it now runs at 03:00.
        """
        local_day = self._recurrence.local_date(right.since)
        self._resolve_conflicts_with(right, local_day)
        self._move_previous_period_to_tail()
        # A hole may remain between the tail and `right`. It belongs to the date on which `right` starts. But if `right`
        # is daily, its own date cannot have a second period, so the hole belongs to an earlier date.
        hole_day = min(local_day, right.day - _DAY) if _is_daily(right) else local_day
        # A hole on a new date gets a period of its own. Otherwise `_ending_at` stretches the last period over it.
        tail = self._tail
        if not tail or (tail[-1].nominal < right.since and tail[-1].day < hole_day):
            day = max(hole_day, self._left.day) if self._left else hole_day  # dates must not go backwards
            tail.append(_PeriodEnd(right.since, day))
        self._tail = _ending_at(tail, right.since)

    def _resolve_conflicts_with(self, right: Period, local_day: date) -> None:
        """Resolve the conflicts of daily times with `right`, which starts on `local_day`, in two ways.

        - A time is dropped if `right` already covers its date.
        - An earlier date whose time falls within `right` joins the tail, where its period is then cut.
        """
        # Examine the dates around the start of `right`, and at most two days into it.
        first_day = min(local_day, right.day)
        last_day_inside = min(right.day - _DAY, local_day + 2 * _DAY)
        last_day = max(local_day, last_day_inside)
        for day, time in self._daily_times(first_day, last_day):
            if day >= right.day and _is_daily(right):
                self._regular_until = min(self._regular_until, time - 1)  # drops the time
            elif time > right.since and _is_date_between(day, self._left, right):
                self._tail.append(_PeriodEnd(time, day))

    def _move_previous_period_to_tail(self) -> None:
        """Move the last regular period, or else the last one of the head, because it may have to be stretched."""
        time = self._recurrence.last_time(self._regular_after, self._regular_until)
        if time > self._regular_after:
            self._tail.insert(0, _PeriodEnd(time, self._recurrence.date_of(time)))
            self._regular_until = time - 1
        elif self._head:
            self._tail.insert(0, self._head.pop())

    def _daily_times(self, first: date, last: date) -> Iterator[tuple[date, int]]:
        """Yield each date from `first` to `last` that has a daily time, with that time."""
        if self._is_once:  # a one-time schedule has no daily times
            return
        for day in _dates(first, last):
            time = _only_time(self._recurrence, day)
            if time is not None:
                yield day, time

    def _last_end_up_to(self, instant: int) -> int:
        """Return the end of the last regular period up to `instant`, or else where the regular periods start."""
        time = self._recurrence.last_time(self._regular_after, min(instant, self._regular_until))
        if time > self._regular_after:
            return time
        return self._head[-1].nominal if self._head else self._start

    def _consecutive_periods(self, since: int, ends: Iterable[tuple[int, date]]) -> Iterator[Period]:
        """Yield a period for each end and date in `ends`. They follow each other without holes from `since` on."""
        for nominal, day in ends:
            if nominal > since:
                # The period may have had a run whose result was deleted. `_forgotten_until` is 0 if nothing was
                # deleted, so `max` keeps that from counting as later than a `since` of `BEGINNING` (-1).
                state = TimeState.UNKNOWN if self._forgotten_until > max(since, 0) else TimeState.MISSING
                yield Period(since, nominal, day, self._recurrence, state)
                since = nominal


def _has_missed_date(left: Period, *, before: date) -> bool:
    """Return whether the cron expression of `left` fires on a date after that of `left` and earlier than `before`."""
    _, midnight_after_left = left.recurrence.bounds(left.day, left.day)
    following = left.recurrence.next_time(midnight_after_left - 1)  # the first time at or after that midnight
    return following != END and left.recurrence.date_of(following) < before


def _can_merge(earlier: Period, later: Period) -> bool:
    return later.since == earlier.nominal and later.state == earlier.state


def _is_date_between(day: date, left: Period | None, right: Period) -> bool:
    """Return whether `day` comes after the date of `left`, and before all the dates that `right` covers."""
    return day < _first_date(right) and (left is None or day > left.day)


def _ending_at(tail: Sequence[_PeriodEnd], limit: int) -> list[_PeriodEnd]:
    """Adjust the ends in `tail` so that the last is `limit`, and the others leave a second for each later one."""
    adjusted = []
    for index, (time, day) in enumerate(tail):
        later_count = len(tail) - 1 - index
        end = min(time, limit - later_count * _SECOND_MS) if later_count else limit
        adjusted.append(_PeriodEnd(end, day))
    return adjusted


def _dates(first: date, last: date) -> Iterator[date]:
    return (first + offset * _DAY for offset in range((last - first).days + 1))


def _is_daily(period: Period) -> bool:
    """Return whether the period's own expression fires exactly once on its date, so that it covers that whole date."""
    return _only_time(period.recurrence, period.day) is not None


def _first_date(period: Period) -> date:
    """Return the first date in the range of dates that one scheduled run is responsible for.

    For example, the run of a weekly schedule covers its own date and the six dates before. If the schedule does not
    fire exactly once on the period's date, the result is that date itself.
    """
    if (time := _only_time(period.recurrence, period.day)) is None:
        return period.day
    return period.recurrence.date_of(period.recurrence.last_time(BEGINNING, time - 1)) + _DAY


@memoized(4 * limits.MIB)  # thousands of schedules may share an expression, and fire together
def _only_time(recurrence: Recurrence, day: date) -> int | None:
    """Return the time at which the cron expression fires on `day`, or None unless it fires exactly once that day."""
    times = (time for time in recurrence.times(*recurrence.bounds(day, day)) if recurrence.date_of(time) == day)
    first = next(times, None)
    return first if next(times, None) is None else None
