"""Tests of cron schedules over long simulated periods, with failing leaders, lost Raft proposals and daylight saving.

An occurrence is one scheduled time. Catch-up runs the occurrences that were missed during an outage, and the overlap
policy applies while an earlier run is still active.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any

import pytest

from pistage.core import commands as c
from pistage.core import limits
from pistage.core.cron import CatchUp, Overlap, Schedule, zone_named
from pistage.core.definition import parse_schedule
from pistage.core.plans.plan import Concurrency
from pistage.errors import Code, PistageError
from pistage.master.triggers.schedules import CronTrigger
from tests.support import nightly
from tests.support.core.cron.clocks import instant
from tests.support.core.cron.reference_cron import walk
from tests.support.core.plans import a_plan
from tests.support.master import simulated_masters

MINUTE = 60_000
HOUR = 60 * MINUTE
FRIDAY = instant("2026-11-20T18:00")
#: Periods around local midnight on the nights when the clocks of these zones change.
NIGHTS = [
    ("Europe/Berlin", "2026-10-24T22:00", 8),
    ("America/Sao_Paulo", "2018-11-04T01:00", 6),
    *nightly.only(
        ("Europe/Berlin", "2026-03-28T22:00", 8),
        ("America/New_York", "2026-11-01T03:00", 8),
        ("Australia/Lord_Howe", "2026-04-04T13:00", 6),
    ),
]
CRONS = [
    "* * * * *",
    "*/5 * * * *",
    "0 * * * *",
    "30 2 * * *",
    "0,30 1-3 * * *",
    "15 0-4 * * *",
    "*/20 1,2 * * *",
    "0 0 * * *",
    "59 23 * * *",
    "0-59/10 2 * * *",
]


class Master(simulated_masters.Master):
    """A simulated replica and planner, with the real `CronTrigger`."""

    def __init__(self, group: simulated_masters.Group) -> None:
        super().__init__(group)
        self.service = CronTrigger(self, self, refuse_unless_space=lambda: None, now_ms=group.now_ms)  # type: ignore[arg-type]

    async def plan_unattended(self, submission: Any, project: str) -> tuple[Any, str] | PistageError:
        if submission.action is not None:
            return PistageError(Code.NOT_FOUND, "no action 'x'")
        plan = replace(a_plan(name="night"), concurrency=self.group.concurrency)
        return SimpleNamespace(plan=plan, secrets={}, has_optional_secrets=False), submission.text

    async def find_action(self, name: str, project: str) -> Any:
        raise PistageError(Code.NOT_FOUND, f"no action {name!r}")

    def with_errors(self, plan: Any, errors: Any) -> Any:
        return plan


class Group(simulated_masters.Group):
    """A simulated cluster whose runs finish after a random time."""

    concurrency: Concurrency | None = None  # the concurrency setting of the planned pipelines
    deadliness = 0.25  # a short night has few proposals, and some must be lost

    def after_commit(self) -> None:
        rows = self.db.execute(
            "SELECT id FROM run WHERE state = 'queued' AND cancel_reason IS NULL ORDER BY name, number"
        ).fetchall()
        for (run_id,) in rows:
            self.loop.call_later(self.rng.expovariate(1 / 150), self._end, run_id)

    def _end(self, run_id: str) -> None:
        self.apply(c.CancelRun(at=self.now_ms(), run_id=run_id, owner="o", reason="it is over"))

    def put(self, name: str, schedule: Schedule, *, action: str | None = None) -> None:
        command = c.PutSchedules(
            at=self.now_ms(),
            since=self.now_ms(),
            project="default",
            owner="o",
            definition=name,
            source="" if action else "text",
            action=action,
            schedules=(c.NewSchedule(id=name, name=name, schedule=schedule),),
        )
        assert self.apply(command).error is None


@pytest.fixture
def group_of(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[int, int], Group]]:
    monkeypatch.setattr(limits, "FIRES_KEPT", 1_000_000)
    groups: list[Group] = []

    def made(seed: int, start_ms: int) -> Group:
        groups.append(Group(Master, seed, start_ms))
        return groups[-1]

    yield made
    for group in groups:
        group.close()


def decided(group: Group, name: str, expected: list[int]) -> Counter[str]:
    """Count the outcomes of a schedule's occurrences, asserting that exactly the `expected` times were decided, once
    each.
    """
    sql = "SELECT nominal, until, count, outcome, run_id, reason FROM fire WHERE schedule_id = ? ORDER BY nominal"
    rows = group.db.execute(sql, (name,)).fetchall()
    runs = dict(group.db.execute("SELECT nominal, id FROM run WHERE schedule_id = ?", (name,)).fetchall())
    found: list[int] = []
    outcomes: Counter[str] = Counter()
    for nominal, until, count, outcome, run_id, reason in rows:
        times = [at for at in expected if nominal <= at <= until]
        assert (times[0], times[-1], len(times)) == (nominal, until, count), (name, outcome)
        assert outcome == "missed" or count == 1
        assert (runs.pop(nominal, None), outcome in {"ran", "failed"}) == (run_id, run_id is not None)
        assert reason or outcome == "ran"
        found += times
        outcomes[outcome] += len(times)
    assert runs == {}
    assert found == expected
    return outcomes


def test_minutely_schedule_records_an_outcome_for_every_minute(group_of: Callable[[int, int], Group]) -> None:
    begin = instant("2026-10-24T22:00")
    group = group_of(0, begin)
    group.is_deadly = False
    group.put("each", Schedule(cron="* * * * *", overlap=Overlap.QUEUE))
    group.put("without its action", Schedule(cron="* * * * *"), action="x")
    group.elect()
    group.loop.run_until(200)
    minutes = [begin + number * MINUTE for number in (1, 2, 3)]
    assert decided(group, "each", minutes) == {"ran": 3}
    assert decided(group, "without its action", minutes) == {"failed": 3}


def test_failed_occurrence_creates_no_run_in_a_cluster_with_older_masters(
    group_of: Callable[[int, int], Group], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(simulated_masters.Master, "command_version", 1)
    group = group_of(0, instant("2026-10-24T22:00"))
    group.is_deadly = False
    group.put("without its action", Schedule(cron="* * * * *"), action="x")
    group.elect()
    group.loop.run_until(100)
    assert group.db.execute("SELECT outcome, run_id, reason FROM fire").fetchall() == [
        ("failed", None, "no action 'x'")
    ]


@pytest.mark.parametrize("seed", range(nightly.seeds(1, 4)))
@pytest.mark.parametrize(("zone", "start", "hours"), NIGHTS)
def test_each_occurrence_gets_one_outcome_across_dst_and_failovers(
    group_of: Callable[[int, int], Group], zone: str, start: str, hours: int, seed: int
) -> None:
    begin = instant(start)
    group = group_of(seed, begin)
    schedules = {
        f"{number} {overlap} {catch_up}": Schedule(cron=cron, timezone=zone, overlap=overlap, catch_up=catch_up)
        for number, cron in enumerate(CRONS)
        for overlap in Overlap
        for catch_up in CatchUp
    }
    for name, schedule in schedules.items():
        group.put(name, schedule)
    schedules["without its action"] = Schedule(cron="*/5 * * * *", timezone=zone)
    group.put("without its action", schedules["without its action"], action="x")
    group.elect()
    group.loop.run_until(hours * 3600)
    group.settle()
    end = group.now_ms()
    from_utc, until_utc = (datetime.fromtimestamp(at / 1000, UTC) for at in (begin + MINUTE, end + 1))
    oracle = walk(CRONS, zone_named(zone), from_utc, until_utc)
    outcomes: Counter[str] = Counter()
    for name, schedule in schedules.items():
        (known,) = group.db.execute("SELECT decided_until FROM schedule WHERE id = ?", (name,)).fetchone()
        expected = [at for at in oracle[schedule.cron] if at <= known]
        assert not [at for at in oracle[schedule.cron] if known < at <= end - 5_000], "what was due is not decided"
        outcomes += decided(group, name, expected)
    if seed not in nightly.EXPLORED_SEEDS:
        assert min(outcomes[what] for what in ("ran", "skipped", "missed", "failed")) > 0
        assert min(group.counts[what] for what in ("leader killed", "proposal kept", "proposal lost")) > 0, group.counts


class SerialGroup(Group):
    """A simulated cluster whose leaders do not fail. Its runs finish one at a time, in the scheduler's order."""

    def after_commit(self) -> None:
        pass

    def lead_after(self, outage_ms: int, *, run_s: float, for_s: float) -> list[int]:
        """Elect a leader after an outage, and return the nominal times of the runs that finish within `for_s`."""
        self.loop.run_until(self.loop.now_s + outage_ms / 1000)
        self.elect()
        sql = "SELECT id, nominal FROM run WHERE state = 'queued' ORDER BY created_at, id LIMIT 1"
        ended = []
        for _ in range(int(for_s / run_s)):
            self.loop.run_until(self.loop.now_s + run_s)
            for run_id, nominal in self.db.execute(sql).fetchall():
                self._end(run_id)
                ended.append(nominal)
        return ended


