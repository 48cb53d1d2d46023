"""The backfill trigger: on the leader, proposes the next run of each backfill that has room for one.

It has a loop of its own, so that planning an old day never delays the times of `cron.py`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from pistage import wire
from pistage.core.commands import Fire, FirePlan, FireSchedules
from pistage.core.cron import CronError, Schedule
from pistage.core.cron.backfills import Backfill, TimeState
from pistage.core.cron.days import slots_between, time_of
from pistage.errors import TRANSIENT_CODES, PistageError
from pistage.master.group.due_work import DueWork
from pistage.master.group.replica import Replica
from pistage.master.planning.planner import Planner
from pistage.master.planning.scheduled import load_scheduled_submission, plan_by_hand
from pistage.master.state.queries import schedule_queries
from pistage.master.state.queries.schedule_queries import DueBackfill
from pistage.value import replace

log = logging.getLogger(__name__)


class BackfillTrigger:
    """Run `serve` while this master leads. The next leader continues at the cursor of each backfill."""

    def __init__(self, replica: Replica, planner: Planner, *, refuse_unless_space: Callable[[], None]) -> None:
        self._replica, self._planner, self._refuse_unless_space = replica, planner, refuse_unless_space
        self._work = DueWork(
            replica, self._fire_due, is_new=lambda outcome: bool(outcome.schedules), waiting="backfills wait"
        )

    async def serve(self) -> None:
        """Start the runs of backfills, until cancelled."""
        await self._work.serve()

    async def _fire_due(self) -> bool:
        async with self._replica.reader.single() as snapshot:
            due = await schedule_queries.due_backfills(snapshot)
        return any([await self._fire(one) for one in due])

    async def _fire(self, due: DueBackfill) -> bool:
        """Run the next time, or end the backfill: with a reason if it cannot go on. False if it has to wait."""
        self._refuse_unless_space()
        record = due.record
        fire = Fire(schedule_id=record.schedule_id, fence=due.fence, after=record.cursor, nominal=0, backfill=record.id)
        try:
            nominal, state = await self._next_time(record, due.schedule)
            if state is TimeState.RUNNING:  # two runs of one time would write the same data
                return False
            plans = () if nominal is None else (await self._plan(due, nominal),)
            made = fire if nominal is None else replace(fire, nominal=nominal, plan=0, run_id=wire.new_id())
            await self._replica.propose(FireSchedules(plans=plans, fires=(made,)))
        except (PistageError, CronError) as refusal:
            if isinstance(refusal, PistageError) and refusal.code in TRANSIENT_CODES:
                raise
            log.warning("schedule=%s the backfill stops: %s", due.name, refusal)
            await self._replica.propose(FireSchedules(plans=(), fires=(replace(fire, reason=str(refusal)),)))
        return True

    async def _next_time(self, record: Backfill, schedule: Schedule) -> tuple[int | None, TimeState]:
        """The first time after the cursor that the backfill chooses, with its result so far."""
        for slot in slots_between(schedule, record.cursor, record.until):
            async with self._replica.reader.single() as snapshot:
                ((state, _),) = await schedule_queries.results_of(snapshot, record.schedule_id, [slot])
            if record.chooses(state):
                return slot.nominal, state
        return None, TimeState.MISSING

    async def _plan(self, due: DueBackfill, nominal: int) -> FirePlan:
        time = time_of(due.schedule, due.record.schedule_id, nominal, is_backfill=True)
        submission = replace(await load_scheduled_submission(self._replica, due.project, due.name), scheduled=time)
        found = await self._planner.plan_unattended(submission, due.project)
        if isinstance(found, PistageError):
            raise found
        return FirePlan(plan=plan_by_hand(self._replica, submission, found[0].plan), source=found[1])
