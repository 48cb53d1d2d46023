"""A world of the scheduler simulator whose pipelines have `wait`, with a model of what each wait promises.

The model learns dates, deadlines and results from the commands, and reads none of the `wait_*` columns.

    early    no wait ends before its time, or without a successful run of each pipeline for its own date
    late     under a stable leader, a wait ends soon after its condition holds or its first deadline passes
    probes   probes keep their distance, use no retries, stop at the deadline, and leave few attempts
    slots    a run that only waits has no slot of its queue, and continues only when one is free
    overdue  `run_timeout` fails no run early, and a check of waits leaves no overdue run going
"""

from __future__ import annotations

import json
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import cache

from pistage import wire
from pistage.core import commands as c
from pistage.core.changes import QueueSettings
from pistage.core.commands import versions
from pistage.core.cron import Schedule, days
from pistage.core.definition.planner.planning import build_plan
from pistage.core.machine import Outcome, meta
from pistage.core.model import Result, State
from pistage.core.plans.plan import FailureClass, Plan
from pistage.core.reasons import Reason, ReasonCode
from tests.support.raft_simulator.violation import Violation
from tests.support.scheduler_simulator.checker import Checker
from tests.support.scheduler_simulator.workload import People
from tests.support.scheduler_simulator.world import World

_HOURS = {"Orders": 1, "Report": 3, "Customers": 5}
_UPSTREAMS = ("Orders", "Customers")
_DURATIONS_MS = {"inputs": 150_000, "probe": 60_000, "delay": 30_000}
_EVERY_MS, _PATIENCE_MS, _QUEUE_LIMIT = 3_000, 30_000, 2
_RUN_TIMEOUT_MS = 25_000
_UPSTREAM = "tasks: {load: {outputs: [x], run: load}}"
_INPUTS = "wait: {runs: [Orders, Customers], timeout: 150s}"
_PROBE = "wait: {every: 3s, timeout: 60s}, run: probe"
_REPORTS = (
    f"tasks: {{inputs: {{{_INPUTS}}}, last: {{needs: inputs, retry: 0, run: flaky}}}}",
    f"tasks: {{first: {{run: x}}, inputs: {{needs: first, {_INPUTS}, run: x}}}}",
    f"tasks: {{probe: {{{_PROBE}}}, last: {{needs: probe, when: always, run: x}}}}",
    f"tasks: {{probe: {{{_PROBE}, matrix: {{n: ['a', 'b', 'c']}}, max_parallel: 2, fail_fast: true}}}}",
    "tasks: {first: {run: x}, delay: {needs: first, wait: 30s}, last: {needs: delay, run: x}}",
)
_TASKS = """
SELECT position, name, state, reason, kept_from, awaited FROM task LEFT JOIN task_values USING (run_id, position)
WHERE run_id = ? AND legs_max IS NULL
"""


class WaitingWorld(World):
    """Two daily pipelines, and reports that wait for them, for probes and for delays. All share one small queue."""

    has_waits = True

    def __init__(self, seed: int, *, agents: int | None = None) -> None:
        super().__init__(seed, agents=agents or 4)
        self.mix = replace(self.mix, work_s=1.0, deeds_per_s=0.25, weights=self.mix.weights | {"leader": 2.0})
        self.cluster.is_being_upgraded = False
        meta.put(self.cluster.db, {"command_version": str(versions.NEWEST)})
        self.checker = WaitChecker(self)

    def add_people(self) -> None:
        leader = self.cluster.masters[0]
        self.cluster.append(leader, c.PutQueue(queue=QueueSettings(name="default", limit=_QUEUE_LIMIT)))
        for name in _UPSTREAMS:
            new = (c.NewSchedule(id=name, name=name, schedule=_schedule(name)),)
            put = c.PutSchedules(since=0, project="default", owner="cluster", definition=name, schedules=new)
            self.cluster.append(leader, put)
        self.loop.run_until(10.0)
        _Analysts(self)

    def forced_result(self, assign: wire.Assign) -> Result | None:
        code, chance = {"probe": (75, 0.88), "flaky": (1, 0.6)}.get(assign.task.first_step().script or "", (0, 0))
        failed = Result(state=State.FAILED, failure=FailureClass.FAILURE, exit_code=code, reason="failed")
        return failed if self.rng.random() < chance else None


def _schedule(name: str) -> Schedule:
    return Schedule(cron=f"0 {_HOURS[name]} * * *")