@pytest.fixture
def serial() -> Iterator[SerialGroup]:
    group = SerialGroup(Master, 0, FRIDAY, is_deadly=False)
    yield group
    group.close()


def catching_up(cron: str, *, is_of_0_3: bool = False) -> Schedule:
    """Return the schedule that is stored for `catch_up: all` without other options, by this version or by 0.3."""
    if is_of_0_3:
        return Schedule(cron=cron, catch_up=CatchUp.ALL, overlap=Overlap.SKIP, limit=100, window_ms=24 * HOUR)
    return parse_schedule({"cron": cron, "catch_up": "all"})


@pytest.mark.parametrize("is_of_0_3", [False, True])
def test_a_daily_job_catches_up_a_weekend_in_order(serial: SerialGroup, is_of_0_3: bool) -> None:
    serial.put("load", catching_up("0 2 * * *", is_of_0_3=is_of_0_3))
    assert serial.lead_after(63 * HOUR, run_s=60, for_s=600) == [FRIDAY + hours * HOUR for hours in (8, 32, 56)]


@pytest.mark.parametrize("is_of_0_3", [False, True])
def test_backlog_longer_than_the_queue_runs_in_order(serial: SerialGroup, is_of_0_3: bool) -> None:
    serial.put("load", catching_up("* * * * *", is_of_0_3=is_of_0_3))
    ended = serial.lead_after(250 * MINUTE, run_s=10, for_s=3_330)
    assert ended == [FRIDAY + number * MINUTE for number in range(1, 306)]


