"""A seeded model of returned and recalled assignments and one-task agents, on the real state machine, view and queries.

It has no links or leases. Its checks use the model's own record of what each agent received and did.
"""

from __future__ import annotations

import sqlite3
from collections import Counter
from dataclasses import dataclass, replace
from random import Random
from typing import Any

from pistage.core import commands as c
from pistage.core.commands import versions
from pistage.core.machine import Outcome
from pistage.core.model import Result, State
from pistage.core.plans.plan import Concurrency, FailureClass, When
from pistage.core.plans.runtime_expressions import Matrix
from pistage.core.scheduler import Placement, View, decide
from pistage.core.scheduler.demand import shortages
from pistage.core.scheduler.recalls import to_recall
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import placement_queries, scheduler_queries
from tests.support.core.machine.cluster import DONE, FAILED, Cluster
from tests.support.core.plans import a_plan, a_task, retrying

LOST = Result(state=State.LOST, failure=FailureClass.LOST, reason="moved")
REFUSED = Result(state=State.FAILED, failure=FailureClass.REFUSED, reason="not here")
_LEGS = tuple(c.Leg(label=one, matrix=f'{{"v": "{one}"}}') for one in "xyz")
_MATRIX = Matrix(lists=(("v", '["x", "y", "z"]'),), max_parallel=2)

Unit = tuple[str, str]  # a run, and a group of co-located tasks or a single task's attempt


@dataclass
class Held:
    """An attempt on its agent."""

    id: str
    fence: int
    agent_id: str
    task: tuple[str, int]
    unit: Unit
    has_begun: bool = False