@cache
def _plan_of(name: str, text: str, day: int, is_backfill: bool) -> Plan:
    nominal = int(datetime(2023, 3, day, _HOURS[name], tzinfo=UTC).timestamp() * 1000)
    time = days.time_of(_schedule(name), name * (name in _UPSTREAMS), nominal, is_backfill=is_backfill)
    group = "concurrency: 3" * (name == "Report" and not is_backfill)
    limit = f"run_timeout: {_RUN_TIMEOUT_MS // 1000}s" * (name == "Report" and day == 3)
    text = f"name: {name}\nimage: busybox\n{group}\n{limit}\n{text}"
    return build_plan(text, actions={}.get, scheduled=time).plan.for_time(time)


class _Analysts(People):
    def _plan(self) -> Plan:
        name = self.rng.choice((*_UPSTREAMS, "Report", "Report", "Report"))
        text = self.rng.choice(_REPORTS) if name == "Report" else _UPSTREAM
        return _plan_of(name, text, self.rng.randint(1, 3), self.rng.random() < 0.3)

    def _submit_many(self) -> c.Command:
        return self._submit()

    def _mind_queue(self) -> c.Command:
        return self._meddle() or self._submit()


@dataclass
class _Wait:
    kind: str
    deadline: int
    state: str = "pending"
    next_probe: int = 0
    failures: int = 0
    is_over: bool = False
    due_since: int | None = None


