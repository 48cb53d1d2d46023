"""Simulates years of a schedule that is edited, renamed, paused and backfilled, while leaders fail.

The state machine and the three triggers are real. The oracle sees only what steps see, a date and an interval, and
whether it let each run succeed. It knows nothing about cron expressions.
"""

import asyncio
from collections import Counter
from collections.abc import Coroutine
from dataclasses import dataclass, field
from datetime import date, datetime, timedelta
from itertools import pairwise
from types import SimpleNamespace
from typing import Any

from pistage.core import codec
from pistage.core import commands as c
from pistage.core.cron import CatchUp, Schedule
from pistage.core.cron.backfills import Backfill
from pistage.core.machine.cluster import restores
from pistage.core.machine.schedule_history import backfill_rows
from pistage.core.plans.plan import Plan
from pistage.core.repositories.commits import StoredCommit
from pistage.core.trigger_settings import After, AfterRule
from pistage.master.planning.scheduled import load_backfill
from pistage.master.state.queries import schedule_queries
from pistage.master.triggers.afters import AfterRunsTrigger
from pistage.master.triggers.backfills import BackfillTrigger
from pistage.master.triggers.schedules import CronTrigger
from pistage.value import replace
from tests.support.core.cron.edits import DAILY, MIXED, ZONES
from tests.support.core.machine.cluster import DONE, FAILED, Cluster
from tests.support.core.machine.snapshot import Snapshot
from tests.support.core.plans import a_plan
from tests.support.master import simulated_masters
from tests.support.master.repositories import NAME, NOWHERE, Repository, a_push

DAY_S = 86_400
START_MS = int(datetime.fromisoformat("2025-01-10T12:00:00Z").timestamp() * 1000)
PLANS = {name: replace(a_plan(), name=name) for name in ("Extract", "Load")}


@dataclass
class Load:
    """One scheduled run as its steps saw it. It is complete once its downstream run has succeeded too."""

    day: date
    since: int
    until: int
    is_backfill: bool
    is_complete: bool = False
    is_open: bool = True


def instant(text: str) -> int:
    return int(datetime.fromisoformat(text).timestamp() * 1000)


def merged(intervals: list[tuple[int, int]]) -> list[tuple[int, int]]:
    """Join the intervals that touch."""
    found: list[tuple[int, int]] = []
    for since, until in sorted(intervals):
        if found and found[-1][1] == since:
            found[-1] = (found[-1][0], until)
        else:
            found.append((since, until))
    return found


@dataclass
class Oracle:
    """Records every run by its interval, and checks what Pistage reports."""

    loads: dict[tuple[int, int], Load] = field(default_factory=dict)

    def note(self, load: Load) -> None:
        earlier = self.loads.get((load.since, load.until))
        assert load.since < load.until, f"an empty interval: {load}"
        assert earlier is None or earlier.day == load.day, f"the date of an interval changed: {earlier}, {load}"
        assert earlier is None or not earlier.is_open, f"an interval runs twice at once: {load}"
        self.loads[load.since, load.until] = load

    def check(self, reported: list[tuple[int, int]]) -> None:
        """Check that nothing overlaps, and that exactly the gaps and failures between the runs are reported."""
        ordered = sorted(self.loads)
        for one, other in pairwise(ordered):
            assert one[1] <= other[0], f"an overlap: {self.loads[one]}, {self.loads[other]}"
        gaps = [(one[1], other[0]) for one, other in pairwise(ordered) if one[1] < other[0]]
        gaps += [key for key in ordered if not self.loads[key].is_complete]
        first, last = ordered[0][0], ordered[-1][1]
        inside = [(since, until) for since, until in reported if first <= since and until <= last]
        wrong = set(merged(inside)) ^ set(merged(gaps))
        assert not wrong, f"the reported gaps are not the real ones: {wrong}"

    def check_complete(self, *, is_daily: bool) -> None:
        """Check that everything was loaded, and by a daily schedule each date exactly once."""
        self.check([])
        if is_daily:
            dates = [self.loads[key].day for key in sorted(self.loads)]
            wrong = [pair for pair in pairwise(dates) if pair[1] - pair[0] != timedelta(days=1)]
            assert not wrong, f"dates are skipped or repeated: {wrong}"


class Master(simulated_masters.Master):
    """A fake replica and planner for the real triggers."""

    def __init__(self, group: simulated_masters.Group) -> None:
        super().__init__(group)
        self.service = self
        parts: Any = (self, self)
        self.triggers = (
            CronTrigger(*parts, refuse_unless_space=lambda: None, now_ms=group.now_ms, boottime_ms=group.now_ms),
            BackfillTrigger(*parts, refuse_unless_space=lambda: None),
            AfterRunsTrigger(*parts, refuse_unless_space=lambda: None),
        )

    async def serve(self) -> None:
        await asyncio.gather(*(trigger.serve() for trigger in self.triggers))

    async def plan_unattended(self, submission: Any, project: str) -> tuple[Any, str]:
        return SimpleNamespace(
            plan=PLANS[submission.text.split()[1]], secrets={}, has_optional_secrets=False
        ), submission.text


