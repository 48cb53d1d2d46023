"""Commands that set, pause and delete schedules, and decide their times."""

from __future__ import annotations

from typing import Annotated, Literal

from pistage.core.cron.backfills import Backfill
from pistage.core.cron.schedules import Schedule
from pistage.core.field_versions import Since
from pistage.core.notices import Notify
from pistage.core.plans.plan import Plan
from pistage.core.plans.scheduled_time import ScheduledTime
from pistage.value import Frozen, Tagged


class NewSchedule(Frozen):
    """A schedule of a definition. `id` is used if there is no schedule of that name yet."""

    id: str
    name: str
    schedule: Schedule


class PutSchedules(Tagged, tag="put_schedules"):
    """Set the schedules of a definition, and delete its other ones.

    They run `source`, or, if that is empty, the newest version of `action` at the time. Times before `since`, by the
    clock of the leader, are skipped.
    """

    at: int = 0
    since: int
    project: str
    owner: str
    definition: str
    schedules: tuple[NewSchedule, ...]
    source: str = ""
    action: str | None = None
    start_node: str | None = None


class DeleteSchedule(Tagged, tag="delete_schedule"):
    """Delete a schedule. Its runs stay."""

    at: int = 0
    project: str
    name: str


class EnableSchedule(Tagged, tag="enable_schedule"):
    """Pause a schedule, or resume it from `since` on; times during the pause are skipped."""

    at: int = 0
    since: int
    project: str
    name: str
    is_enabled: bool


class Fire(Frozen):
    """Decides one time of a schedule, or several missed ones up to `until`.

    `nominal` is the time, milliseconds UTC. Only the leader computes it, since masters may have different rules for a
    time zone. With a `plan`, an index into those of the command, a run is made, unless the schedule's `overlap`
    prevents it. Without one, `reason` says why there is no run. Refused unless `fence` is that of the schedule's last
    change, and its times are decided up to exactly `after`: otherwise times in between would be skipped silently.

    For a `backfill`, given by its id, `after` is its cursor. Without a plan it has no time left, or stops for `reason`.
    """

    schedule_id: str
    fence: int
    after: int
    nominal: int
    plan: int | None = None
    run_id: str = ""
    until: int | None = None
    count: int | None = 1  # None: more than were counted
    outcome: Literal["missed", "failed"] = "missed"  # if there is no plan
    is_covered: Annotated[bool, Since(6)] = False  # it has no plan because another run has its date
    reason: str = ""
    pipeline: Annotated[str, Since(5)] = ""  # this and its `notify` are for the notices of times that were missed
    notify: Annotated[tuple[Notify, ...], Since(5)] = ()
    scheduled: Annotated[ScheduledTime | None, Since(5)] = None  # for a plan that serves several times
    backfill: Annotated[str, Since(5)] = ""


class FirePlan(Frozen):
    """A plan for some of the fires, and its document; "" if that is the schedule's own."""

    plan: Plan
    source: str = ""


class FireSchedules(Tagged, tag="fire_schedules"):
    """Decide times of schedules. Each may be refused on its own, for example if it was decided before."""

    at: int = 0
    plans: tuple[FirePlan, ...]
    fires: tuple[Fire, ...]

    def __post_init__(self) -> None:
        # Checked before the command is proposed, since it would stop every master that applies it.
        if not all(fire.plan is None or 0 <= fire.plan < len(self.plans) for fire in self.fires):
            raise ValueError("a fire has no plan")


class StartBackfill(Tagged, tag="start_backfill", since=5):
    """Start a backfill. Refused unless `fence` is that of its schedule's last change, and the previous one is over."""

    at: int = 0
    backfill: Backfill
    fence: int


class CancelBackfill(Tagged, tag="cancel_backfill", since=5):
    """Cancel the backfill of a schedule, and its unfinished runs."""

    at: int = 0
    schedule_id: str
    owner: str


ScheduleCommand = PutSchedules | DeleteSchedule | EnableSchedule | FireSchedules | StartBackfill | CancelBackfill
