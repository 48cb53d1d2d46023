"""Selects the periods of an upstream pipeline that a run with `wait.runs` needs."""

from __future__ import annotations

from datetime import date, datetime, timedelta
from itertools import islice

from pistage.core.cron.days import FIRST_DAY
from pistage.core.cron.timeline import Recurrence
from pistage.core.plans.scheduled_time import ScheduledTime


def awaited_span(upstream: Recurrence, time: ScheduledTime, named_date: str = "") -> tuple[int, int, bool]:
    """Return the interval (after, until] with the upstream's times that a run needs, and whether dates identify them.

    An upstream with several times a day must cover the run's interval. Any other is matched by date, so that it may
    run before or after the waiting run, and in another time zone. With `named_date`, every upstream must cover whole
    dates: as many as the run covers, ending with that one.
    """
    at = round(datetime.fromisoformat(time.at).timestamp() * 1000)
    last = date.fromisoformat(time.date)
    first = last
    if time.previous:  # the run covers the dates since that of its schedule's previous time
        previous_date = date.fromisoformat(time.previous[:10])
        first = min(last, previous_date + timedelta(days=1))
    if named_date:
        shift = date.fromisoformat(named_date) - last
        first = max(first + shift, FIRST_DAY)
        last += shift
    after, until = upstream.bounds(first, last)
    # Sample the upstream's next three times. Looking eight days further also reaches one that runs only once a week.
    sample = islice(upstream.times(after, until + 8 * 86_400_000), 3)
    days = [upstream.date_of(one) for one in sample]
    has_several_a_day = len(set(days)) < len(days)
    if has_several_a_day and not named_date:
        since = time.since if time.previous else at
        return since, at, False
    # A clock change can delay a date's time until the following midnight, so the interval includes the midnights at
    # both its ends. Leave out each one that belongs to a date outside the range.
    if upstream.date_of(after + 1) < first:
        after += 1
    if upstream.date_of(until) > last:
        until -= 1
    return after, until, not has_several_a_day
