"""Slows down a schedule that is catching up on missed runs (`catch_up: all`), so that its queue does not overflow and
cause runs to be skipped.
"""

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
    """Tracks how many more scheduled runs each concurrency group can queue, while the leader starts one batch of due
    runs.

    The state machine skips a scheduled run if `SCHEDULE_QUEUED_MAX` runs are already waiting. To avoid that, the leader
    postpones further runs until there is capacity.
    """

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._group_of: dict[str, str] = {}  # concurrency group by schedule id, for schedules whose runs queue
        self._room: dict[str, int] = {}  # free capacity by concurrency group, which schedules may share

    async def admit(self, about: EnabledSchedule, plan: Plan, *, is_late: bool) -> Plan:
        """Determine how many runs a schedule can still queue, and return the plan that those runs should use.

        Call this before `has_room` and `take`.

        Normally `plan` is returned unchanged. The exception is a schedule with both `catch_up: all` and `overlap:
        skip`, which release 0.3.0 stored by default. Skipping overlapping runs would drop all missed runs except the
        first. While such a schedule catches up, the plan therefore gets a concurrency group that queues the runs.
        Catching up starts with the first overdue run (`is_late`) and lasts until the queue is empty.
        """
        overlap = about.schedule.overlap
        if about.schedule.catch_up is not CatchUp.ALL or plan.refusal:
            return plan
        group = plan.concurrency or own_group(about.name, overlap)
        namespace = untrusted.group_namespace(about.project, stranger=None, repository_id=about.repository_id)
        group_key = concurrency.stored_group(namespace, group)  # the group's name in the database
        assert group_key is not None, "there is a group"
        async with self._replica.reader.single() as snapshot:
            waiting, is_catching_up = await schedule_queries.queue_of(snapshot, group_key)
        would_skip = plan.concurrency is None and overlap is Overlap.SKIP
        if would_skip and (is_late or is_catching_up):  # the schedules of release 0.3.0; see above
            group = own_group(about.name, Overlap.QUEUE)
            plan = replace(plan, concurrency=group)
        if group.overflow is Overflow.QUEUE:
            self._group_of[about.id] = group_key
            self._room[group_key] = limits.SCHEDULE_QUEUED_MAX - waiting
        return plan

    def has_room(self, schedule_id: str) -> bool:
        """Return whether another run of this schedule can be queued without exceeding the limit on waiting runs."""
        return schedule_id not in self._group_of or self._room[self._group_of[schedule_id]] > 0

    def take(self, schedule_id: str) -> None:
        """Reserve one slot in a schedule's run queue, for a run that is about to be started."""
        if schedule_id in self._group_of:
            self._room[self._group_of[schedule_id]] -= 1
