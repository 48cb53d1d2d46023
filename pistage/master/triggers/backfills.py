"""The backfill trigger: the leader proposes the next run of each backfill that is below its concurrency limit.

It has its own loop, so that planning runs for past dates never delays the regular runs of `schedules`.

A `Period` is one occurrence of a schedule, such as one day of a daily schedule. Its `nominal` is its scheduled time. A
period is "stored" if it was saved with a run. A timeline computes the other periods from the cron expression.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from datetime import date
from typing import Final

from pistage import wire
from pistage.core.commands import Fire, FirePlan, FireSchedules
from pistage.core.cron import CronError, Schedule
from pistage.core.cron.backfills import Backfill, TimeState
from pistage.core.cron.timeline import Period
from pistage.errors import TRANSIENT_CODES, PistageError
from pistage.master.consensus.due_work import DueWork
from pistage.master.consensus.replica import Replica
from pistage.master.planning.manual_runs import with_actor
from pistage.master.planning.planner import Planner
from pistage.master.planning.scheduled import load_scheduled_submission, past_time, plan_for_manual_run
from pistage.master.state.queries import schedule_queries
from pistage.master.state.queries.schedule_queries import DueBackfill
from pistage.value import replace

log = logging.getLogger(__name__)

_READ_AT_ONCE: Final = 8  # stored periods loaded per query


class BackfillTrigger:
    """Starts the runs of backfills, which run a schedule for past dates. Run `serve` while this master is the leader.

    Each backfill's progress is replicated, so a new leader continues where the previous one stopped.
    """

    def __init__(self, replica: Replica, planner: Planner, *, refuse_unless_space: Callable[[], None]) -> None:
        self._replica = replica
        self._planner = planner
        self._refuse_unless_space = refuse_unless_space
        # The loop calls `_fire_due`. `is_new` wakes it after each Raft command that has changed a schedule.
        self._work = DueWork(
            replica, self._fire_due, is_new=lambda outcome: bool(outcome.schedules), waiting="backfills are delayed"
        )

    async def serve(self) -> None:
        """Start the runs of backfills, until cancelled."""
        await self._work.serve()

    async def _fire_due(self) -> bool:
        async with self._replica.reader.single() as snapshot:
            due = await schedule_queries.due_backfills(snapshot)
        return any([await self._fire(one) for one in due])

    async def _fire(self, due: DueBackfill) -> bool:
        """Start a backfill's next run, or finish the backfill, with a reason if it cannot continue.

        Returns False if the backfill has to wait.
        """
        self._refuse_unless_space()
        record = due.record
        # A `Fire` tells the state machine what to do next. This one has no plan and no scheduled time (`nominal`), so
        # it ends the backfill. To start a run instead, a copy with those fields is proposed. With `fence` and `after`,
        # the state machine checks that neither the schedule nor the backfill's progress has changed meanwhile.
        fire = Fire(schedule_id=record.schedule_id, fence=due.fence, after=record.cursor, nominal=0, backfill=record.id)
        try:
            period = await self._next_period(record, due.schedule)
            if period is None:
                await self._replica.propose(FireSchedules(plans=(), fires=(fire,)))
            elif period.state is TimeState.RUNNING:  # two runs would write the same data
                return False
            else:
                plans = (await self._plan(due, period),)
                with_run = replace(fire, nominal=period.nominal, plan=0, run_id=wire.new_id())  # 0 indexes `plans`
                await self._replica.propose(FireSchedules(plans=plans, fires=(with_run,)))
        except (PistageError, CronError) as refusal:
            if isinstance(refusal, PistageError) and refusal.code in TRANSIENT_CODES:
                raise
            log.warning("schedule=%s backfill stopped: %s", due.name, refusal)
            await self._replica.propose(FireSchedules(plans=(), fires=(replace(fire, reason=str(refusal)),)))
        return True

    async def _next_period(self, record: Backfill, schedule: Schedule) -> Period | None:
        """Return the next past period of a schedule that a backfill should run, or None if none is left.

        `record` is the backfill. The search starts after `record.cursor`, the scheduled time that the backfill has
        reached.
        """
        first = date.fromisoformat(record.first_day)
        last = date.fromisoformat(record.last_day)
        after = record.cursor
        # Search in windows, each of which has at most `_READ_AT_ONCE` stored periods.
        while after < record.until:
            async with self._replica.reader.single() as snapshot:
                timeline = await schedule_queries.load_timeline(
                    snapshot, record.schedule_id, schedule, after, record.until, count=_READ_AT_ONCE
                )
            is_last_window = len(timeline.stored) < _READ_AT_ONCE
            until = record.until if is_last_window else min(record.until, timeline.stored[-1].nominal)
            for period in timeline.periods(first, last, after=after, until=until):
                if record.chooses(period.state, period.nominal):
                    return period
            after = until
        return None

    async def _plan(self, due: DueBackfill, period: Period) -> FirePlan:
        time = past_time(self._replica, due.record.schedule_id, period)
        submission = replace(await load_scheduled_submission(self._replica, due.project, due.name), scheduled=time)
        submission = await with_actor(self._replica, submission, due.project, due.record.owner)
        found = await self._planner.plan_unattended(submission, due.project)
        if isinstance(found, PistageError):
            raise found
        planned, source = found
        return FirePlan(plan=plan_for_manual_run(self._replica, submission, planned.plan), source=source)
