"""A world of the scheduler simulator that counts effects, while agents are lost, leaders fail and backups are restored.

Two people often retry or approve at the same moment. The model knows each task's `retry` from its script, and the runs
from the commands. It reads no rule from a plan.

    twice    a step with an effect begins once in a run, and again only after a failure that its own `retry` names
    rivals   two retries of one run are never unfinished at the same time
    undone   no retry is created for a date that has a newer successful run
    refused  a retry is refused only for an unfinished retry, or for a newer run of its date
"""

from __future__ import annotations

import sqlite3
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import cache
from typing import TYPE_CHECKING

from pistage import wire
from pistage.core import commands as c
from pistage.core.access import Role
from pistage.core.changes import TaskId
from pistage.core.commands import versions
from pistage.core.cron import Schedule, days
from pistage.core.definition.planner.planning import build_plan
from pistage.core.machine import Outcome, meta
from pistage.core.machine.cluster import restores
from pistage.core.plans.plan import Plan
from tests.support.core.definition.documents import library
from tests.support.databases import open_database
from tests.support.raft_simulator.violation import Violation
from tests.support.scheduler_simulator.checker import Checker
from tests.support.scheduler_simulator.ground_truth import Execution, Ground
from tests.support.scheduler_simulator.workload import People
from tests.support.scheduler_simulator.world import World

if TYPE_CHECKING:
    from tests.support.scheduler_simulator.agents import Agent

_SCHEDULE = Schedule(cron="0 2 * * *")
# A script is `effect LIMIT CAUSE…`, with the retries that its author has asked for, or else `harmless`.
_ACTIONS = {"Pay": "name: Pay\nimage: busybox\neffects: true\nrun: effect 0"}
_PIPELINES = (
    "tasks: {build: {run: harmless}, ship: {needs: build, approve: true, run: effect 0}}",
    "retry: 2\ntasks: {test: {run: harmless}, pay: {steps: [{dep: Pay}]}}",
    "tasks: {pay: {call: Pay}}",
    "retry: 0\ntasks: {pay: {matrix: {n: [a, b]}, run: effect 0}}",
    "retry: 0\non_partition: continue\nrun: effect 0",
    "tasks: {ship: {approve: true, retry: 1, run: effect 1 failure oom}}",
    "effects: true\nretry: {limit: 1, on: [lost]}\nrun: effect 1 lost",
)
_DAILY = "retry: 0\nrun: effect 0"
_FINISHED = "SELECT id FROM run WHERE finished_at IS NOT NULL ORDER BY id DESC LIMIT 6"
_ASKING = "SELECT run_id, task FROM approval WHERE state = 'waiting'"
_UNFINISHED_STATES = ("pending", "queued", "running")


class EffectsWorld(World):
    """Pipelines with approvals, effects and `retry: 0`, and a daily pipeline whose dates are run again."""

    has_effects = True

    def __init__(self, seed: int, *, agents: int | None = None) -> None:
        super().__init__(seed, agents=agents or 4)
        weights = self.mix.weights | {"leader": 0.7, "cut out": 1.0}
        self.mix = replace(self.mix, work_s=6.0, failure=0.3, deeds_per_s=0.5, faults_per_s=0.08, weights=weights)
        self.cluster.is_being_upgraded = False
        meta.put(self.cluster.db, {"command_version": str(versions.NEWEST)})
        self.ground = _CountingGround(self)
        self.checker = self._model = _RetryChecker(self)

    def add_people(self) -> None:
        new = (c.NewSchedule(id="Daily", name="Daily", schedule=_SCHEDULE),)
        put = c.PutSchedules(since=0, project="default", owner="cluster", definition="Daily", schedules=new)
        self.cluster.append(self.cluster.masters[0], put)
        self.loop.run_until(10.0)
        _HastyPeople(self)
        self._approve()
        if self.seed % 2:
            self.at(self.rng.uniform(30, 120), self._back_up)

    def _approve(self) -> None:
        """Let two people approve each waiting task at the same moment, also after the faults have ended."""
        for run_id, task in self.cluster.db.execute(_ASKING).fetchall():
            yes = c.DecideApproval(run_id=run_id, task=task, owner="cluster", role_max=Role.ADMIN, is_approved=True)
            self.go(self.insist(yes))
            self.go(self.insist(yes))
        self.at(5.0, self._approve)

    def _back_up(self) -> None:
        backup = open_database()
        backup.deserialize(self.cluster.db.serialize())
        self.at(self.rng.uniform(5, 60), self._restore, backup)

    def _restore(self, backup: sqlite3.Connection) -> None:
        """Stop the masters, and start them with the state of `backup`. The agents keep working."""
        cluster = self.cluster
        if cluster.leader is None or cluster.log:
            self.at(0.1, self._restore, backup)
            return
        cluster.depose(how="crash")
        backup.backup(cluster.db)
        backup.close()
        cluster.index += 1
        restores.cancel_unfinished(cluster.db, cluster.index, cluster.at)
        meta.put(cluster.db, {"applied_index": str(cluster.index)})
        self._model.forget_results()
        self.count("restore")


@cache
def _plan_of(number: int) -> Plan:
    text = f"name: p{number}\nimage: busybox\n{_PIPELINES[number]}"
    return build_plan(text, actions=library(_ACTIONS)).plan


