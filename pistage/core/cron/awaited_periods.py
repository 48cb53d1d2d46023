"""Selects the periods of an upstream pipeline that a run with `wait.runs` needs."""

from __future__ import annotations

from datetime import date, datetime, timedelta
from itertools import islice

from pistage.core.cron.timeline import Recurrence
from pistage.core.plans.scheduled_time import ScheduledTime


def awaited_span(upstream: Recurrence, time: ScheduledTime) -> tuple[int, int, bool]:
    """Return the interval (after, until] with the upstream's times that a run needs, and whether it has whole dates.

    An upstream with several times a day must cover the run's interval. Any other is matched by date, so that it may
    run before or after the waiting run, and in another time zone.
    """
    at, last = round(datetime.fromisoformat(time.at).timestamp() * 1000), date.fromisoformat(time.date)
    first = min(last, date.fromisoformat(time.previous[:10]) + timedelta(days=1)) if time.previous else last
    after, until = upstream.bounds(first, last)
    days = [upstream.date_of(one) for one in islice(upstream.times(after, until + 8 * 86_400_000), 3)]
    if len(set(days)) < len(days):
        return time.since if time.previous else at, at, False
    # A clock change can delay a date's time until the following midnight.
    return after + (upstream.date_of(after + 1) < first), until - (upstream.date_of(until) > last), True
