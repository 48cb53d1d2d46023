"""Tests of backfills, which run a schedule for a range of past dates, in simulated time with failing leaders.

They also check the cost per day. The expected dates are computed with `zoneinfo`.
"""

import asyncio
import json
from collections.abc import Callable, Iterator
from datetime import UTC, date, datetime, time, timedelta
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from pistage.core import commands as c
from pistage.core.cron import Schedule, days
from pistage.core.cron.backfills import Backfill
from pistage.core.definition import build_plan
from pistage.core.machine.cluster import restores
from pistage.core.machine.schedule_history import backfill_rows
from pistage.master.triggers.backfills import BackfillTrigger
from pistage.master.triggers.schedules import CronTrigger
from tests.support import nightly
from tests.support.master import simulated_masters

BERLIN = ZoneInfo("Europe/Berlin")
SCHEDULE = Schedule(cron="30 2 * * *", timezone="Europe/Berlin")
TEXT = (
    "name: Orders\nimage: i\nconcurrency: {overflow: cancel-old}\nrun: load {{ .schedule.at }} {{ .schedule.previous }}"
)
NIGHT = int(datetime(2026, 1, 10, 2, 30, tzinfo=BERLIN).timestamp() * 1000)
RUN_S = 2.0


def due_on(day: date) -> str:
    """Return 02:30 on `day` in Berlin: its first occurrence if the clocks show it twice, and 03:00 if they skip it."""
    shown = datetime.combine(day, time(2, 30), BERLIN).astimezone(UTC).astimezone(BERLIN)
    return (shown if shown.hour == 2 else shown.replace(minute=0)).isoformat()


class Master(simulated_masters.Master):
    """A simulated replica and planner, with the real `CronTrigger` and `BackfillTrigger`."""

    def __init__(self, group: simulated_masters.Group) -> None:
        super().__init__(group)
        self.service, parts = self, (self, self)
        self.cron = CronTrigger(*parts, refuse_unless_space=lambda: None, now_ms=group.now_ms)  # type: ignore[arg-type]
        self.backfills = BackfillTrigger(*parts, refuse_unless_space=lambda: None)  # type: ignore[arg-type]

    async def serve(self) -> None:
        await asyncio.gather(self.cron.serve(), self.backfills.serve())

    async def plan_unattended(self, submission: Any, project: str) -> tuple[Any, str]:
        return build_plan(submission.text, actions=lambda _: None, scheduled=submission.scheduled), submission.text


class Group(simulated_masters.Group):
    """A simulated cluster whose runs finish after `RUN_S`."""

    lives_s, pauses_s, deadliness = (20.0, 200.0), (0.5, 3.0), 0.05

    def after_commit(self) -> None:
        for (run_id,) in self.db.execute("SELECT id FROM run WHERE state = 'queued'").fetchall():
            self.loop.call_later(RUN_S, self.apply, c.CancelRun(run_id=run_id, owner="o", reason="it is over"))

    def backfill(self, first: date, count: int, *, parallel: int = 1) -> list[date]:
        new = (c.NewSchedule(id="s", name="Orders", schedule=SCHEDULE),)
        put = c.PutSchedules(
            since=self.now_ms(), project="default", owner="o", definition="O", source=TEXT, schedules=new
        )
        wanted = [first + timedelta(days=number) for number in range(count)]
        cursor, until = days.bounds_of(SCHEDULE, wanted[0], wanted[-1])
        about = {"id": "b", "schedule_id": "s", "owner": "o", "parallel": parallel}
        about |= {"first_day": str(wanted[0]), "last_day": str(wanted[-1])}
        start = c.StartBackfill(backfill=Backfill(cursor=cursor, until=until, **about), fence=self.apply(put).index)
        assert self.apply(start).error is None
        return wanted

    def run_backfill(self) -> Backfill:
        self.elect()
        while not (record := backfill_rows.load(self.db, "s")).is_over:
            assert self.loop.now_s < 5_000, record
            self.loop.run_until(self.loop.now_s + RUN_S)
        return record


@pytest.fixture
def group_of() -> Iterator[Callable[..., Group]]:
    groups: list[Group] = []

    def made(seed: int, **said: bool) -> Group:
        groups.append(Group(Master, seed, NIGHT - 30_000, **said))
        return groups[-1]

    yield made
    for group in groups:
        group.close()


@pytest.mark.parametrize("seed", range(nightly.seeds(1, 10)))
def test_year_of_days_runs_once_in_order_while_leaders_fail(group_of: Any, seed: int) -> None:
    group = group_of(seed)
    wanted = group.backfill(date(2025, 1, 1), 365, parallel=1 + seed % 3)
    record = group.run_backfill()
    sql = "SELECT spec, is_backfill, created_at, sentence(run.reason) FROM run JOIN task ON run_id = id ORDER BY number"
    runs = [(json.loads(spec)["body"]["children"][0]["script"], *rest) for spec, *rest in group.db.execute(sql)]
    scripts = [f"load {due_on(day)} {due_on(day - timedelta(days=1))}" for day in (*wanted, date(2026, 1, 10))]
    assert [script for script, is_backfill, *_ in runs if is_backfill] == scripts[:-1]
    assert {"2025-03-30T03:00:00+02:00", "2025-10-26T02:30:00+02:00"} <= {script.split()[1] for script in scripts}
    ((script, _, created_at, _),) = [run for run in runs if run[1] == 0]
    assert script == scripts[-1] and 0 <= created_at - NIGHT < 10_000 and runs[-1][2] > created_at
    assert {run[3] for run in runs} == {"it is over"}  # no run was cancelled by another run
    assert (record.state, record.started) == ("finished", 365)
    if seed not in nightly.EXPLORED_SEEDS:
        assert group.counts["leader killed"] >= 2


def test_cost_per_day_does_not_grow_with_the_range(group_of: Any) -> None:
    def steps_per_day(count: int) -> float:
        group, steps = group_of(0, is_deadly=False), []
        group.start_ms -= 3_600_000  # before the regular time
        group.backfill(date(2025, 1, 1), count)
        group.db.set_progress_handler(lambda: steps.append(1), 1)
        assert group.run_backfill().started == count
        return len(steps) / count

    few = nightly.seeds(10, 36)
    assert 100 < steps_per_day(10 * few) <= 1.02 * steps_per_day(few)


def test_a_restore_stops_a_backfill(group_of: Any) -> None:
    group = group_of(0, is_deadly=False)
    group.backfill(date(2025, 1, 1), 5)
    restores.avoid_repeats(group.db, group.now_ms())
    group.settle()
    record = backfill_rows.load(group.db, "s")
    assert (record.state, record.started, "restored" in record.reason) == ("stopped", 0, True)