class History(simulated_masters.Group):
    """A history of the schedule `Extract` and its downstream pipeline `Load`.

    Odd seeds define it in a repository's file.
    """

    lives_s, pauses_s, deadliness = (20.0 * DAY_S, 90.0 * DAY_S), (0.5, 3.0, 3.0, 3_600.0, 3.0 * DAY_S), 0.005

    def __init__(self, seed: int, *, is_daily: bool) -> None:
        super().__init__(Master, seed, START_MS)
        # A float that spans years cannot resolve nanoseconds.
        self.loop._clock_resolution = 1e-6  # type: ignore[attr-defined]
        self.oracle, self.reached, self.is_daily = Oracle(), Counter[str](), is_daily
        self.failure_rate, self.file, self.seen, self.parallel = 0.03, 0, 0, 1
        self.load_of: dict[str, Load] = {}
        self.schedule = Schedule(cron=DAILY[0], catch_up=self.rng.choice(list(CatchUp)))
        self.agent = Cluster()
        self.agent.db, self.agent.apply = self.db, self.apply  # type: ignore[method-assign]
        self.agent.register()
        self.repository_id = "repository" if seed % 2 else ""
        where = {"project": "default", "owner": "o"}
        if self.repository_id:
            self.do(c.PutRepository(id=self.repository_id, name=NAME, repository=Repository(url=NOWHERE), **where))
        rule = AfterRule(afters=(After(pipeline="Extract"),))
        self.do(c.PutAfter(id="rule", definition="Load", rule=rule, source="name: Load", **where))
        self.publish()
        self.elect()

    def do(self, command: c.Command) -> None:
        outcome = self.apply(replace(command, at=self.now_ms()))
        assert outcome.error is None, outcome.error

    def wait(self, seconds: float) -> None:
        self.loop.run_until(self.loop.now_s + seconds)

    def result_of(self, work: Coroutine[Any, Any, Any]) -> Any:
        task = self.loop.create_task(work)
        while not task.done():
            self.wait(0.02)
        return task.result()

    @property
    def row(self) -> tuple[str, str, int, int]:
        """Return the schedule's id, name, fence and last past time."""
        sql = "SELECT id, name, fence, IIF(is_enabled, MIN(decided_until, ?1), ?1) FROM schedule"
        return self.db.execute(sql, (self.now_ms(),)).fetchone()  # type: ignore[no-any-return]

    def after_commit(self) -> None:
        """Report new runs to the oracle, and finish them a little later."""
        sql = "SELECT rowid, id, plan, json_extract(started_by, '$.run_id') FROM run WHERE rowid > ? ORDER BY rowid"
        for number, run_id, text, followed in self.db.execute(sql, (self.seen,)).fetchall():
            self.seen, time = number, codec.from_json(Plan, text).scheduled
            load = Load(date.fromisoformat(time.date), instant(time.previous), instant(time.at), time.is_backfill)
            if followed:
                assert load == self.load_of[followed], "a follower has another date or interval"
                load = self.load_of[followed]
            else:
                self.oracle.note(load)
                self.reached["a date differs from its time"] += time.date != time.at[:10]
            self.load_of[run_id] = load
            if load.is_backfill and not followed:
                unfinished = sum(one.is_open and one.is_backfill for one in self.oracle.loads.values())
                assert unfinished <= self.parallel, "a backfill did not wait for a follower"
            self.loop.call_later(self.rng.uniform(1, 30), self.end, run_id, bool(followed))

    def end(self, run_id: str, is_follower: bool) -> None:
        has_failed, load = self.rng.random() < self.failure_rate, self.load_of[run_id]
        self.agent.now = self.now_ms()
        self.agent.index += 1
        sql = "SELECT state FROM run WHERE id = ?"
        while self.db.execute(sql, (run_id,)).fetchone()[0] in {"queued", "running"}:
            self.agent.index += 1
            self.agent.run_to("main", FAILED if has_failed else DONE, run_id)
        load.is_open, load.is_complete = not (has_failed or is_follower), is_follower and not has_failed

    def publish(self, *, is_deleted: bool = False) -> None:
        """Register or push the schedule as it is now."""
        name, text, since = f"night{self.file}", "name: Extract\n", self.now_ms()
        new = {"id": f"s{self.index}", "name": name, "schedule": self.schedule}
        if self.repository_id:
            file = f".pistage/{name}.yaml"
            commit = StoredCommit(git=a_push(), files={file: f"{text}schedule: {self.schedule.cron}"})
            wanted = () if is_deleted else (c.FileSchedule(file=file, key="", **new),)
            self.do(c.FollowSchedules(since=since, repository_id=self.repository_id, commit=commit, schedules=wanted))
        elif is_deleted:
            self.do(c.DeleteSchedule(project="default", name=name))
        else:
            where = {"project": "default", "owner": "o", "definition": "Extract"}
            self.do(c.PutSchedules(since=since, source=text, schedules=(c.NewSchedule(**new),), **where))

    def edit(self) -> None:
        changes = {"cron": self.rng.choice(DAILY if self.is_daily else MIXED), "timezone": self.rng.choice(ZONES)}
        self.schedule = replace(self.schedule, **dict(self.rng.sample(sorted(changes.items()), self.rng.randint(1, 2))))
        self.publish()
        if self.schedule.cron == "0 * * * *":  # not for long, since each run costs time
            self.wait(self.rng.uniform(0, 2 * DAY_S))
            self.schedule = replace(self.schedule, cron=self.rng.choice(DAILY))
            self.publish()

    def rename(self) -> None:
        self.file = self.rng.randrange(3)
        self.rng.choice([self.publish, self.edit])()

    def delete_and_revert(self) -> None:
        self.publish(is_deleted=True)
        self.wait(self.rng.uniform(0, 4 * DAY_S))
        self.publish()

    def pause(self) -> None:
        for is_enabled in (False, True):
            self.do(c.EnableSchedule(since=self.now_ms(), project="default", name=self.row[1], is_enabled=is_enabled))
            if not is_enabled:
                self.wait(self.rng.uniform(0, 3 * DAY_S))
                self.rng.choice([self.edit, self.backfill, self.check])()

    def restore(self) -> None:
        """Stop the leader, and continue days later as after a restore."""
        self.halt()
        self.loop.run_until(self.loop.now_s + self.rng.uniform(0, 3 * DAY_S))
        self.halt()
        restores.avoid_repeats(self.db, self.now_ms())
        self.elect()

    def halt(self) -> None:
        if self.leader is not None and self.leader.task is not None:
            self.leader.task.cancel()
            self.leader = None
            self.log.clear()
            self.wait(0.001)

    def backfill(self) -> None:
        today = date(1970, 1, 1) + timedelta(milliseconds=self.now_ms())
        last = today - timedelta(days=self.rng.choice([0, 0, 3, self.rng.randrange(60)]))
        self.start_backfill(
            last - timedelta(days=self.rng.randrange(8)), last, self.rng.choice([None, "missing", "failed"])
        )
        self.wait(self.rng.choice([0, 40, 4_000]))  # the next event may interrupt it

    def start_backfill(self, first: date, last: date, only: Any) -> None:
        schedule_id, _, fence, until = self.row
        if (latest := backfill_rows.load(self.db, schedule_id)) is not None and not latest.is_over:
            return
        self.parallel = self.rng.randint(1, 3)
        dates = {"first_day": str(first), "last_day": str(last), "only": only, "parallel": self.parallel}
        record = Backfill(id=f"b{self.index}", schedule_id=schedule_id, owner="o", cursor=0, until=until, **dates)
        record, _ = self.result_of(load_backfill(self.masters[0], record, self.schedule))  # type: ignore[arg-type]
        self.do(c.StartBackfill(backfill=record, fence=fence))

    def check(self) -> None:
        """Compare the gaps that `schedule show` lists with the oracle, unless a run is unfinished."""
        schedule_id, _, _, until = self.row
        seen = self.index
        timeline = self.result_of(schedule_queries.load_timeline(Snapshot(self.db), schedule_id, self.schedule))  # type: ignore[arg-type]
        if seen == self.index and self.oracle.loads and not any(one.is_open for one in self.oracle.loads.values()):
            gaps = timeline.gaps(START_MS, until)
            self.oracle.check([(one.since, one.nominal) for one in gaps])
            self.reached.update(f"a gap is {one.state}" for one in gaps)

    def live(self, days: int) -> None:
        """Let random events happen for a number of days, then repair all gaps and check that none is left."""
        events = [*[self.edit] * 4, *[self.backfill] * 3, self.rename, self.delete_and_revert, self.pause, self.restore]
        while self.loop.now_s < days * DAY_S:
            event = self.rng.choice(events)
            event()
            self.reached[event.__name__] += 1
            self.wait(self.rng.choice([0, 0.3, 1, 20]) * self.rng.uniform(0, DAY_S))
            self.check()
        self.failure_rate = 0
        self.settle()
        self.do(c.EnableSchedule(since=self.now_ms(), project="default", name=self.row[1], is_enabled=False))
        for only in ("missing", "failed"):
            self.wait(DAY_S)
            dates = [one.day for one in self.oracle.loads.values()]
            self.start_backfill(min(dates), max(dates), only)
        self.wait(DAY_S)
        self.oracle.check_complete(is_daily=self.is_daily)