@cache
def _plan_of_day(day: int) -> Plan:
    time = days.time_of(_SCHEDULE, "Daily", int(datetime(2023, 3, day, 2, tzinfo=UTC).timestamp() * 1000))
    return build_plan(f"name: Daily\nimage: busybox\n{_DAILY}", actions={}.get, scheduled=time).plan.for_time(time)


class _HastyPeople(People):
    def _plan(self) -> Plan:
        if self.rng.random() < 0.25:
            return _plan_of_day(self.rng.randint(1, 4))
        return _plan_of(self.rng.randrange(len(_PIPELINES)))

    def _submit_many(self) -> c.Command:
        return self._submit()

    def _mind_queue(self) -> c.Command | None:
        return super()._meddle()

    def _meddle(self) -> c.Command | None:
        """Let two people retry one of the latest runs at the same moment."""
        row = self._some(_FINISHED)
        if row is None:
            return None
        first, second = (c.RetryRun(run_id=wire.new_id(), retry_of=row[0], owner=owner) for owner in ("ann", "bob"))
        self.world.go(self._propose(first))
        return second


class _CountingGround(Ground):
    """Counts the executions of each step with an effect."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._begun: dict[TaskId, list[Execution]] = {}
        self._positions: dict[str, int] = {}

    def task_of(self, assign: wire.Assign) -> TaskId:
        """Identify a task without the state, from which a restore may have removed it."""
        return assign.run_id, self._positions.setdefault(assign.task.name, len(self._positions))

    def begin(self, agent: Agent, assign: wire.Assign) -> Execution:
        verb, *asked = (assign.task.first_step().script or "").split()
        earlier = self._begun.setdefault(self.task_of(assign), [])
        if earlier and verb == "effect":
            self._check_repeat(assign, earlier, limit=int(asked[0]), causes=asked[1:])
        self.world.count(f"{verb} begun again" if earlier else f"{verb} begun")
        execution = super().begin(agent, assign)
        earlier.append(execution)
        return execution

    def _check_repeat(self, assign: wire.Assign, earlier: list[Execution], *, limit: int, causes: list[str]) -> None:
        result = earlier[-1].result
        cause = "lost" if result is None else result.failure or "success"
        # Whatever its result was, an attempt is lost if the masters never hear of that result.
        is_asked = cause in causes or "lost" in causes
        if len(earlier) > limit or not is_asked:
            task = f"{assign.task.name} of {assign.run_name}#{assign.run_number}"
            raise Violation("twice", f"{task} begins for time {len(earlier) + 1}, after {cause}")


@dataclass(frozen=True)
class _Run:
    """A run as people asked for it. `lineage` has the ids of its original, of the retries between, and of itself."""

    lineage: tuple[str, ...]
    date: str | None


class _RetryChecker(Checker):
    """Adds the model of retries to the usual invariants."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._asked: dict[str, _Run] = {}  # oldest first
        self._reverted: dict[str, tuple[object, ...]] = {}  # how attempts had ended before the restore

    def forget_results(self) -> None:
        """Forget how runs and attempts ended, because a restore has reverted the state."""
        self._reverted = self.ended
        self.ended = {}
        self.results.clear()
        self.runs.clear()
        self.resolved.clear()
        for (run_id,) in self._db.execute("SELECT id FROM run").fetchall():
            self._check_run(run_id)

    def acknowledged(self, event: c.Finished) -> None:
        """Also accept the acknowledgement of a result that was on its way during the restore."""
        result = event.result
        if self._reverted.get(event.attempt_id, ())[:3] != (result.state, result.exit_code, result.failure):
            super().acknowledged(event)

    def applied(self, command: c.Command, outcome: Outcome) -> None:
        super().applied(command, outcome)
        if isinstance(command, c.SubmitRun) and outcome.error is None:
            time = command.plan.scheduled
            self._asked[command.run_id] = _Run((command.run_id,), time.date if time and time.schedule_id else None)
        elif isinstance(command, c.RetryRun):
            self._check_retry(command, is_created=outcome.error is None)

    def _check_retry(self, command: c.RetryRun, *, is_created: bool) -> None:
        states = dict(self._db.execute("SELECT id, state FROM run WHERE id != ?", (command.run_id,)).fetchall())
        if states.get(command.retry_of, "pending") in _UNFINISHED_STATES:  # a restore came between
            return
        retried = self._asked[command.retry_of]
        original = retried.lineage[0]
        ids = list(self._asked)
        later = [one for one in ids[ids.index(original) :] if one in states and one not in retried.lineage]
        retries = [one for one in later if self._asked[one].lineage[0] == original]
        of_date = [one for one in later if retried.date and self._asked[one].date == retried.date]
        is_retrying = any(states[one] in _UNFINISHED_STATES for one in retries)
        is_corrected = any(states[one] == "succeeded" for one in of_date)
        is_being_corrected = any(states[one] in _UNFINISHED_STATES for one in of_date)
        if is_created and is_retrying:
            raise Violation("rivals", f"{command.retry_of} is retried while another retry is unfinished")
        if is_created and is_corrected:
            raise Violation("undone", f"{command.retry_of} is retried, and {retried.date} has a newer success")
        if is_created:
            self._asked[command.run_id] = _Run((*retried.lineage, command.run_id), retried.date)
        elif is_retrying or is_corrected or is_being_corrected:
            self.world.count("retry refused for a retry" if is_retrying else "retry refused for its date")
        else:
            raise Violation("refused", f"the retry of {command.retry_of} is refused without a rival")
