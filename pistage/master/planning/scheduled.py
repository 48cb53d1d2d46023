"""Prepares the runs of a schedule that a user asks for: one run now, one for a past time, or a whole backfill.

A `Period` is one occurrence of a schedule: the interval that its run covers, which ends at the scheduled time
`nominal` (milliseconds UTC). Its `day` is the date that the run is for, and its `state` is the outcome of its latest
run. A `ScheduledTime`, or "logical date", is a period in the form that a plan stores.

A `Timeline` lists the periods of a schedule. A period that has had a run is stored and never changes, so it can differ
from the current cron expression. For example, a daily schedule ran on Monday at 06:00, and is then changed to 18:00.
Monday at 18:00 matches the expression, but has no period, because Monday has one already.
"""

from __future__ import annotations

import asyncio
from datetime import date, timedelta
from itertools import islice
from sqlite3 import Row
from typing import Any, Final

from pistage import wire
from pistage.core import codec, limits
from pistage.core.commands import versions
from pistage.core.cron import Schedule, days
from pistage.core.cron.backfills import Backfill, TimeState
from pistage.core.cron.timeline import Period, Timeline
from pistage.core.plans.plan import Plan
from pistage.core.plans.scheduled_time import ScheduledTime
from pistage.core.plans.transforms import without_caches, without_date
from pistage.core.values.parameters import from_stored
from pistage.core.wording import displayed
from pistage.errors import Code, PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.planning.commits import Refresh, refusal_of_schedule, scheduled_submission
from pistage.master.planning.manual_runs import with_inputs
from pistage.master.planning.planner import Planner, Submission
from pistage.master.planning.runner_role import needs_editor
from pistage.master.state.queries import schedule_queries
from pistage.master.state.queries.access import dependent_queries
from pistage.value import replace

_DATE_CHARS: Final = len("YYYY-MM-DD")
_DRIFT: Final = timedelta(days=2)  # maximum difference between a period's date and the date of its scheduled time


async def load_schedule(replica: Replica, project: str, name: str) -> tuple[Row, Schedule]:
    """Load a schedule by name, and return its database row and its parsed settings.

    The row includes `source`, the text of the pipeline file. Raises PistageError `not_found` if there is no such
    schedule.
    """
    async with replica.reader.snapshot() as snapshot:
        row = await schedule_queries.schedule(snapshot, project, name, with_source=True)
    return row, codec.from_json(Schedule, row["spec"])


async def load_scheduled_submission(
    replica: Replica, project: str, name: str, refresh: Refresh | None = None
) -> Submission:
    """Load what a schedule runs: its pipeline file or action, with its parameters.

    `refresh` polls the schedule's repository first, if it has one, so that the run gets the latest commit.
    Raises PistageError `not_found` if the schedule does not exist. Raises `conflict` if the Git server no longer serves
    its repository, or if the schedule has stopped because its owner has lost access to the project.
    """
    row, schedule = await load_schedule(replica, project, name)
    if refusal := await refusal_of_schedule(replica, row["id"], refresh):
        raise PistageError(Code.CONFLICT, refusal)
    parameters = from_stored(schedule.parameters, schedule.written)  # `written` keeps spellings such as 3.10
    async with replica.reader.single() as snapshot:
        commit = await schedule_queries.commit_of(snapshot, row["id"])
        if stopped := await dependent_queries.stop_reason_of_schedule(snapshot, row):
            raise PistageError(Code.CONFLICT, f"the schedule has stopped: {stopped}")
    if commit is not None:
        return scheduled_submission(commit, parameters)
    # A schedule from a repository's file has a commit as long as it exists, so it was deleted after `row` was read.
    if row["file"] is not None:
        raise PistageError(Code.NOT_FOUND, f"the schedule {name[:100]!r} was removed just now")
    # The schedule's owner has set the parameters, so they may reference stored secrets (`names_secrets`). With
    # `is_stored`, mistakes that were tolerated when the file was stored remain warnings.
    return Submission(row["source"], row["action"], parameters, row["start_node"], is_stored=True, names_secrets=True)


