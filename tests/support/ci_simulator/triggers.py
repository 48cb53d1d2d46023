"""Drives the leader's real triggers one round at a time: schedules, backfills and `after` rules."""

from __future__ import annotations

from dataclasses import replace
from datetime import date
from typing import Any

from pistage import wire
from pistage.core import commands as c
from pistage.core.cron import days
from pistage.core.cron.backfills import Backfill
from pistage.core.trigger_settings import After, AfterRule, Ending
from pistage.errors import PistageError
from pistage.master.planning import scheduled
from pistage.master.state.queries import schedule_queries
from pistage.master.triggers.afters import AfterRunsTrigger
from pistage.master.triggers.backfills import BackfillTrigger
from pistage.master.triggers.schedules import CronTrigger
from tests.support.ci_simulator.leader import Leader

_ABOUT = {"project": "default", "owner": "cluster"}


class SimTriggers:
    """The triggers of a repository with at most one schedule. Each round uses new instances, as after an election."""

    def __init__(self, leader: Leader) -> None:
        self._leader: Any = leader

    async def start_due_runs(self) -> bool:
        """Start the due runs of backfills and `after` rules. Return whether there were any."""
        triggers = (BackfillTrigger, AfterRunsTrigger)
        made = (one(self._leader, self._leader.planner, refuse_unless_space=lambda: None) for one in triggers)
        return any([await one._fire_due() for one in made])

    async def fire_schedules(self) -> None:
        """Decide the scheduled times up to the leader's clock."""
        leader = self._leader
        clocks = {"now_ms": leader.now_ms, "boottime_ms": leader.now_ms}
        trigger = CronTrigger(leader, leader.planner, refuse_unless_space=lambda: None, **clocks)
        async with leader.snapshot() as snapshot:
            await trigger._add(await schedule_queries.enabled(snapshot))
        await trigger._fire_due()

    def put_after(self, name: str, source: str, upstream: str, state: str) -> None:
        """Register a pipeline that follows the runs of `upstream` that end in `state`."""
        rule = AfterRule(afters=(After(pipeline=upstream, state=Ending(state)),))
        command = c.PutAfter(**_ABOUT, id=wire.new_id(), definition=name, rule=rule, source=source)
        assert self._leader.apply(command).error is None

    async def run_day(self, day: date, run_id: str, given: dict[str, str]) -> bool:
        """Run one past day with other parameters, as `schedule run --at` does. Return whether it was accepted."""
        leader = self._leader
        for (name,) in leader.rows("SELECT name FROM schedule"):
            try:
                row, schedule = await scheduled.load_schedule(leader, "default", name)
                time = days.time_of(
                    schedule, row["id"], days.parse_scheduled_time(schedule, day.isoformat()), is_backfill=True
                )
                submission = replace(await scheduled.load_scheduled_submission(leader, "default", name), scheduled=time)
                submission = await scheduled.with_user_parameters(
                    leader.planner, submission, "default", given, is_editor=True
                )
                planned, source = await leader.planner.plan(submission, "default")
                plan = scheduled.plan_for_manual_run(leader, submission, planned.plan)
                await leader.propose(c.SubmitRun(**_ABOUT, run_id=run_id, schedule=name, plan=plan, source=source))
            except PistageError:  # the pipeline deploys, or that day is running
                return False
            return True
        return False

    async def backfill(self, first: date, last: date, parallel: int) -> bool:
        """Start a backfill, and return whether it was accepted."""
        for (name,) in self._leader.rows("SELECT name FROM schedule"):
            row, schedule = await scheduled.load_schedule(self._leader, "default", name)
            cursor, until = days.bounds_of(schedule, first, last)
            record = Backfill(
                id=wire.new_id(),
                schedule_id=row["id"],
                owner="cluster",
                first_day=first.isoformat(),
                last_day=last.isoformat(),
                parallel=parallel,
                cursor=cursor,
                until=until,
            )
            return self._leader.apply(c.StartBackfill(backfill=record, fence=row["fence"])).error is None
        return False
