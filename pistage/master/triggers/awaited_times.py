"""Finds the scheduled runs of another pipeline that a task with `wait.runs` waits for.

For example, a task in a weekly run that waits for the daily pipeline `extract` needs seven scheduled times, each with
the current result of its run. A schedule may also start the awaited pipeline indirectly, through `after` triggers.
"""

from __future__ import annotations

from itertools import islice
from sqlite3 import Row
from typing import NamedTuple

from pistage.core import codec, limits
from pistage.core.cron import days
from pistage.core.cron.awaited_periods import awaited_span
from pistage.core.cron.backfills import BackfillState, TimeState
from pistage.core.cron.schedules import Schedule
from pistage.core.cron.timeline import Recurrence
from pistage.core.plans.scheduled_time import ScheduledTime
from pistage.core.plans.waits import Wait
from pistage.errors import Code, PistageError
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import schedule_queries, wait_queries


class AwaitedTime(NamedTuple):
    """A scheduled time of an awaited pipeline, with the result of its latest run."""

    nominal: int  # the scheduled time, in ms UTC
    label: str  # its date or local time, for messages
    schedule_id: str
    path: str  # the `after` triggers between the schedule and the pipeline; "" if the schedule starts it directly
    state: str = TimeState.MISSING
    run_id: str = ""
    is_running: bool = False  # the scheduled run or a downstream run is unfinished
    is_ahead_of_backfill: bool = False  # a running or stopped backfill has still to run it
    is_backfill_stopped: bool = False


class AwaitedPipeline(NamedTuple):
    """The times of a pipeline that a task needs, in order, and the rows of the pipeline's schedules by id."""

    times: list[AwaitedTime]
    schedules: dict[str, Row]


async def load_awaited_pipeline(snapshot: Snapshot, run: Row, wait: Wait, name: str) -> AwaitedPipeline:
    """Load the scheduled times of the pipeline `name` that a task with the settings `wait` waits for.

    `run` is a row with the `project`, `repository` and `scheduled` time of the task's own run. Raise CronError or
    PistageError `invalid` if the task cannot wait for that pipeline.
    """
    time: ScheduledTime = codec.from_json(ScheduledTime, run["scheduled"] or "")
    rows = await _schedules_of(snapshot, run, name, is_sibling=name in wait.siblings)
    upstreams = []
    for row, path in rows:
        schedule: Schedule = codec.from_json(Schedule, row["spec"])
        after, until, is_by_date = awaited_span(Recurrence(schedule.cron, schedule.timezone), time, wait.date)
        upstreams.append(_Upstream(row["id"], path, schedule, after, until, is_by_date))
    times = await _needed(snapshot, upstreams)
    if not times:  # a placeholder without a result, so that the task has a date to wait for
        times = [AwaitedTime(nominal=0, label=wait.date or time.date, schedule_id="", path="")]
    return AwaitedPipeline(times, {row["id"]: row for row, _ in rows})


class _Upstream(NamedTuple):
    """A schedule that starts an awaited pipeline, and the interval (`after`, `until`] of its times that a task needs.

    `is_by_date` means that the schedule has at most one time a day, so that dates identify its times.
    """

    id: str
    path: str
    schedule: Schedule
    after: int
    until: int
    is_by_date: bool

    @property
    def recurrence(self) -> Recurrence:
        return Recurrence(self.schedule.cron, self.schedule.timezone)


async def _schedules_of(snapshot: Snapshot, run: Row, name: str, *, is_sibling: bool) -> list[tuple[Row, str]]:
    """Return the schedules that start the pipeline `name`, each with its `path`. Enabled schedules are preferred.

    In a repository's run, `name` may mean a pipeline of the project or one of that repository, but not both.
    `is_sibling` means that a file in the waiting run's own commit schedules a pipeline of that name. The
    stored schedules may not show that yet, because a repository's pipeline can be unknown until its first run.
    """
    # The query returns None if a pipeline certainly has no schedule, and an empty list if that is not known yet.
    rows = await wait_queries.schedules_of(snapshot, run["project"], name)
    if run["repository"]:
        full_name = f"{run['repository']}/{name}"
        in_repository = await wait_queries.schedules_of(snapshot, run["project"], full_name)
        is_scheduled_by_repository = bool(in_repository) or is_sibling
        if rows is not None and is_scheduled_by_repository:
            problem = f"both the project and this repository schedule a pipeline {name!r}"
            raise PistageError(Code.INVALID, f"{problem}; write {full_name!r}, or rename one of them")
        if rows is None:
            rows = in_repository
    if rows is None:
        hint = "see `pistage schedule ls`, or start after this task with --from"
        raise PistageError(Code.INVALID, f"it waits for {name!r}, which no schedule of this project starts; {hint}")
    enabled = [(schedule, path) for schedule, path in rows if schedule["is_enabled"]]
    return enabled or rows


async def _needed(snapshot: Snapshot, upstreams: list[_Upstream]) -> list[AwaitedTime]:
    """Return the scheduled times in the awaited interval, in order.

    If there are none, return the latest earlier time. For example, a daily run that waits for a weekly pipeline needs
    the most recent weekly run.
    """
    found: list[AwaitedTime] = []
    for upstream in upstreams:
        found += await _occurrences(snapshot, upstream)
    if found:
        return sorted(found)
    for upstream in upstreams:
        last = upstream.recurrence.last_time(after=0, until=upstream.until)
        if last:  # 0 if the schedule has no earlier time
            only_last = upstream._replace(after=last - 1, until=last)  # the interval excludes `after`
            found += await _occurrences(snapshot, only_last)
    return sorted(found)[-1:]


async def _occurrences(snapshot: Snapshot, upstream: _Upstream) -> list[AwaitedTime]:
    """Return the scheduled times of one schedule in its awaited interval, each with its current result."""
    first = upstream.recurrence.date_of(upstream.after + 1)  # the interval's first millisecond
    last = upstream.recurrence.date_of(upstream.until)
    timeline = await schedule_queries.load_dates(snapshot, upstream.id, upstream.schedule, first, last)
    # Dates select whole periods, even those that ran at another time of day under an earlier cron expression.
    bounds = {} if upstream.is_by_date else {"after": upstream.after, "until": upstream.until}
    periods = list(islice(timeline.periods(first, last, **bounds), limits.AWAITED_RUNS_MAX + 1))
    if not periods:
        return []
    if len(periods) > limits.AWAITED_RUNS_MAX:
        message = f"it would wait for more than {limits.AWAITED_RUNS_MAX} runs of one schedule; run it more often"
        raise PistageError(Code.INVALID, message)
    # `results` has the result of the awaited pipeline itself. A period's `state` also covers the other runs that the
    # same scheduled time started through `after` triggers.
    results = await wait_queries.own_results(
        snapshot, upstream.id, upstream.path, periods[0].nominal, periods[-1].nominal
    )
    backfill = await schedule_queries.backfill_of(snapshot, upstream.id)
    is_backfill_stopped = backfill is not None and backfill.state is BackfillState.STOPPED
    times = []
    for one in periods:
        label = str(one.day) if upstream.is_by_date else days.local_time(one.nominal, upstream.schedule.timezone)
        state, run_id = results.get(one.nominal, (TimeState.MISSING, ""))
        times.append(
            AwaitedTime(
                nominal=one.nominal,
                label=label,
                schedule_id=upstream.id,
                path=upstream.path,
                state=state,
                run_id=run_id,
                is_running=one.state is TimeState.RUNNING,
                is_ahead_of_backfill=backfill is not None and backfill.will_run(one.state, one.nominal),
                is_backfill_stopped=is_backfill_stopped,
            )
        )
    return times
