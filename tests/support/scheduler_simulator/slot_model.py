"""Extends the placement model with `concurrency` on tasks.

The model knows each task's group and limit from what it submitted, and the holders from what its agents received.
"""

from __future__ import annotations

from dataclasses import replace

from pistage.core import commands as c
from pistage.core.plans.plan import Concurrency, When
from pistage.core.plans.runtime_expressions import LateKind, LateText, LateValue, Matrix
from pistage.core.plans.scheduled_time import ScheduledTime
from pistage.core.scheduler import Explainer, View
from pistage.core.scheduler.demand import shortages
from pistage.master.state.queries import scheduler_queries
from tests.support.core.machine.cluster import DONE, FAILED
from tests.support.core.plans import a_plan, a_task, retrying
from tests.support.scheduler_simulator.placement_model import Held, PlacementModel

_BY_JOB = "{{ .matrix.v }}"
_LEGS = tuple(c.Leg(label=one, matrix=f'{{"v": "{one}"}}', values=(one,)) for one in "xyz")


class SlotModel(PlacementModel):
    """Its agents always have room, so only a limit can make a task wait."""

    def __init__(self, seed: int = 0) -> None:
        super().__init__(seed)
        self.asked: dict[str, tuple[str, dict[str, Concurrency | None]]] = {}  # run -> namespace, and limits by task
        self.serial: set[str] = set()  # runs that have a concurrency group themselves
        self.join(slots=1000)

    async def play(self, events: int) -> None:
        kinds = (self._submit, self._meddle, self._of_agents, self._of_leader, self._of_attempts)
        for event in self.rng.choices(kinds, (2, 2, 1, 6, 9), k=events):
            self.now += self.rng.choice((1, 500, 6_000))
            await event(self.rng.random())
        self.now += 3_600_000
        while self.schedule() or self.held:
            self.tell(self.held.popitem()[1], c.Finished, result=DONE)
        assert not self.db.execute("SELECT id FROM run WHERE finished_at IS NULL").fetchall(), "stuck"
        assert not self.view.gates.slots.groups, "a slot leaked"

    def schedule(self) -> list[Held]:
        due = self.db.execute("SELECT run_id, position FROM task WHERE late_state = 'due' AND state = 'pending'")
        if resolutions := tuple(c.Resolution(run_id=run, position=at, legs=_LEGS) for run, at in due):
            self.apply(c.ResolveTasks(at=self.now, resolutions=resolutions))
        begun = super().schedule()
        explainer = Explainer(self.view, self.now)
        for task in self._ready():
            if task[0] not in self.serial or self.run(task[0])[0] == "running":
                assert self._is_exceeded_with(task), "waits for a free slot"
                (told,) = explainer.explain(task).holds
                assert all(f"{self.columns('name', one)[0]} of " in told for one in self._rivals(task)), "no holder"
                self.seen["wait"] += 1
        assert not shortages(self.view, self.now), "a full group is demand"
        return begun

    def _ready(self) -> list[tuple[str, int]]:
        sql = "SELECT run_id, position FROM task WHERE state = 'queued' AND ready_at <= ? ORDER BY 1, 2"
        return self.db.execute(sql, (self.now,)).fetchall()

    def _claim(self, task: tuple[str, int]) -> tuple[object, int]:
        name, _, job = self.columns("name", task)[0].partition(":")
        space, limits = self.asked[task[0]]
        asked = limits[name]
        return (task, 1) if asked is None else ((space, job if asked.group == _BY_JOB else asked.group), asked.limit)

    def _rivals(self, task: tuple[str, int]) -> list[tuple[str, int]]:
        group = self._claim(task)[0]
        return [one.task for one in self.held.values() if one.task != task and self._claim(one.task)[0] == group]

    def _is_exceeded_with(self, task: tuple[str, int]) -> bool:
        members = [task, *self._rivals(task)]
        return any(len(members) > self._claim(one)[1] for one in members)

    def _assign(self, task: tuple[str, int], agent_id: str, epoch: int) -> Held | None:
        held = super()._assign(task, agent_id, epoch)
        assert held is None or not self._is_exceeded_with(task), "a limit is exceeded"
        self.seen["refusal"] += held is None
        return held

    async def _submit(self, draw: float) -> None:
        run_id, tasks = f"r{self.index:04}", []
        for name, needs in (("a", ()), ("b", ()), ("c", ("a",)), ("d", ("b", "c")))[: self.rng.randint(1, 4)]:
            when = When.ALWAYS if name == "d" else When.SUCCESS
            group = self.rng.choice(("x", _BY_JOB) if name == "c" else ("x", "x", "y", None))
            task = replace(
                a_task(name, needs=needs, when=when, retry=retrying(lost=1, failure=self.rng.randrange(2))),
                concurrency=group and Concurrency(group=group, limit=self.rng.choice((1, 2, 2, 3))),
                matrix=Matrix(lists=(("v", '["x", "y", "z"]'),)) if name == "c" else None,
                late=(LateValue(kind=LateKind.GROUP, text=LateText(template=group)),) if group == _BY_JOB else (),
            )
            tasks.append(task)
        plan, project, is_untrusted = a_plan(*tasks), "other" if draw > 0.9 else "default", draw < 0.15
        if self.rng.random() < 0.2:
            plan = plan.for_time(ScheduledTime(at="2026-03-01T00:00:00Z", is_backfill=True))
            self.seen["backfill"] += 1
        if self.rng.random() < 0.2:
            plan = replace(plan, concurrency=Concurrency(group="x"))
            self.serial.add(run_id)
        self.asked[run_id] = (run_id if is_untrusted else project, {one.name: one.concurrency for one in tasks})
        new = c.SubmitRun(at=self.now, run_id=run_id, project=project, owner="o", plan=plan, source="")
        assert not self.apply(replace(new, is_untrusted=is_untrusted)).error

    async def _meddle(self, draw: float) -> None:
        failed = self.db.execute("SELECT id FROM run WHERE state IN ('failed', 'cancelled') ORDER BY id").fetchall()
        if draw < 0.5 and self.asked:
            cancel = c.CancelRun(at=self.now, run_id=self.rng.choice(list(self.asked)), owner="o", reason="no")
            self.seen["cancellation"] += not self.apply(replace(cancel, is_final=draw < 0.2)).error
        elif failed:
            (old,), new = self.rng.choice(failed), f"r{self.index:04}"
            kept = tuple(name for name, state in self.states(old).items() if state == "succeeded" and name != "d")
            if error := self.apply(c.RetryRun(at=self.now, run_id=new, retry_of=old, owner="o", kept=kept)).error:
                assert "already retries this run" in str(error)
                return
            self.asked[new] = self.asked[old]
            self.serial |= {new} if old in self.serial else set()
            self.seen["partial retry"] += bool(kept)

    async def _of_agents(self, draw: float) -> None:
        agent_id = self.rng.choice(list(self.up))
        if any(one.agent_id == agent_id and self._claim(one.task)[0] != one.task for one in self.held.values()):
            assert self.apply(c.RemoveAgent(at=self.now, agent_id=agent_id, is_forced=True)).error, "abandoned"
            self.seen["lost holder"] += draw < 0.7
        if draw < 0.7:
            self.lose(agent_id)
        self.join(slots=1000)

    async def _of_leader(self, draw: float) -> None:
        if draw < 0.1:
            self.view, self.decided = View(), []
            async for changes in scheduler_queries.changes(self.snapshot):
                for change in changes:
                    self.view.take(change, self.now)
            for agent_id in self.up:
                self.view.fleet.set_present(agent_id, is_present=True)
            self.seen["new leader"] += 1
        elif draw < 0.2 and (ready := self._ready()):  # a command of the previous leader
            self._assign(self.rng.choice(ready), *self.rng.choice(list(self.up.items())))
        else:
            await super()._of_leader(self.rng.random())

    async def _of_attempts(self, draw: float) -> None:
        if self.held:
            held = self.held.pop(self.rng.choice(list(self.held)))
            self.tell(held, c.Finished, result=DONE if draw < 0.75 else FAILED)
