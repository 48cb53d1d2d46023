"""Computation of the occurrences ("fires") of a cron expression in a time zone, including daylight saving changes.

The instants are nominal: they are the times that the expression names, regardless of when a run starts. Each identifies
one occurrence of a schedule, so these rules never produce the same instant twice.

Local times that are skipped or repeated are treated as in Debian's cron (cron(8), "Local time changes"; `find_jobs` in
its cron.c; cronsim does the same):

- In a *fixed* expression, neither the minute nor the hour field starts with `*`: `30 2 * * *`, `0,30 1-3 * * *`, and
  also `0 0-23 * * *`. A skipped time fires at the clock change, the first instant after the gap. Several skipped times,
  and a time scheduled for that instant, together fire once. A repeated time fires at its first occurrence.
- In a *wildcard* expression, one of those fields starts with `*`: `* * * * *`, `*/5 * * * *`, `0 */2 * * *`, `@hourly`,
  and also `*/10 2 * * *`. It fires whenever the clock shows a matching time: in both copies of a repeated hour, and not
  in a skipped hour. So `*/10 * * * *` fires every ten minutes of real time, but `*/10 2 * * *` does not fire on a day
  without 2 o'clock. The fixed expression `0-59/10 2 * * *` does.

A star in the seconds field has no effect, since Debian checks only minutes and hours. In Quartz, `0/5` and `/5` count
as `*/5`. Debian applies these rules to changes of less than three hours, and this module to all changes: a time due on
30 December 2011, a day that Samoa skipped, fires once at the end of that day.
"""

from __future__ import annotations

from zoneinfo import ZoneInfo

from pistage.core.cron.expressions import YEAR_LAST, Cron
from pistage.core.cron.local_times import at_or_after
from pistage.core.cron.zones import change_between, first_instant_at, latest_local_time, offset_at

#: How far to search for a clock change at a time. This is more than any change shifts the clock, and less than the time
#: between two changes.
_LOOK_S = 2 * 86_400
#: Instants outside this range are not computed, since nothing fires before 1970 or after 2199.
_AT_S_MIN = -1
_YEAR_COUNT = YEAR_LAST - 1970 + 1
_AT_S_MAX = _YEAR_COUNT * 366 * 86_400  # errs on the late side, by counting every year as a leap year


def next_after(cron: Cron, zone: ZoneInfo, after_ms: int) -> int | None:
    """Return the first occurrence strictly after `after_ms`, or None if there is none before 2200.

    Both instants are milliseconds UTC. This takes a few microseconds, or tens of microseconds for days that occur once
    in decades.
    """
    after_s = max(after_ms // 1000, _AT_S_MIN)
    if after_s > _AT_S_MAX:
        return None
    due = _next_wildcard(cron, zone, after_s) if cron.is_wildcard else _next_fixed(cron, zone, after_s)
    return None if due is None else due * 1000


def times_between(cron: Cron, zone: ZoneInfo, after_ms: int, until_ms: int, limit: int) -> tuple[int, ...]:
    """Return the times in (`after_ms`, `until_ms`] at which a cron expression fires, in order, stopping after `limit`
    of them.
    """
    times: list[int] = []
    due = next_after(cron, zone, after_ms)
    while due is not None and due <= until_ms and len(times) < limit:
        times.append(due)
        due = next_after(cron, zone, due)
    return tuple(times)


def last_between(cron: Cron, zone: ZoneInfo, after_ms: int, until_ms: int) -> int | None:
    """Return the last occurrence in (`after_ms`, `until_ms`], or None.

    This costs about forty calls of `next_after`, regardless of the number of occurrences.
    """
    last = next_after(cron, zone, after_ms)
    if last is None or last > until_ms:
        return None
    # Binary search. If the next occurrence after `middle` is still in the range, the last occurrence is after `middle`;
    # otherwise it is not.
    low, high = last, until_ms + 1
    while high - low > 1:
        middle = (low + high) // 2
        due = next_after(cron, zone, middle)
        if due is None or due > until_ms:
            high = middle
        else:
            last = low = due
    return last


def _next_fixed(cron: Cron, zone: ZoneInfo, after_s: int) -> int | None:
    """Return the next time at which a cron expression with fixed times of day fires, or None.

    An example is `30 2 * * *`. If daylight saving skips the time, the expression fires at the clock change. If the time
    occurs twice, the expression fires only at the first occurrence.
    """
    local = at_or_after(cron, latest_local_time(zone, after_s) + 1)
    return None if local is None else first_instant_at(zone, local)


def _next_wildcard(cron: Cron, zone: ZoneInfo, after_s: int) -> int | None:
    """Return the next time at which a cron expression fires, for expressions with `*` in the minute or hour field.

    These fire whenever the local clock shows a matching time, even in an hour that daylight saving repeats. The search
    therefore restarts at each clock change.

    `at` is the instant that the search has reached, and `offset` is the zone's UTC offset there. `local` is the next
    matching local time, which is an instant plus its offset. All three are in seconds.
    """
    at = after_s
    offset = offset_at(zone, at)
    local = at_or_after(cron, at + offset + 1)
    while local is not None:
        due = local - offset  # correct only if the clock does not change before then
        change = change_between(zone, at, min(due, at + _LOOK_S))
        if change is not None:
            at = change  # search again with the new offset; the instant of the change itself may match
            offset = offset_at(zone, at)
            local = at_or_after(cron, at + offset)
        elif due <= at + _LOOK_S:
            return due
        else:
            # Skip to shortly before the distant match. No earlier time can match, even if the clocks change.
            at = due - _LOOK_S
            offset = offset_at(zone, at)
    return None