def last_past_time(row: Row) -> int:
    """Return the latest scheduled time for which a user may start a run of this schedule manually.

    Later times are either in the future, or about to be run by the schedule itself. An enabled schedule has processed
    its times up to `decided_until`.
    """
    return min(wire.now_ms(), row["decided_until"]) if row["is_enabled"] else wire.now_ms()


def requested_time(row: Row, schedule: Schedule, at: str | None) -> ScheduledTime:
    """Compute a manual run's logical date from the schedule's current settings alone, ignoring its stored periods.

    `at` is the past time that the user requested, or None for the current time. Raises PistageError `invalid` unless
    `at` is a past time at which the schedule was to run. For a past time, prefer `load_requested_time`.
    """
    if at is None:
        return days.logical_time(schedule, wire.now_ms())
    nominal = days.parse_scheduled_time(schedule, at)
    time = days.time_of(schedule, row["id"], nominal, is_backfill=True)
    if nominal > last_past_time(row):
        raise PistageError(Code.INVALID, f"{time.at} is in the future", hint="name a past time, or none to run it now")
    return time


async def load_requested_time(replica: Replica, project: str, name: str, at: str | None) -> ScheduledTime:
    """Determine which date a manually started run of a schedule is for (its logical date).

    `at` is the past date or time that the user requested, or None for the current time. A requested time is looked up
    in the schedule's stored history of periods. Raises PistageError `invalid` if `at` matches no past period.
    """
    row, schedule = await load_schedule(replica, project, name)
    if at is None:
        return requested_time(row, schedule, at=None)
    day = days.parse_schedule_date(at[:_DATE_CHARS], "at")
    async with replica.reader.single() as snapshot:
        timeline = await schedule_queries.load_dates(snapshot, row["id"], schedule, day - _DRIFT, day + _DRIFT)
    period = _period_named(timeline, schedule, at, day)
    time = past_time(replica, row["id"], period)
    if period.nominal > last_past_time(row):
        raise PistageError(Code.INVALID, f"{time.at} is in the future", hint="name a past time, or none to run it now")
    return time


def _period_named(timeline: Timeline, schedule: Schedule, text: str, day: date) -> Period:
    """Return the period that a user named with `text`, which is the date `day`, optionally followed by a time.

    A time selects the period that was scheduled for exactly then. If there is none, or no time is given, the date must
    have exactly one period. Raises PistageError `invalid` otherwise.
    """
    has_time = len(text) > _DATE_CHARS
    if has_time:
        at = days.parse_instant(text, schedule)
        # `after` is exclusive and `until` is inclusive, so this range holds only the millisecond `at`.
        exact = next(timeline.periods(day - _DRIFT, day + _DRIFT, after=at - 1, until=at), None)
        if exact:
            return exact
        # No period has this time, as with Monday at 18:00 in the module's example. Use the period of its date instead.
        # `parse_scheduled_time` raises if the time does not match the current cron expression either.
        nominal = days.parse_scheduled_time(schedule, text)
        day = timeline.recurrence.date_of(nominal)
    found = list(islice(timeline.periods(day, day), 2))  # two are enough to tell that the date is ambiguous
    if len(found) == 1:
        return found[0]
    if not found:
        days.parse_scheduled_time(schedule, text)  # raises a specific error if the cron expression has no such date
        # The expression has this date, but it got no period, because periods must not overlap.
        message = f"the run of another date covers {text[:40]}"
        raise PistageError(
            Code.INVALID,
            message,
            hint="list the times with pistage schedule backfill NAME --from DATE --to DATE --dry-run",
        )
    message = f"the schedule has {'no time at' if has_time else 'several times on'} {text[:40]}"
    example = days.local_time(found[0].nominal, found[0].recurrence.timezone)
    raise PistageError(Code.INVALID, message, hint=f"name one, such as {example}, or use a backfill")


def past_time(replica: Replica, schedule_id: str, period: Period) -> ScheduledTime:
    """Return the logical date for a run that backfills a past period of a schedule.

    While some master is too old to support stored schedule intervals, the result uses an older format.
    """
    do_masters_store_periods = replica.command_version >= versions.INTERVALS_SINCE
    return period.scheduled_time(schedule_id, is_backfill=True, is_stored=do_masters_store_periods)


