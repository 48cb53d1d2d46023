"""Tests that cron schedules continue and recover automatically when a master's clock is temporarily wrong.

They run in simulated time. An occurrence is one scheduled time.
"""

from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from pistage.background import running
from pistage.core import commands as c
from pistage.core.clocks import ClockReading
from pistage.core.commands import TurnBack
from pistage.core.cron import CatchUp, Overlap, Schedule
from pistage.core.machine import Outcome
from pistage.master.consensus.clock import MasterClock
from pistage.master.consensus.replica import LogClock
from pistage.master.triggers.schedules import CronTrigger
from tests.support.core.cron.clocks import instant
from tests.support.core.plans import a_plan
from tests.support.master import simulated_masters

BEGIN = instant("2026-10-20T22:00")
MINUTE = 60_000
HOUR = 60 * MINUTE
UP_MS = HOUR  # the machines were started an hour before


class Machine:
    """A simulated machine whose clock is wrong by `off_ms`."""

    def __init__(self, group: simulated_masters.Group) -> None:
        self.group, self.off_ms = group, 0

    def boottime_ms(self) -> int:
        return UP_MS + int(self.group.loop.now_s * 1000)

    def own_base_ms(self) -> int:
        return self.group.start_ms - UP_MS + self.off_ms

    def boot_id(self) -> str:
        return "this"

    def go_by(self, base_ms: int | None) -> None:
        pass


class Master(simulated_masters.Master):
    """A simulated master with its own machine, and the real `MasterClock` and `CronTrigger`."""

    group: Group

    def __init__(self, group: Group) -> None:
        super().__init__(group)
        self.machine, self.name = Machine(group), f"m{len(group.machines)}"
        group.machines[self.name] = self.machine
        self.clock = MasterClock(self, self._readings, group.directory / self.name, machine=self.machine)  # type: ignore[arg-type]
        self._log_clock = LogClock(self.clock.now_ms, lambda: group.loop.now_s)
        self.schedules = CronTrigger(
            self, self, refuse_unless_space=lambda: None, now_ms=self.clock.now_ms, boottime_ms=self.machine.boottime_ms
        )  # type: ignore[arg-type]
        self.service = self
        group.loop.create_task(self.clock.serve())

    def _readings(self) -> dict[str, ClockReading]:
        others = {} if self.group.is_one else self.group.machines
        now = self.machine.boottime_ms()
        return {name: ClockReading(one.own_base_ms(), 1, now) for name, one in others.items() if name != self.name}

    async def serve(self) -> None:
        """Lead in the same way as `master.service`."""
        while True:
            await self.clock.correct_log()
            async with running(self.schedules.serve()):
                await self.clock.until_log_is_wrong()

    async def plan_unattended(self, submission: Any, project: str) -> tuple[Any, str]:
        return SimpleNamespace(plan=a_plan(name="tick"), secrets={}, has_optional_secrets=False), submission.text

    # --- the parts of the replica interface that the clock uses ---

    @property
    def membership(self) -> Any:
        return SimpleNamespace(members=("m0", "m1", "m2"))

    @property
    def newest_ms(self) -> int:
        return self.group.newest_ms

    def now_ms(self) -> int:
        return self._log_clock.now_ms(self.newest_ms)

    def timed(self, command: c.Command) -> c.Command:
        if isinstance(command, TurnBack):
            self._log_clock.turn_back(command.at, command.was)
            return command
        return super().timed(command)


