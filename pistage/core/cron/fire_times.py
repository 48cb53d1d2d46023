"""Computes the instants at which an expression fires in a time zone, also around clock changes.

The instants are nominal: those that the expression names, however late a run starts. Each identifies one fire of a
schedule, so the rules here never give the same instant twice.

Local times that the clocks skip or show twice are treated as in Debian's cron (cron(8), "Local time changes";
`find_jobs` in its cron.c; cronsim does the same):

- A *fixed* expression has neither a minute nor an hour field that begins with `*`: `30 2 * * *`, `0,30 1-3 * * *`, and
  also `0 0-23 * * *`. A time that does not exist fires at the change, the first instant after the gap; several such
  times, and one that the expression names for that instant, fire once. A time that exists twice fires the first time.
- A *wildcard* expression has one: `* * * * *`, `*/5 * * * *`, `0 */2 * * *`, `@hourly`, and also `*/10 2 * * *`. It
  fires whenever the clocks show a matching time: in both copies of a repeated hour, and not in a skipped hour. So `*/10
  * * * *` fires every ten minutes of real time, but `*/10 2 * * *` does not fire on a day without 2 o'clock; `0-59/10 2
  * * *`, which is fixed, does.

A star in the seconds changes nothing, since Debian only looks at minutes and hours. In Quartz `0/5` and `/5` count as
`*/5`. Debian applies these rules to changes of less than three hours, this module to all: what was due on 30 December
2011, a day that Samoa skipped, fires once, at the end of that day.
"""

from __future__ import annotations

from zoneinfo import ZoneInfo

from pistage.core.cron.expressions import YEAR_LAST, Cron
from pistage.core.cron.local_times import at_or_after
from pistage.core.cron.zones import change_between, first_shown, furthest_shown, offset_at

#: The span searched for a clock change: larger than any change, smaller than the distance between two.
_LOOK_S = 2 * 86_400
#: Instants outside of these are not computed: nothing fires before 1970 or after 2199.
_AT_S_MIN, _AT_S_MAX = -1, (YEAR_LAST - 1969) * 366 * 86_400


def next_after(cron: Cron, zone: ZoneInfo, after_ms: int) -> int | None:
    """The first instant strictly after `after_ms` at which the expression fires; both milliseconds UTC.

    None if there is none before 2200. Takes some microseconds, or tens of them for days that come once in decades.
    """
    after_s = max(after_ms // 1000, _AT_S_MIN)
    if after_s > _AT_S_MAX:
        return None
    due = _next_wildcard(cron, zone, after_s) if cron.is_wildcard else _next_fixed(cron, zone, after_s)
    return None if due is None else due * 1000


def times_between(cron: Cron, zone: ZoneInfo, after_ms: int, until_ms: int, limit: int) -> tuple[int, ...]:
    """The first `limit` instants after `after_ms` and not after `until_ms`, in order."""
    times: list[int] = []
    due = next_after(cron, zone, after_ms)
    while due is not None and due <= until_ms and len(times) < limit:
        times.append(due)
        due = next_after(cron, zone, due)
    return tuple(times)


def last_between(cron: Cron, zone: ZoneInfo, after_ms: int, until_ms: int) -> int | None:
    """The last instant after `after_ms` and not after `until_ms`.

    Costs about forty calls of `next_after`, however many instants there are.
    """
    last = next_after(cron, zone, after_ms)
    if last is None or last > until_ms:
        return None
    # Binary search: from an instant before the last one, the next one is in time; from the last one on, it is not.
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
    """A local time fires when the clocks first show it or a later one, and not again if they repeat it."""
    local = at_or_after(cron, furthest_shown(zone, after_s) + 1)
    return None if local is None else first_shown(zone, local)


def _next_wildcard(cron: Cron, zone: ZoneInfo, after_s: int) -> int | None:
    """A local time fires whenever the clocks show it, so the search starts again at each clock change."""
    at = after_s
    offset = offset_at(zone, at)
    local = at_or_after(cron, at + offset + 1)
    while local is not None:
        due = local - offset
        change = change_between(zone, at, min(due, at + _LOOK_S))
        if change is not None:
            at = change
            offset = offset_at(zone, at)
            local = at_or_after(cron, at + offset)
        elif due <= at + _LOOK_S:
            return due
        else:
            # Far off: skip to shortly before it, since no matching time is shown until then, clock changes or not.
            at = due - _LOOK_S
            offset = offset_at(zone, at)
    return None
