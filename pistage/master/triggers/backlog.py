"""The backlog of schedules with `catch_up: all`: keeps the state machine from skipping any of their times."""

from __future__ import annotations

from pistage.core import limits
from pistage.core.cron import CatchUp, Overlap
from pistage.core.machine.runs import concurrency, untrusted
from pistage.core.machine.triggers.schedules import own_group
from pistage.core.plans.plan import Overflow, Plan
from pistage.master.consensus.replica import Replica
from pistage.master.state.queries import schedule_queries
from pistage.master.state.queries.schedule_queries import EnabledSchedule
from pistage.value import replace


class Backlog:
    """Counts the room in concurrency groups for one round of fires.

    The state machine skips a time if SCHEDULE_QUEUED_MAX runs wait. So the leader leaves further times undecided until
    there is room (back-pressure).
    """

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._group_of: dict[str, str] = {}  # by the id of a schedule whose runs queue
        self._room: dict[str, int] = {}  # by group, which schedules may share

    async def admit(self, about: EnabledSchedule, plan: Plan, *, is_late: bool) -> Plan:
        """The plan for the due times of a schedule. Call it before `has_room` and `take`.

        `overlap: skip` would drop all missed times but the first. Release 0.3.0 stored it by default, so it is
        suspended from a time that `is_late` until the queue is empty: the plan then names a group that queues.
        """
        overlap = about.schedule.overlap
        if about.schedule.catch_up is not CatchUp.ALL or plan.refusal:
            return plan
        group = plan.concurrency or own_group(about.name, overlap)
        stored = concurrency.stored_group(untrusted.group_space(about.project, None, about.repository_id), group)
        assert stored is not None, "there is a group"
        async with self._replica.reader.single() as snapshot:
            waiting, is_catching_up = await schedule_queries.queue_of(snapshot, stored)
        if plan.concurrency is None and overlap is Overlap.SKIP and (is_late or is_catching_up):
            group = own_group(about.name, Overlap.QUEUE)
            plan = replace(plan, concurrency=group)
        if group.overflow is Overflow.QUEUE:
            self._group_of[about.id] = stored
            self._room[stored] = limits.SCHEDULE_QUEUED_MAX - waiting
        return plan

    def has_room(self, schedule_id: str) -> bool:
        """Whether the next time of a schedule may be decided now."""
        return schedule_id not in self._group_of or self._room[self._group_of[schedule_id]] > 0

    def take(self, schedule_id: str) -> None:
        """Count a new run of a schedule."""
        if schedule_id in self._group_of:
            self._room[self._group_of[schedule_id]] -= 1