class Group(simulated_masters.Group):
    """A simulated cluster whose runs finish immediately. With `is_one`, the first master leads and has no peer
    clocks.
    """

    def __init__(self, directory: Path, *, is_one: bool) -> None:
        self.directory, self.is_one, self.newest_ms = directory, is_one, 0
        self.machines: dict[str, Machine] = {}
        self.made: dict[str, int] = {}
        super().__init__(Master, 0, BEGIN, is_deadly=False)

    def apply(self, command: c.Command) -> Outcome:
        self.newest_ms = command.at if isinstance(command, TurnBack) else max(self.newest_ms, command.at)
        if isinstance(command, c.FireSchedules):
            self.made |= {fire.run_id: int(self.loop.now_s // 60) for fire in command.fires}
        return super().apply(command)

    def after_commit(self) -> None:
        for (run_id,) in self.db.execute("SELECT id FROM run WHERE state = 'queued'").fetchall():
            self.apply(c.CancelRun(at=self.newest_ms, run_id=run_id, owner="o", reason="it is over"))

    def lead(self, number: int) -> None:
        if self.leader is not None and self.leader.task is not None:
            self.leader.task.cancel()
        self.leader = self.masters[number]
        self.leader.lead()

    def put(self, **said: Any) -> None:
        schedule = Schedule(cron="* * * * *", overlap=Overlap.QUEUE, **said)
        new = c.NewSchedule(id="tick", name="tick", schedule=schedule)
        command = c.PutSchedules(
            at=BEGIN, since=BEGIN, project="default", owner="o", definition="tick", source="text", schedules=(new,)
        )
        assert self.apply(command).error is None

    def runs(self) -> list[tuple[int, int]]:
        """Return the nominal minute of each run and the minute in which it was really created, both counted from the
        start.
        """
        rows = self.db.execute("SELECT nominal, id FROM run ORDER BY rowid").fetchall()
        return [((nominal - BEGIN) // MINUTE, self.made[run_id]) for nominal, run_id in rows]


@pytest.fixture
def group_of(tmp_path: Path) -> Iterator[Callable[[bool], Group]]:
    groups: list[Group] = []

    def made(is_one: bool) -> Group:
        groups.append(Group(tmp_path, is_one=is_one))
        return groups[-1]

    yield made
    for group in groups:
        group.close()


@pytest.mark.parametrize("catch_up", list(CatchUp))
@pytest.mark.parametrize("off_ms", [HOUR, -HOUR, 400 * 24 * HOUR])
def test_one_wrong_clock_of_three_is_ignored_even_on_the_leader(
    group_of: Callable[[bool], Group], off_ms: int, catch_up: CatchUp
) -> None:
    group = group_of(False)
    group.put(catch_up=catch_up)
    group.machines["m2"].off_ms = off_ms
    for at_s, number in ((0, 0), (130, 2), (400, 1)):
        group.loop.run_until(at_s)
        group.lead(number)
    group.loop.run_until(601)
    assert group.runs() == [(minute, minute) for minute in range(1, 11)]


@pytest.mark.parametrize("catch_up", list(CatchUp))
@pytest.mark.parametrize("off_ms", [HOUR, -HOUR, 400 * 24 * HOUR])
def test_a_single_master_ignores_a_clock_that_is_wrong_for_two_seconds(
    group_of: Callable[[bool], Group], off_ms: int, catch_up: CatchUp
) -> None:
    group = group_of(True)
    group.put(catch_up=catch_up)
    group.lead(0)
    group.loop.run_until(179)
    group.machines["m0"].off_ms = off_ms
    group.loop.run_until(181)
    group.machines["m0"].off_ms = 0
    group.loop.run_until(601)
    assert group.runs() == [(minute, minute) for minute in range(1, 11)]


@pytest.mark.parametrize("catch_up", list(CatchUp))
@pytest.mark.parametrize("off_ms", [HOUR, -HOUR, 400 * 24 * HOUR])
def test_schedules_recover_after_a_clock_was_wrong_for_minutes(
    group_of: Callable[[bool], Group], off_ms: int, catch_up: CatchUp
) -> None:
    group = group_of(True)
    group.put(catch_up=catch_up)
    group.lead(0)
    group.loop.run_until(90)
    group.machines["m0"].off_ms = off_ms
    group.loop.run_until(390)
    group.machines["m0"].off_ms = 0
    group.loop.run_until(901)
    runs = group.runs()
    assert [run for run in runs if run[1] > 7] == [(minute, minute) for minute in range(8, 16)]
    assert len(runs) <= 18, "one a minute, and one more each time that the clock was set"


def test_occurrences_run_early_by_a_fast_clock_do_not_run_again(
    group_of: Callable[[bool], Group],
) -> None:
    group = group_of(True)
    group.put()
    group.lead(0)
    group.machines["m0"].off_ms = 5 * MINUTE
    group.loop.run_until(130)  # the runs for minutes 6 and 7 are created early
    group.machines["m0"].off_ms = 0
    group.loop.run_until(601)
    nominal = [one for one, _ in group.runs()]
    assert len(nominal) == len(set(nominal)) and set(range(4, 11)) <= set(nominal)
    ((reason,),) = group.db.execute("SELECT DISTINCT reason FROM fire WHERE reason LIKE '%before its time%'").fetchall()
    assert reason == "it ran before its time, when a clock was ahead"
