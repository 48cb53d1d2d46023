"""Selects the scheduled runs of another pipeline (the "upstream") that a run with `wait.runs` must wait for."""

from __future__ import annotations

from datetime import date, datetime, timedelta
from itertools import islice

from pistage.core.cron.days import FIRST_DAY
from pistage.core.cron.timeline import Recurrence
from pistage.core.plans.scheduled_time import ScheduledTime

_DAY_MS = 86_400_000


def awaited_span(upstream: Recurrence, time: ScheduledTime, named_date: str = "") -> tuple[int, int, bool]:
    """Return `(after, until, is_by_date)`, which selects the upstream's scheduled times that a run waits for.

    The selected times are in (after, until], in milliseconds UTC. `is_by_date` is true if the upstream runs at most
    once a day, so that a date identifies each time.

    `time` is the waiting run's own scheduled time. That run covers the interval from `time.previous` to `time.at`.

    - If the upstream runs several times a day, its times within that interval are selected.
    - Any other upstream is matched by date. For example, a daily run at 02:00 on 5 March waits for the upstream's run
      of 5 March, even if that is scheduled for 06:00 or in another time zone.
    - With `named_date`, whole dates are selected for every upstream. The last is `named_date`, and there are as many
      dates as the waiting run covers.
    """
    at = round(datetime.fromisoformat(time.at).timestamp() * 1000)
    first, last = _awaited_dates(time, named_date)
    after, until = upstream.bounds(first, last)
    has_several_a_day = _has_several_a_day(upstream, after, until)
    if has_several_a_day and not named_date:
        since = time.since if time.previous else at
        return since, at, False
    # A clock change can delay a scheduled time until the following midnight. `bounds` therefore includes the midnights
    # at both ends of the range. Exclude a midnight if it belongs to a date outside the range.
    opening_midnight = after + 1
    if upstream.date_of(opening_midnight) < first:
        after = opening_midnight
    closing_midnight = until
    if upstream.date_of(closing_midnight) > last:
        until = closing_midnight - 1
    return after, until, not has_several_a_day


def _awaited_dates(time: ScheduledTime, named_date: str) -> tuple[date, date]:
    """Return the first and the last date that a run covers. With `named_date`, shift both to end on that date."""
    last = date.fromisoformat(time.date)
    first = last
    if time.previous:  # the run covers all dates after the date of its schedule's previous time
        previous_date = date.fromisoformat(time.previous[:10])
        first = min(last, previous_date + timedelta(days=1))
    if named_date:
        shift = date.fromisoformat(named_date) - last
        first = max(first + shift, FIRST_DAY)
        last += shift
    return first, last


def _has_several_a_day(upstream: Recurrence, after: int, until: int) -> bool:
    """Return whether two of the upstream's first three times after `after` fall on the same date."""
    # Look eight days beyond `until`, to also find the times of an upstream that runs on only one day of the week.
    sample = islice(upstream.times(after, until + 8 * _DAY_MS), 3)
    days = [upstream.date_of(one) for one in sample]
    return len(set(days)) < len(days)
