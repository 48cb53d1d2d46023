"""What a schedule submits when a person runs it: now, or for one of its past times."""

from __future__ import annotations

from sqlite3 import Row
from typing import Any

from pistage import wire
from pistage.core import codec
from pistage.core.commands import versions
from pistage.core.cron import Schedule, days
from pistage.core.plans.changes import without_caches, without_date
from pistage.core.plans.plan import Plan
from pistage.core.plans.scheduled_time import ScheduledTime
from pistage.core.values.parameters import from_stored
from pistage.errors import Code, PistageError
from pistage.master.group.replica import Replica
from pistage.master.planning.commits import Refresh, refusal_of_schedule, scheduled_submission
from pistage.master.planning.manual_runs import with_inputs
from pistage.master.planning.planner import Planner, Submission
from pistage.master.planning.runners import needs_editor
from pistage.master.state.queries import schedule_queries
from pistage.master.state.queries.access import dependent_queries
from pistage.value import replace


async def load_schedule(replica: Replica, project: str, name: str) -> tuple[Row, Schedule]:
    """The row of a schedule, with its `source`, and its settings. PistageError `not_found`."""
    async with replica.reader.snapshot() as snapshot:
        row = await schedule_queries.schedule(snapshot, project, name, with_source=True)
    return row, codec.from_json(Schedule, row["spec"])


async def load_scheduled_submission(
    replica: Replica, project: str, name: str, refresh: Refresh | None = None
) -> Submission:
    """What a schedule submits at its times. PistageError `not_found`, or `conflict` if it may not run."""
    row, schedule = await load_schedule(replica, project, name)
    if refusal := await refusal_of_schedule(replica, row["id"], refresh):
        raise PistageError(Code.CONFLICT, refusal)
    parameters = from_stored(schedule.parameters, schedule.written)
    async with replica.reader.single() as snapshot:
        commit = await schedule_queries.commit_of(snapshot, row["id"])
        if stopped := await dependent_queries.stop_reason_of_schedule(snapshot, row):
            raise PistageError(Code.CONFLICT, f"the schedule has stopped: {stopped}")
    if commit is not None:
        return scheduled_submission(commit, parameters)
    if row["file"] is not None:
        raise PistageError(Code.NOT_FOUND, f"the schedule {name[:100]!r} was removed just now")
    return Submission(row["source"], row["action"], parameters, row["start_node"], is_stored=True, names_secrets=True)


def last_past_time(row: Row) -> int:
    """Up to when people may run the times of a schedule. Later ones are left to the schedule itself."""
    return min(wire.now_ms(), row["decided_until"]) if row["is_enabled"] else wire.now_ms()


def time_asked_for(row: Row, schedule: Schedule, at: str | None) -> ScheduledTime:
    """The logical date of a run by hand: now, or the past time that `at` names. PistageError `invalid`."""
    if at is None:
        return days.logical_time(schedule, wire.now_ms())
    nominal = days.time_named(schedule, at)
    time = days.time_of(schedule, row["id"], nominal, is_backfill=True)
    if nominal > last_past_time(row):
        raise PistageError(Code.INVALID, f"{time.at} is still to come", hint="name a past time, or none to run it now")
    return time


async def with_given(
    planner: Planner, submission: Submission, project: str, given: dict[str, Any], *, is_editor: bool
) -> Submission:
    """The submission with a person's values in place of the schedule's. They stay text, and name no secret."""
    if not given:
        return submission
    # Other values may do other work, so the run does not decide the result of its time.
    submission = replace(submission, scheduled=submission.scheduled and replace(submission.scheduled, schedule_id=""))
    if submission.commit is not None:
        return with_inputs(submission, given)
    schema = await planner.form_schema(submission, project)
    if schema["additionalProperties"] and not is_editor:
        raise needs_editor("a parameter that is no declared input", "an editor can declare it under 'inputs'")
    if not is_editor and submission.action and (await planner.find_action(submission.action, project)).is_predefined:
        raise needs_editor(f"an input of the predefined action {submission.action!r}", "run it without --with")
    return replace(submission, parameters=submission.parameters | given, from_payload=tuple(given))


def plan_by_hand(replica: Replica, submission: Submission, plan: Plan) -> Plan:
    """The plan with the logical date of its submission. A person's values leave nothing for later runs of a branch."""
    if submission.from_payload and submission.commit is not None:
        plan = replace(without_caches(plan), fingerprints=())
    plan = plan.for_time(submission.scheduled)
    if plan.refusal:
        raise PistageError(Code.INVALID, plan.refusal)
    # While a master is too old, the replica refuses a backfill.
    return plan if plan.is_backfill or replica.command_version >= versions.DATES_SINCE else without_date(plan)