class WaitChecker(Checker):
    """Adds the model of waits to the usual invariants."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._plans: dict[str, Plan] = {}
        self._latest: dict[tuple[str, str], str] = {}
        self._waits: dict[tuple[str, int], _Wait] = {}
        self._holders: set[str] = set()
        self._run_deadlines: dict[str, int] = {}
        self._term = 0
        world.at(1.0, self._check_progress)

    def applied(self, command: c.Command, outcome: Outcome) -> None:
        super().applied(command, outcome)
        if outcome.error is not None:
            return
        if isinstance(command, c.SubmitRun | c.RetryRun):
            plan = command.plan if isinstance(command, c.SubmitRun) else self._plans[command.retry_of]
            self._plans[command.run_id], self._latest[plan.name, plan.scheduled.date] = plan, command.run_id
        for one in command.assignments if isinstance(command, c.AssignTasks) else ():
            if one.attempt_id not in outcome.value["refused"]:
                self._take_slot(one.run_id)
                if self._plans[one.run_id].run_timeout_s:
                    self._run_deadlines.setdefault(one.run_id, command.at + _RUN_TIMEOUT_MS)
        self._check_run_deadlines(command)
        resolved = {one.run_id for one in command.resolutions} if isinstance(command, c.ResolveTasks) else ()
        for run_id in sorted({*outcome.runs, *resolved}):
            self._follow(run_id, command)

    def _check_run_deadlines(self, command: c.Command) -> None:
        for run_id, deadline in list(self._run_deadlines.items()):
            state, reason = self._db.execute("SELECT state, cancel_reason FROM run WHERE id = ?", (run_id,)).fetchone()
            has_expired = Reason.load(reason or "").code is ReasonCode.RUN_DEADLINE
            if has_expired and (command.at < deadline or state not in {"running", "failed"}):
                raise Violation("overdue", f"{run_id} is {state} at {command.at}, with the deadline {deadline}")
            if state != "running":
                del self._run_deadlines[run_id]
                self.world.count("run timed out", has_expired)
            elif reason is None and isinstance(command, c.AdvanceWaits) and deadline <= command.read_at:
                raise Violation("overdue", f"{run_id} continues after its deadline")

    def _compare(self, column: str, name: str, limit: int) -> None:
        if column != "queue":  # see `_take_slot`
            super()._compare(column, name, limit)

    def _take_slot(self, run_id: str) -> None:
        rivals = [one for one in self._holders if self._plans[run_id].is_backfill or not self._plans[one].is_backfill]
        if run_id not in self._holders and len(rivals) >= _QUEUE_LIMIT:
            raise Violation("slots", f"{run_id} runs beside {sorted(rivals)}")
        self._holders.add(run_id)

    def _follow(self, run_id: str, command: c.Command) -> None:
        rows, waits = self._db.execute(_TASKS, (run_id,)).fetchall(), []
        for position, name, state, reason, kept_from, awaited in rows:
            task, kind = (run_id, position), name.partition(":")[0]
            if kind == "inputs" and state in {"queued", "succeeded"}:
                self._check_awaited(run_id, json.loads(awaited or "{}"))
                self.world.count("wait kept by a retry", bool(kept_from))
            if kind in _DURATIONS_MS and (state == "queued" if kind == "probe" else task in self.resolved):
                self._waits.setdefault(task, _Wait(kind, command.at + _DURATIONS_MS[kind]))
            if (wait := self._waits.get(task)) and not wait.is_over and wait.state != state:
                self._move(task, wait, state, Reason.load(reason).code, command)
            waits += [wait] if wait and not wait.is_over else []
        if len(waits) > 2:
            raise Violation("legs", f"{len(waits)} jobs of {run_id} have begun to wait")
        state, is_parked = self._db.execute("SELECT state, is_parked FROM run WHERE id = ?", (run_id,)).fetchone()
        if state != "running" or (waits and not {"queued", "running"} & {row[2] for row in rows}):
            self._holders.discard(run_id)
        if state == "running" and bool(is_parked) == (run_id in self._holders):
            raise Violation("slots", f"{run_id} has {is_parked=} with the tasks {rows}")

    def _check_awaited(self, run_id: str, awaited: dict[str, dict]) -> None:
        for name in _UPSTREAMS:
            other = awaited.get(name, {}).get("run")
            if self.runs.get(other) != "succeeded":
                raise Violation("early", f"{run_id} continues without a successful run of {name}: {awaited}")
            if (self._plans[other].name, self._plans[other].scheduled.date) != (
                name,
                self._plans[run_id].scheduled.date,
            ):
                raise Violation("early", f"{run_id} took {other}, which is for another date")
            tasks = {task: (one["state"], one["outputs"]) for task, one in awaited[name]["tasks"].items()}
            if tasks != {"load": ("succeeded", {"x": self.results[other, 0]})}:
                raise Violation("values", f"{run_id} got {awaited}")
            self.world.count("backfill awaited", self._plans[other].is_backfill)

    def _move(self, task: tuple[str, int], wait: _Wait, state: str, code: ReasonCode, command: c.Command) -> None:
        is_timeout = code in {ReasonCode.RUNS_TIMEOUT, ReasonCode.PROBE_TIMEOUT}
        if (is_timeout or (wait.kind, state) == ("delay", "succeeded")) and command.at < wait.deadline:
            raise Violation("early", f"{task} ended {wait.deadline - command.at} ms before its deadline")
        if (wait.state, state) == ("pending", "failed") and not is_timeout:
            raise Violation("early", f"{task} failed with {code}")
        decided_at = command.read_at if isinstance(command, c.AdvanceWaits) else command.at
        if state == "queued" and wait.kind == "probe" and not wait.next_probe <= decided_at < wait.deadline:
            raise Violation("probes", f"{task} is queued at {command.at}: {wait}")
        if wait.state == "running":
            self._check_probe(task, wait, state, command.at)
        wait.state, wait.due_since = state, None
        wait.is_over = State(state).is_terminal or wait.kind != "probe"
        self.world.count(f"{wait.kind} {'timed out' if is_timeout else state}")

    def _check_probe(self, task: tuple[str, int], wait: _Wait, state: str, at: int) -> None:
        sql = "SELECT exit_code, failure, number FROM attempt WHERE run_id = ? AND position = ? ORDER BY number"
        attempts = self._db.execute(sql, task).fetchall()
        exit_code, failure, number = attempts[-1]
        sql = "SELECT cancel_reason IS NOT NULL FROM task WHERE run_id = ? AND position = ?"
        (is_cancelled,) = self._db.execute(sql, task).fetchone()
        if (state == "pending") != (exit_code == 75 and not is_cancelled) and state != "cancelled":
            raise Violation("probes", f"{task} is {state} after the exit code {exit_code}; {is_cancelled=}")
        if exit_code == 75:
            wait.next_probe, wait.failures = at + _EVERY_MS, 0
        elif failure == "failure":
            wait.failures += 1
            if state == "failed" and wait.failures == 1 and at < wait.deadline and not is_cancelled:
                raise Violation("probes", f"{task} was not retried after its first failure")
        if state == "pending" and sum(one[0] == 75 for one in attempts) > 5:
            raise Violation("probes", f"{task} has {len(attempts)} attempts")
        self.world.count("probe forgotten", number > len(attempts))
        self.world.count("probe lost with its agent", failure == "lost")

    def _check_progress(self) -> None:
        cluster, now = self.world.cluster, self.world.now_ms()
        is_stable = cluster.leader is not None and cluster.term == self._term and not cluster.is_stalled
        for task, wait in ((task, one) for task, one in self._waits.items() if not one.is_over):
            self.world.count("wait across a leader change", cluster.term != self._term)
            wait.due_since = (wait.due_since or now) if is_stable and self._is_due(task[0], wait, now) else None
            if wait.due_since and now - wait.due_since > _PATIENCE_MS:
                raise Violation("late", f"{task} still waits at {now}: {wait}")
        self._term = cluster.term
        self.world.at(1.0, self._check_progress)

    def _is_due(self, run_id: str, wait: _Wait, now: int) -> bool:
        if wait.deadline <= now:
            return wait.state != "running"
        if wait.kind == "probe":
            return wait.state == "pending"
        latest = (self._latest.get((name, self._plans[run_id].scheduled.date)) for name in _UPSTREAMS)
        return wait.kind == "inputs" and all(self.runs.get(one) == "succeeded" for one in latest)