async def load_backfill(replica: Replica, record: Backfill, schedule: Schedule) -> tuple[Backfill, list[Period]]:
    """Work out which past periods of a schedule a new backfill will run.

    `record` describes the requested backfill, and `record.until` is the latest scheduled time that it may include.
    Returns a copy of `record` with the exact time range and the number of runs, and the list of periods to run.

    Raises PistageError if the range is too long. It is also raised if `--only` selects periods by their earlier
    results, and those results have been deleted.
    """
    first, last = date.fromisoformat(record.first_day), date.fromisoformat(record.last_day)
    async with replica.reader.single() as snapshot:
        timeline = await schedule_queries.load_dates(snapshot, record.schedule_id, schedule, first, last)
    found = islice(timeline.periods(first, last, until=record.until), limits.BACKFILL_TIMES_MAX + 1)
    periods = await asyncio.to_thread(list, found)
    if len(periods) > limits.BACKFILL_TIMES_MAX:
        message = f"a backfill covers at most {limits.BACKFILL_TIMES_MAX} times, and {periods[-1].day} is beyond that"
        raise PistageError(Code.INVALID, message, hint="choose a shorter range")
    unknown = [one.day for one in periods if one.state is TimeState.UNKNOWN]
    if record.only and unknown:
        message = f"the results of times up to {unknown[-1]} are no longer known"
        raise PistageError(Code.CONFLICT, message, hint="start after that day, or omit --only to run all times")
    chosen = [one for one in periods if record.chooses(one.state, one.nominal)]  # applies `--only`
    # The backfill runs the times after `cursor`, up to and including `until`. Without periods, that range is empty.
    cursor = periods[0].nominal - 1 if periods else 0
    until = periods[-1].nominal if periods else 0
    return replace(record, cursor=cursor, until=until, total=len(chosen)), chosen


async def with_user_parameters(
    planner: Planner, submission: Submission, project: str, given: dict[str, Any], *, is_editor: bool
) -> Submission:
    """Override a schedule's parameters with a user's values, which are plain data and cannot reference secrets.

    In the result, `from_payload` names the overridden parameters, which makes the planner treat them as plain data.

    A repository's file accepts only its declared inputs. For any other pipeline, the user must be an editor if the
    pipeline allows undeclared parameters at all, or if it is a predefined action.
    """
    if not given:
        return submission
    # With overridden parameters, the run may do different work, so it must not count as the schedule's result for that
    # time. Clearing `schedule_id` detaches the run from the schedule's period.
    if submission.scheduled:
        submission = replace(submission, scheduled=replace(submission.scheduled, schedule_id=""))
    if submission.commit is not None:
        return with_inputs(submission, given)
    schema = await planner.form_schema(submission, project)
    accepts_undeclared_parameters = schema["additionalProperties"]
    if accepts_undeclared_parameters and not is_editor:
        raise needs_editor("a parameter that is not a declared input", "an editor can declare it under 'inputs'")
    if not is_editor and submission.action and (await planner.find_action(submission.action, project)).is_predefined:
        raise needs_editor(f"an input of the predefined action {submission.action!r}", "run it without --with")
    parameters = submission.parameters | given
    return replace(submission, parameters=parameters, from_payload=tuple(given), is_payload_of_editor=is_editor)


def plan_for_manual_run(replica: Replica, submission: Submission, plan: Plan) -> Plan:
    """Adapt a schedule's plan for a manually started run, by setting the date that the run is for.

    If the pipeline comes from a repository and the user has overridden parameters, the run must not affect later runs
    of the branch. The returned plan then uses no caches, and records no task fingerprints, which later runs could use
    to skip tasks.
    """
    if submission.from_payload and submission.commit is not None:  # `from_payload` names the overridden parameters
        plan = replace(without_caches(plan), fingerprints=())
    plan = plan.for_time(submission.scheduled)
    if plan.refusal:  # `for_time` refuses a plan that would deploy for a past date
        raise PistageError(Code.INVALID, displayed(plan.refusal))
    # Older masters cannot store a logical date, so it is removed for them. A backfill keeps its date, and is then
    # refused until all masters are upgraded.
    if plan.is_backfill or replica.command_version >= versions.DATES_SINCE:
        return plan
    return without_date(plan)
