"""Raft commands that create, pause and delete cron schedules, process their occurrences ("fires"), and control
backfills.
"""

from __future__ import annotations

from typing import Annotated, Literal

from pistage.core.access import KnownBy
from pistage.core.cron.backfills import Backfill
from pistage.core.cron.schedules import Schedule
from pistage.core.field_versions import CreateKey, Since
from pistage.core.notices import Notify
from pistage.core.plans.plan import Plan
from pistage.core.plans.scheduled_time import ScheduledTime
from pistage.value import Frozen, Tagged


class NewSchedule(Frozen):
    """A schedule declared for a pipeline. `id` is used only if no schedule with this name exists yet."""

    id: str
    name: str
    schedule: Schedule


class PutSchedules(Tagged, tag="put_schedules"):
    """Replace all schedules of a pipeline.

    `source` is the text of the pipeline file to run. If `source` is empty, each run uses the then latest version of the
    registered action `action`. Scheduled times before `since`, on the leader's clock, get no run.
    """

    at: int = 0
    since: int
    project: str
    owner: str
    definition: str  # the pipeline's name
    schedules: tuple[NewSchedule, ...]
    source: str = ""
    action: str | None = None
    start_node: str | None = None
    known_by: KnownBy = ()
    create_key: CreateKey = ""


class DeleteSchedule(Tagged, tag="delete_schedule"):
    """Delete a schedule. Its runs are retained."""

    at: int = 0
    project: str
    name: str


class EnableSchedule(Tagged, tag="enable_schedule"):
    """Pause a schedule, or resume it from `since`. Occurrences during the pause are skipped."""

    at: int = 0
    since: int
    project: str
    name: str
    is_enabled: bool


class Fire(Frozen):
    """The leader's decision on whether to create a run for one scheduled time of a schedule.

    `nominal` is the scheduled time in milliseconds UTC. Only the leader computes this time, because masters may have
    different time zone data. One decision can also cover several missed times, up to `until`.

    `plan` selects the pipeline to run, as an index into the plans of the `FireSchedules` command. A run is created
    unless the schedule's `overlap` policy prevents that. If `plan` is None, `reason` explains why there is no run.

    Two checks prevent scheduled times from being skipped silently. `fence` must match the schedule's latest change, and
    the schedule must have been processed up to exactly the time `after`.

    For a backfill, which runs past dates, `backfill` holds the backfill's id, and `after` is the backfill's progress. A
    `plan` of None then means that the backfill has no dates left, or stops because of `reason`.
    """

    schedule_id: str
    fence: int
    after: int
    nominal: int
    plan: int | None = None
    run_id: str = ""
    until: int | None = None
    count: int | None = 1  # None if there were too many to count
    outcome: Literal["missed", "failed"] = "missed"  # used if there is no plan
    is_covered: Annotated[bool, Since(6)] = False  # there is no plan because another run covers this logical date
    reason: str = ""
    # `pipeline` and `notify` are used for notifications about missed occurrences.
    pipeline: Annotated[str, Since(5)] = ""
    notify: Annotated[tuple[Notify, ...], Since(5)] = ()
    scheduled: Annotated[ScheduledTime | None, Since(5)] = None  # set if several occurrences share one plan
    backfill: Annotated[str, Since(5)] = ""


class FirePlan(Frozen):
    """The expanded pipeline (plan) to execute for one or more scheduled runs in a `FireSchedules` command.

    `source` is the text of the pipeline file from which the plan was made. `source` is "" if the schedule already
    stores that file.
    """

    plan: Plan
    source: str = ""


class FireSchedules(Tagged, tag="fire_schedules"):
    """Create the runs of schedules whose time has come, or record why a scheduled time gets no run.

    Each entry of `fires` is the leader's decision for a scheduled time. An entry can be rejected individually, for
    example if that time was already processed.
    """

    at: int = 0
    plans: tuple[FirePlan, ...]
    fires: tuple[Fire, ...]

    def __post_init__(self) -> None:
        # Reject an invalid plan index before the command is proposed, because it would crash every master that applies
        # the command.
        if not all(fire.plan is None or 0 <= fire.plan < len(self.plans) for fire in self.fires):
            raise ValueError("an occurrence refers to a plan that is not in the command")


class StartBackfill(Tagged, tag="start_backfill", since=5):
    """Start a backfill, which runs a schedule for a range of past dates.

    Rejected if the schedule's previous backfill has not finished, or if the schedule has changed since the leader read
    it, which `fence` detects.
    """

    at: int = 0
    backfill: Backfill
    fence: int


class CancelBackfill(Tagged, tag="cancel_backfill", since=5):
    """Cancel the backfill of a schedule, and its unfinished runs."""

    at: int = 0
    schedule_id: str
    owner: str


ScheduleCommand = PutSchedules | DeleteSchedule | EnableSchedule | FireSchedules | StartBackfill | CancelBackfill