def test_schedules_in_one_concurrency_group_catch_up_in_time_order(serial: SerialGroup) -> None:
    serial.concurrency = Concurrency(group="load")
    serial.put("even", catching_up("0-58/2 * * * *"))
    serial.put("odd", catching_up("1-59/2 * * * *"))
    ended = serial.lead_after(150 * MINUTE, run_s=2, for_s=330)
    assert ended == [FRIDAY + number * MINUTE for number in range(1, 156)]


def test_overlap_skip_applies_again_once_the_missed_times_have_run(serial: SerialGroup) -> None:
    serial.put("load", parse_schedule({"cron": "0 * * * *", "catch_up": "all", "overlap": "skip"}))
    assert len(serial.lead_after(3 * HOUR, run_s=10, for_s=60)) == 3
    serial.loop.run_until(5 * 3600 + 60)
    assert decided(serial, "load", [FRIDAY + number * HOUR for number in range(1, 6)]) == {"ran": 4, "skipped": 1}


def test_occurrences_too_old_to_catch_up_are_reported_in_a_failed_run(serial: SerialGroup) -> None:
    serial.put("load", catching_up("0 2 * * *"))
    assert len(serial.lead_after(9 * 24 * HOUR, run_s=10, for_s=100)) == 7
    ((reason,),) = serial.db.execute("SELECT sentence(reason) FROM run WHERE state = 'failed'").fetchall()
    assert "from 2026-11-21T02:00:00.000Z to 2026-11-22T02:00:00.000Z did not run" in reason and "168 h" in reason


def test_occurrences_beyond_the_catch_up_limit_are_recorded_as_missed(serial: SerialGroup) -> None:
    serial.put("load", parse_schedule({"cron": "0 * * * *", "catch_up": {"mode": "all", "limit": 2}}))
    assert serial.lead_after(5 * HOUR, run_s=10, for_s=60) == [FRIDAY + 4 * HOUR, FRIDAY + 5 * HOUR]
    ((count, reason),) = serial.db.execute("SELECT count, reason FROM fire WHERE outcome <> 'ran'").fetchall()
    assert count == 3 and "the latest 2 times" in reason