class PlacementModel(Cluster):
    """A leader with its agents. A failed check raises AssertionError."""

    def __init__(self, seed: int = 0) -> None:
        super().__init__()
        self.rng, self.view, self.seen = Random(seed), View(), Counter[str]()
        self.snapshot = Snapshot(self)  # type: ignore[arg-type]
        self.up: dict[str, int] = {}  # agent -> epoch
        self.once: dict[str, Unit | None] = {}  # what each one-task agent was given
        self.held: dict[str, Held] = {}
        self.volumes: dict[Unit, tuple[str, int]] = {}  # the agent and epoch on which a task has filled the volumes
        self.deadlines: dict[str, int] = {}  # of the draining agents
        self.lost: set[Unit] = set()  # whose filled volumes are gone
        self.given: set[tuple[Unit, str]] = set()
        self.decided: list[Placement] = []
        self.apply(c.RaiseVersion(command_version=versions.NEWEST))
        self.apply(c.InviteAgents(digest="i", owner="o", age_ms=10**12, agents_max=1000, token="t", is_once=True))

    async def execute_fetchall(self, sql: str, parameters: Any) -> list[sqlite3.Row]:
        cursor = self.db.cursor()
        cursor.row_factory = sqlite3.Row
        return cursor.execute(sql, parameters).fetchall()

    def apply(self, command: c.Command) -> Outcome:
        outcome = super().apply(command)
        for change in outcome.changes:
            self.view.take(change, self.now)
        return outcome

    def columns(self, names: str, task: tuple[str, int]) -> Any:
        return self.db.execute(f"SELECT {names} FROM task WHERE run_id = ? AND position = ?", task).fetchone()

    def join(self, *, slots: int, is_once: bool = False) -> str:
        agent_id = f"a{self.index}"
        if is_once:
            assert not self.apply(c.AdmitAgent(at=self.now, invitation="i", digest=agent_id, agent_id=agent_id)).error
            self.once[agent_id] = None
        self.up[agent_id] = self.register(agent_id, slots=slots)
        self.view.fleet.set_present(agent_id, is_present=True)
        return agent_id

    def lose(self, agent_id: str) -> None:
        self.apply(c.LoseAgent(at=self.now, agent_id=agent_id, epoch=self.up.pop(agent_id), reason="silent"))
        self.held = {one.id: one for one in self.held.values() if one.agent_id != agent_id}
        self._lose_volumes(agent_id)

    def _lose_volumes(self, agent_id: str) -> None:
        self.lost |= {unit for unit, home in self.volumes.items() if home[0] == agent_id}
        self.volumes = {unit: home for unit, home in self.volumes.items() if home[0] != agent_id}

    def drain(self, agent_id: str, deadline_ms: int) -> None:
        self.deadlines[agent_id] = until = self.now + deadline_ms
        self.apply(c.SetAgentDrain(at=self.now, agent_id=agent_id, is_draining=True, until=until))

    def enforce_deadlines(self) -> None:
        """Do what the failure detector and the agents do about overdue drains."""
        self.apply(c.AdvanceDrains(at=self.now))
        for agent_id in [one for one, until in self.deadlines.items() if until <= self.now]:
            for held in [one for one in self.held.values() if one.agent_id == agent_id]:
                self.end(held, LOST)
            self._lose_volumes(agent_id)
        self.apply(c.AdvanceDrains(at=self.now))

    def schedule(self) -> list[Held]:
        """Commit the pending placements, then everything else that can be placed.

        No proposal of the view may be rejected.
        """
        begun = self._commit()
        while True:
            decision = decide(self.view, self.now)
            self.decided = list(decision.placements)
            begun += (more := self._commit())
            assert len(more) == len(decision.placements), "a placement was refused"
            if not decision.is_more:
                return begun

    def _commit(self) -> list[Held]:
        decided, self.decided = self.decided, []
        begun = []
        for one in decided:
            task = (one.run_id, one.position)
            if held := self._assign(task, one.agent_id, one.agent_epoch):
                begun.append(held)
            else:
                self.view.give_back(task)
        return begun

    def _assign(self, task: tuple[str, int], agent_id: str, epoch: int) -> Held | None:
        name = f"t{self.index}"
        wanted = c.Assignment(attempt_id=name, run_id=task[0], position=task[1], agent_id=agent_id, agent_epoch=epoch)
        if self.apply(c.AssignTasks(at=self.now, assignments=(wanted,))).value["refused"]:
            return None
        unit = (task[0], self.columns("gang", task)[0] or name)
        if agent_id in self.once:
            assert self.once[agent_id] in {None, unit}, "a second task"
            self.once[agent_id] = unit
        assert all(one.agent_id == agent_id for one in self.held.values() if one.unit == unit), "on two agents"
        assert self.volumes.get(unit) in {None, (agent_id, epoch)}, "on empty volumes"
        if unit in self.lost and self.columns("has_volumes", task)[0]:
            assert self.columns("run_when", task)[0] != When.SUCCESS, "on empty volumes"
            self.seen["cleanup without volumes"] += 1
        if agent_id in self.deadlines:
            assert (unit, agent_id) in self.given, "new work during a drain"
            self.seen["finished during a drain"] += 1
        self.given.add((unit, agent_id))
        self.held[name] = Held(name, self.index, agent_id, task, unit)
        return self.held[name]

    def tell(self, held: Held, kind: Any, **fields: object) -> None:
        self.report(kind(at=self.now, attempt_id=held.id, fence=held.fence, **fields))

    def end(self, held: Held, result: Result) -> None:
        self.tell(self.held.pop(held.id), c.Finished, result=result)
        if result is DONE:
            self.volumes[held.unit] = (held.agent_id, self.up[held.agent_id])
        due = self.db.execute("SELECT run_id, position FROM task WHERE late_state = 'due' AND state = 'pending'")
        if resolutions := tuple(c.Resolution(run_id=run, position=at, legs=_LEGS) for run, at in due):
            self.apply(c.ResolveTasks(at=self.now, resolutions=resolutions))
            self.seen["matrix"] += 1

    def give_back(self, held: Held, result: Result = LOST) -> None:
        before = self.columns("failures, ready_at", held.task)
        self.tell(self.held.pop(held.id), c.Finished, result=result, is_returned=True)
        assert self.columns("state", held.task)[0] in {"queued", "cancelled"}, "a return used a retry"
        assert self.columns("failures, ready_at", held.task) == before, "a return used a retry, or restarted the wait"

    async def recall(self) -> None:
        for one in to_recall(self.view, await placement_queries.movable_attempts(self.snapshot), self.now):
            held = self.held[one.attempt_id]
            assert not held.has_begun and held.unit not in self.volumes, "recalled, but cannot move"
            self.give_back(held)
            self.seen["recall"] += 1

    async def retire(self, idle: list[str]) -> None:
        for agent_id, epoch, is_up in await placement_queries.agents_to_retire(self.snapshot, idle):
            assert agent_id in idle or self.once[agent_id] or not is_up, "retired before its task"
            assert self._remove(agent_id, epoch), "not retired"

    def _remove(self, agent_id: str, epoch: int) -> bool:
        sql = "SELECT 1 FROM task WHERE run_id = ? AND gang = ? AND state IN ('pending', 'queued')"
        units = [unit for unit, home in self.volumes.items() if home == (agent_id, epoch)]
        is_needed = any(self.db.execute(sql, unit).fetchall() for unit in units)
        if self.apply(
            c.RemoveAgent(at=self.now, agent_id=agent_id, epoch=epoch, keeps_gangs=agent_id in self.up)
        ).error:
            self.seen["kept for volumes"] += is_needed
            return False
        assert not is_needed and all(one.agent_id != agent_id for one in self.held.values()), "retired while needed"
        self.up.pop(agent_id, None)
        return True

    async def play(self, events: int) -> None:
        """Run random events, then a quiet phase in which all work must finish and all used one-task agents must be
        removed.
        """
        kinds = (self._of_runs, self._of_agents, self._of_leader, self._of_attempts)
        for event in self.rng.choices(kinds, (1, 2, 4, 8), k=events):
            self.now += self.rng.choice((1, 500, 6_000))
            await event(self.rng.random())
        self.schedule()
        demand = sum(one.tasks for one in shortages(self.view, self.now))
        self.join(slots=1000)
        assert len(self.schedule()) == demand, "the demand is not what starts"
        self.seen["demand"] += demand
        self.now += 3_600_000
        while self.schedule() or self.held:
            for held in list(self.held.values()):
                self.end(held, DONE)
        assert not self.db.execute("SELECT id FROM run WHERE finished_at IS NULL").fetchall(), "stuck"
        await self.retire([])
        left = {agent_id for (agent_id,) in self.db.execute("SELECT id FROM agent")} & self.once.keys()
        assert all(one in self.up and not self.once[one] for one in left), "never retired"

    async def _of_runs(self, draw: float) -> None:
        if draw < 0.2 and self.held:
            run_id = self.rng.choice(list(self.held.values())).task[0]
            self.apply(c.CancelRun(at=self.now, run_id=run_id, owner="o", reason="no"))
            return
        tasks = []
        for name, needs in (("a", ()), ("b", ()), ("c", ("a",)), ("d", ("b", "c")))[: self.rng.randint(1, 4)]:
            gang, when = self.rng.choice((None, "g", "g", "h")), When.ALWAYS if name == "d" else When.SUCCESS
            task = a_task(name, needs=needs, gang=gang, volume=gang, when=when, retry=retrying(lost=1, failure=1))
            tasks.append(replace(task, matrix=_MATRIX if name == "c" else None))
        group = Concurrency(group="one", limit=1) if draw > 0.7 else None
        assert not self.submit(replace(a_plan(*tasks), concurrency=group), f"r{self.index:04}").error

    async def _of_agents(self, draw: float) -> None:
        if draw < 0.45 or not self.up:
            new = self.join(slots=self.rng.randint(1, 3), is_once=draw > 0.08)
            sql = "SELECT run_id, position FROM task WHERE run_id = ? AND gang = ? AND state = 'queued' LIMIT 1"
            for held in list(self.held.values()):  # by a leader whose view is wrong
                if task := self.db.execute(sql, held.unit).fetchone():
                    self._assign(task, new, self.up[new])
            return
        agent_id, epoch = self.rng.choice(list(self.up.items()))
        if draw < 0.6:
            self.lose(agent_id)
            if draw < 0.5:
                self.up[agent_id] = self.register(agent_id, slots=2)
        elif draw < 0.68 and agent_id not in self.deadlines:
            self.drain(agent_id, self.rng.choice((0, 20_000, 200_000)))
        elif draw < 0.8:
            await self.retire([agent_id])
        else:  # by a leader whose query is out of date
            self._remove(agent_id, epoch)

    async def _of_leader(self, draw: float) -> None:
        if draw < 0.3:  # other events come before it is committed
            self.decided += decide(self.view, self.now).placements
            return
        if draw < 0.5:
            await self.recall()
            self.enforce_deadlines()
        self.schedule()
        queued = self.db.execute("SELECT run_id, position FROM task WHERE state = 'queued' ORDER BY 1, 2").fetchall()
        if draw > 0.7 and queued and self.up:  # by a leader whose view is wrong
            self._assign(self.rng.choice(queued), *self.rng.choice(list(self.up.items())))
        if draw > 0.85:
            cold = View()
            async for changes in scheduler_queries.changes(self.snapshot):
                for change in changes:
                    cold.take(change, self.now)
            for agent_id in cold.fleet.agents:
                cold.fleet.set_present(agent_id, is_present=True)
            assert _facts(cold, queued) == _facts(self.view, queued), "a new leader has another view"
            if draw > 0.95:
                self.view = cold

    async def _of_attempts(self, draw: float) -> None:
        if not self.held:
            return
        held = self.rng.choice(list(self.held.values()))
        if held.has_begun:
            self.end(held, DONE if draw < 0.85 else FAILED)
        elif draw < 0.3:
            self.tell(held, c.AttemptWaits, reason="no node")
        elif draw < 0.4:
            self.give_back(held)
        elif draw < 0.5 and self.columns("attempts", held.task)[0] <= 2:
            fits = await placement_queries.fits_other_agent(self.snapshot, held.id)
            (self.give_back if fits else self.end)(held, REFUSED)
            self.seen["refusal"] += fits
        else:
            self.tell(held, c.AttemptWaits, reason="")
            self.tell(held, c.StepStarted, step="1")
            held.has_begun = True


def _facts(view: View, queued: list[tuple[str, int]]) -> object:
    """Return a view's comparable state.

    It omits `ready_at`, since only the leader that saw a return delays a co-located task.
    """
    tasks = [entry.task for one in queued if (entry := view.entry(one))]
    agents = {name: (one.is_up, one.once, one.used) for name, one in view.fleet.agents.items()}
    return len(view), [(replace(task, ready_at=0), view.gang_agent(task)) for task in tasks], agents, view.gates.groups
