"""Conversion between scheduled times and dates in the schedule's time zone. Instants are milliseconds UTC."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from datetime import date, datetime
from itertools import islice
from typing import Final

from pistage.core import limits
from pistage.core.bounded_cache import memoized
from pistage.core.cron.expressions import YEAR_LAST
from pistage.core.cron.fire_times import last_between, next_after
from pistage.core.cron.parsing import parse_cron
from pistage.core.cron.schedules import Schedule
from pistage.core.cron.zones import first_instant_at, zone_named
from pistage.core.plans.scheduled_time import ScheduledTime
from pistage.errors import Code, PistageError
from pistage.value import Frozen, replace

FIRST_DAY: Final = date(1970, 1, 1)
_DATE: Final = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}")
_DAY_S: Final = 86_400
_BEFORE_1970_MS: Final = -1  # an exclusive lower bound that admits every scheduled time


class Slot(Frozen, kw_only=False):
    """One time at which a schedule fires, together with the part of the day that its run covers.

    `nominal` is the scheduled time, and [`since`, `until`) is the covered part.

    The slots of a day together cover the whole day. A run that was started under an earlier cron expression can
    therefore still be matched to one slot of its day.
    """

    nominal: int
    day: date
    since: int
    until: int


def parse_iso_date(text: str) -> date | None:
    """Parse a date such as 2026-03-31. Return None for any other string."""
    with suppress(ValueError):
        return date.fromisoformat(text) if _DATE.fullmatch(text) else None
    return None


def parse_schedule_date(text: str, label: str) -> date:
    """Parse a date in the range that schedules support, or raise PistageError `invalid` naming `label`."""
    day = parse_iso_date(text)
    if day is None or not FIRST_DAY.year <= day.year <= YEAR_LAST:
        message = f"{label}: expected a date from {FIRST_DAY.year} to {YEAR_LAST}, got {text[:40]!r}"
        raise PistageError(Code.INVALID, message, hint="write it as 2026-03-31")
    return day


def day_of(schedule: Schedule, at: int) -> date:
    """Return the date in the schedule's time zone at the instant `at`."""
    return datetime.fromtimestamp(at // 1000, zone_named(schedule.timezone)).date()


def bounds_of(schedule: Schedule, first: date, last: date) -> tuple[int, int]:
    """Return the time range that covers the days from `first` to `last` in the schedule's time zone.

    The range is a pair of instants: the millisecond before `first` starts, and the final millisecond of `last`.
    """
    zone = zone_named(schedule.timezone)
    local_start_s = (first - FIRST_DAY).days * _DAY_S
    local_end_s = ((last - FIRST_DAY).days + 1) * _DAY_S
    opening_midnight = first_instant_at(zone, local_start_s) * 1000
    closing_midnight = first_instant_at(zone, local_end_s) * 1000
    return opening_midnight - 1, closing_midnight - 1


def slots_between(schedule: Schedule, after: int, until: int) -> Iterator[Slot]:
    """Yield each time in (`after`, `until`] at which the schedule fires, in order.

    Each result is a `Slot`: the time, its local date, and the part of that day that the time's run covers. For
    example, a schedule that fires at 06:00 and 18:00 has slots that cover 00:00 to 18:00, and 18:00 to midnight.
    """
    cron = parse_cron(schedule.cron)
    zone = zone_named(schedule.timezone)
    at = next_after(cron, zone, after)
    while at is not None and at <= until:  # one round for each day on which the schedule fires
        day = day_of(schedule, at)
        before_day, day_end = bounds_of(schedule, day, day)
        is_first_of_day = next_after(cron, zone, before_day) == at
        midnight = before_day + 1
        since = midnight if is_first_of_day else at  # a day's first slot starts at midnight
        # If clocks are set back across midnight, the date repeats, and `at` can lie after the day's regular end.
        day_end = max(day_end, at)
        next_day = day_end + 1
        while at is not None and at <= min(until, day_end):  # one round for each slot of this day
            following = next_after(cron, zone, at)
            slot_end = min(following, next_day) if following else next_day
            yield Slot(nominal=at, day=day, since=since, until=slot_end)
            at = following
            if following is not None:
                since = following


def parse_scheduled_time(schedule: Schedule, text: str) -> int:
    """Return the scheduled time identified by an ISO 8601 date or time. A time without an offset is local.

    Raise PistageError unless `text` identifies exactly one scheduled time.
    """
    day = parse_schedule_date(text[:10], "at")
    at = None
    if text[10:]:  # a time follows YYYY-MM-DD
        at = parse_instant(text, schedule)
        day = day_of(schedule, at)
    before, end = bounds_of(schedule, day, day)
    if at is not None and _fires_at(schedule, at):
        return at
    # A date alone is enough if the schedule fires exactly once on that day. Two times suffice to tell.
    times = [slot.nominal for slot in islice(slots_between(schedule, before, end), 2)]
    if at is None and len(times) == 1:
        return times[0]
    has_several = at is None and bool(times)
    message = f"the schedule has {'several times on' if has_several else 'no time at'} {text[:40]}"
    near = next_after(parse_cron(schedule.cron), zone_named(schedule.timezone), before)
    hint = "" if near is None else f"specify a scheduled time, such as {local_time(near, schedule.timezone)}"
    if has_several:
        hint += ", or use a backfill"
    raise PistageError(Code.INVALID, message, hint=hint or None)


def logical_time(schedule: Schedule | None, at: int) -> ScheduledTime:
    """Return the `ScheduledTime` (the date that a run is for) of a run at any instant `at`.

    `at` need not be a time at which the schedule fires. If `schedule` is None, the date is in UTC and the result has no
    previous scheduled time.
    """
    if schedule is None:
        return ScheduledTime(at=local_time(at, "UTC"))
    at_whole_second = at - at % 1000
    return _logical_time(schedule.cron, schedule.timezone, at_whole_second)


def time_of(schedule: Schedule, schedule_id: str, nominal: int, *, is_backfill: bool = False) -> ScheduledTime:
    """Build the `ScheduledTime` (the date that a run is for) of the run that is due at the instant `nominal`.

    The result includes `schedule_id`, so that the run's outcome can be recorded in the schedule's history.
    """
    return replace(logical_time(schedule, nominal), schedule_id=schedule_id, nominal=nominal, is_backfill=is_backfill)


def is_latest(time: ScheduledTime, now: int) -> bool:
    """Return whether the schedule's next time after `time` is still in the future at `now`, in milliseconds UTC."""
    if not time.cron:  # the cron expression was not stored with this time, so the next time is unknown
        return not time.is_backfill
    at = round(datetime.fromisoformat(time.at).timestamp() * 1000)
    following = next_after(parse_cron(time.cron), zone_named(time.timezone), at)
    return following is None or following > now


def local_time(at: int, timezone: str) -> str:
    """Format an instant as RFC 3339 with second precision and the offset of `timezone`."""
    return datetime.fromtimestamp(at // 1000, zone_named(timezone)).isoformat().replace("+00:00", "Z")


def _fires_at(schedule: Schedule, at: int) -> bool:
    return any(slots_between(schedule, at - 1, at))


@memoized(2 * limits.MIB)  # thousands of schedules may share an expression, and fire together
def _logical_time(cron: str, timezone: str, at: int) -> ScheduledTime:
    previous = last_between(parse_cron(cron), zone_named(timezone), _BEFORE_1970_MS, at - 1)
    previous_text = "" if previous is None else local_time(previous, timezone)
    return ScheduledTime(at=local_time(at, timezone), previous=previous_text, timezone=timezone)


def parse_instant(text: str, schedule: Schedule) -> int:
    """Parse an ISO 8601 time, or raise PistageError `invalid`. A time without an offset is local to the schedule."""
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        message = f"at: expected a date or a time, got {text[:40]!r}"
        raise PistageError(Code.INVALID, message, hint="write it as 2026-03-31 or 2026-03-31T02:30") from None
    if moment.tzinfo is not None:
        return round(moment.timestamp() * 1000)
    local_s = int((moment - datetime(1970, 1, 1)).total_seconds())  # noqa: DTZ001 - a local time
    return first_instant_at(zone_named(schedule.timezone), local_s) * 1000
