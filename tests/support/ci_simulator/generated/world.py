"""A history of generated pipelines: pushes, edits, flaky steps, retries, schedules, backfills and rollbacks."""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, date, datetime, timedelta
from pathlib import Path
from random import Random
from typing import Any
from unittest import mock

from pistage import wire
from pistage.core import commands as c
from pistage.core.access import Role
from pistage.core.plans.git import BRANCHES
from pistage.core.plans.plan import Task
from pistage.core.plans.reuse import ObservedInputs
from pistage.core.reasons import Reason
from pistage.master.planning import planner
from pistage.master.state.queries import artifact_queries, assignment_queries, file_queries
from tests.support.ci_simulator.builds import ArtifactModel
from tests.support.ci_simulator.developers import MAIN
from tests.support.ci_simulator.generated import generator, program
from tests.support.ci_simulator.generated.agent import SimAttempt
from tests.support.ci_simulator.generated.checks import PipelineOracle
from tests.support.ci_simulator.generated.models import MODES, GeneratedContents, GeneratedPipeline
from tests.support.ci_simulator.generated.observed_runs import ObservedRun
from tests.support.ci_simulator.generated.reference import RunRequest
from tests.support.ci_simulator.pauses import PauseOracle
from tests.support.ci_simulator.stores import SimSessions, new_reuser
from tests.support.ci_simulator.triggers import SimTriggers
from tests.support.ci_simulator.world import FAILED, PASSED, TaskRow, World
from tests.support.master.state.rollback_targets import previous_success
from tests.support.raft_simulator.violation import Violation

_NEW_RUNS = "SELECT rowid, *, name || '#' || number AS title FROM run WHERE rowid > ? ORDER BY rowid"
_TASKS = """
SELECT name, state, outputs,
  EXISTS (SELECT 1 FROM task AS job WHERE job.run_id = task.run_id AND job.leg_of = task.position) AS has_jobs
FROM task LEFT JOIN task_values USING (run_id, position) WHERE run_id = ? AND name != 'approval' AND call_kind IS NULL
"""
_BESIDE_ROLLBACK = """
SELECT name, is_skip_planned FROM task WHERE run_id = ? AND leg_of IS NULL AND call_kind IS NULL
AND (reason LIKE 'this run only rolls back %' OR reason LIKE '%"rollback_only"%')
"""
_UNCHANGED_JOBS = """
SELECT name, json_extract(spec, '$.unchanged_jobs.patterns') AS patterns FROM task
WHERE run_id = ? AND leg_of IS NULL AND patterns NOT NULL
"""
_DEPLOYED = "SELECT task FROM deployment WHERE run_id = ? AND state = 'succeeded'"
_SUPERSEDED = """
SELECT run_id, task, reason FROM deployment WHERE state = 'superseded' AND environment NOT LIKE 'review/%' ORDER BY id
"""
_HISTORY = "SELECT run_id, state FROM deployment WHERE environment = ? AND begun NOT NULL ORDER BY begun"
_NAME = "SELECT name FROM task WHERE run_id = ? AND position = ?"
_HIT = "SELECT name, kept_from FROM task WHERE run_id = ? AND position = ? AND reuse_state = 'hit'"
_RUNNING = "SELECT run_id, name FROM task WHERE state = 'running' AND attempt_id NOT NULL AND attempt_id != ?"
_REQUESTS = """
SELECT run_id, task FROM approval JOIN run ON id = run_id WHERE approval.state = 'waiting' ORDER BY run.rowid, task
"""
_FIRST_DAY = datetime(program.YEAR, 1, 10, 12, tzinfo=UTC)
_PRESENT_MS = int(datetime(program.YEAR + 1, 6, 1, tzinfo=UTC).timestamp()) * 1_000
_ROUNDS_TO_IDLE_MAX = 500
_DAY_MS = 86_400_000
_LUCK_IF_MAY_FAIL = 0.7  # tasks get `may_fail` because they are flaky


class GeneratingWorld(World):
    """A job is a function of its inputs, except that a step is sometimes flaky."""

    _LUCK = 0.9
    oracle: PipelineOracle

    def __init__(
        self, seed: int, directory: Path, contents: Callable[[Random], GeneratedContents] = generator.generate_contents
    ) -> None:
        super().__init__(seed, directory, contents, PipelineOracle)
        self.people.edit = generator.edit_contents
        self.leader.at, self.leader.on_apply = int(_FIRST_DAY.timestamp()) * 1_000, self._note_command
        self._blocks, self._sessions, self._triggers = self.leader.blocks, SimSessions(), SimTriggers(self.leader)
        self._follower = generator.generate_follower(self._rng)
        self._followers: dict[str, GeneratedPipeline] = {}  # by their source
        self._asked: dict[str, dict[str, Any]] = {}  # by run: the fields of its request that a user has chosen
        self._ready: set[tuple[str, ...]] = set()  # the deployments that waited only for their environment
        self.pauses = PauseOracle(self.leader, self.reached)
        self._assigned: dict[str, wire.Assign] = {}  # by attempt
        self._caches: dict[str, tuple[ObservedRun, str]] = {}  # by bundle: the run that stored it, and its key
        self._open: dict[str, ObservedRun] = {}  # runs whose ends have not been checked
        self._preparing: set[str] = set()  # attempts that have started no step
        self._superseded: set[tuple[str, str]] = set()  # by run and task
        self._last_rowid = 0

    async def play(self, events: int) -> None:
        """Play without the real clock: schedules start from it, and the follower of a push has it in its keys."""
        present = mock.patch.object(planner, "now_ms", lambda: _PRESENT_MS)
        with present, mock.patch.object(wire, "now_ms", self.leader.now_ms):
            await super().play(events)

    def _actions(self) -> dict[Callable[[], object], float]:
        at_forge = {action: weight * 0.2 for action, weight in self.people.actions().items()}
        users = {self.retry: 2, self.cancel: 0.7, self.start_by_hand: 0.7, self.roll_back: 0.7, self.decide: 3}
        times = {self.pass_night: 1.2, self.run_past_day: 0.7, self.backfill: 0.5, self.edit_follower: 0.5}
        faults = {self.move_image: 0.3, self.change_leader: 0.7, self.upset_api: 0.3}
        checks = {self.release: 3, self.come_to_rest: 0.5, self.show: 0.5}
        return (
            at_forge | users | times | faults | checks | {self.push_main: 1, self.look: 4, self.post: 3, self.work: 180}
        )

    async def _begin_history(self) -> None:
        self._register_follower()
        await self.look()
        await self.release()

    # --- what Pistage decides ----------------------------------------------------------------------------------------

    def _note_command(self, command: c.Command) -> None:
        self.pauses.note_command(command)
        runs = self.oracle.runs
        if isinstance(command, c.FireSchedules):
            self._asked |= {fire.run_id: {"date": _date_of(fire.nominal).isoformat()} for fire in command.fires}
        elif isinstance(command, c.FireAfters):
            self._asked |= {fire.run_id: {"date": runs[fire.after_run].request.date} for fire in command.fires}
        elif isinstance(command, c.DecideReuse):
            for decision in command.decisions:
                if decision.failure and self.forge.is_api_down:  # its patterns could not be checked
                    runs[decision.run_id].unsteady.add(
                        self.leader.rows(_NAME, decision.run_id, decision.position)[0][0]
                    )
                for job, source in self.leader.rows(_HIT, decision.run_id, decision.position):
                    self.oracle.check_hit(self._observe(decision.run_id), job, runs[source], self._sessions.image)
        elif isinstance(command, c.DecideDeployments):
            self._check_superseded()
        for row in self.leader.rows(_NEW_RUNS, self._last_rowid):
            run = self._retry_of(row, command) if isinstance(command, c.RetryRun) else self._run_of(row)
            self._last_rowid, runs[run.id], self._open[run.id] = row["rowid"], run, run
            self.oracle.releases.note_run(run, runs.get(row["retry_of"]))

    def _check_superseded(self) -> None:
        for run_id, task, reason in self.leader.rows(_SUPERSEDED):
            if (run_id, task) not in self._superseded:
                self._superseded.add((run_id, task))
                run = self.oracle.runs[run_id]
                self.oracle.superseded.add((run.commit, task))
                model, was_ready = run.request.pipeline.task_of(task), (run_id, task) in self._ready
                self.oracle.releases.check_superseded(run, model, Reason.load(reason), was_ready=was_ready)
        self._ready = {*map(tuple, self.leader.rows("SELECT run_id, task FROM deployment WHERE state = 'queued'"))}

    def _run_of(self, row: sqlite3.Row) -> ObservedRun:
        asked, plan = self._asked.get(row["id"], {}), json.loads(row["plan"])
        assert not plan.get("refusal"), f"{plan['refusal']} in {row['source']}"
        if row["git_commit"] is None:
            return ObservedRun(row["id"], row["title"], RunRequest(self._followers[row["source"]], None, **asked))
        contents: Any = self.forge.commits[row["git_commit"]].contents
        event, ref = row["git_event"], row["git_ref"]
        branch = ref.removeprefix(BRANCHES) if ref.startswith(BRANCHES) and event != "pull_request" else ""
        asked = ({"mode": contents.files[0].scheduled_mode} if event == "schedule" else {}) | asked
        request = RunRequest(contents.files[0], contents, event, branch, **asked)
        if any(task.preview for task in request.pipeline.tasks) and (about := plan["git"].get("pull_request")):
            request = replace(request, is_fork=about.get("is_fork", True))
        run = ObservedRun(row["id"], row["title"], request, row["git_commit"], ref, bool(row["is_untrusted"]))
        run.skipped = frozenset(one["task"] for one in plan.get("fingerprints", ()) if one.get("relies_on"))
        for task, text in self.leader.rows(_UNCHANGED_JOBS, run.id):
            run.skipped |= {f"{task}:{patterns[-1].removeprefix('job')}" for patterns in json.loads(text)}
        self.oracle.check_skips(run)
        return run

    def _retry_of(self, row: sqlite3.Row, command: c.RetryRun) -> ObservedRun:
        """Repeat the request and the skips of a run. A rollback also skips the deployments to other environments."""
        old = self.oracle.runs[command.retry_of]
        run = replace(old, id=row["id"], title=row["title"], unsteady=set(), executed=set())
        run.rolls_back, run.target = command.rolls_back or old.rolls_back, old if command.rolls_back else None
        run.earlier, run.kept = old if run.rolls_back else None, frozenset(command.kept)
        run.state, run.is_cancelled_by_user = "", False
        others = self.leader.rows(_BESIDE_ROLLBACK, run.id)
        run.omitted = frozenset(name for name, is_excused in others if is_excused)
        run.forced = {name: "cancelled" for name, is_excused in others if not is_excused}
        return run

    def _observe(self, run_id: str) -> ObservedRun:
        """Return a run, after recording which of its jobs have failed for good or were cancelled."""
        run = self.oracle.runs[run_id]
        for task in self.leader.rows(_TASKS, run_id):
            name, state = task["name"], task["state"]
            if (state == "cancelled" and not task["has_jobs"]) or (state == "failed" and name in run.unsteady):
                run.forced[name] = state
        return run

    async def work(self) -> bool:
        """Do one round of the leader's work and of the agent's. Return whether there was any."""
        reuser = new_reuser(self.leader, self.forge, self._blocks, self._sessions, self.leader.propose)
        rounds = (reuser.decide_due, self.leader.decide_deployments, self._triggers.start_due_runs)
        has_decided = [await one() for one in rounds if self._is_calm or self._rng.random() < 0.8]
        if self._is_calm:
            has_decided.append(self.decide())  # a run that waits for that may block its concurrency group
        has_worked = await super().work()
        for run_id in list(self._open):
            for (state,) in self.leader.rows("SELECT state FROM run WHERE id = ? AND finished_at NOT NULL", run_id):
                await self._check_run(self._open.pop(run_id), state)
        return any(has_decided) or has_worked

    async def _check_run(self, run: ObservedRun, state: str) -> None:
        async with self.leader.snapshot() as snapshot:
            stored = await artifact_queries.artifacts(snapshot, run.id, (-1, ""), 100)
        artifacts = {one.task: self._blocks.artifacts[one.bundle].content for one in stored}
        jobs = {
            task["name"]: (task["state"], json.loads(task["outputs"] or "{}"), artifacts.get(task["name"]))
            for task in self.leader.rows(_TASKS, run.id)
            if task["state"] in {"succeeded", "failed"} and not task["has_jobs"]
        }
        self.oracle.check_run(self._observe(run.id), state, jobs)
        for (task,) in self.leader.rows(_DEPLOYED, run.id):
            self.oracle.check_success(run, task)

    # --- the agent ---------------------------------------------------------------------------------------------------

    def _goes_on(self, task: sqlite3.Row) -> bool:
        """Advance in small steps, so that runs overlap."""
        return self._is_calm or self._rng.random() < 0.35

    def _check_start(self, task: sqlite3.Row) -> None:
        if task["git_commit"] is not None:
            super()._check_start(task)

    async def _accept(self, task: TaskRow) -> None:
        async with self.leader.snapshot() as snapshot:
            assignments, refusals = await assignment_queries.assignments(snapshot, [task["attempt_id"]])
        run, job = self._observe(task["run_id"]), task["name"]
        if refusals:
            raise Violation("inputs", f"{job} of {run} cannot start: {refusals[0].result.reason}")
        await super()._accept(task)
        self._assigned[task["attempt_id"]] = assignments[0]
        await (attempt := self._attempt(task)).execute()
        self.oracle.check_inputs(run, job, tuple(attempt.steps.values()))
        self.oracle.check_limits(run, job, self.leader.rows(_RUNNING, task["attempt_id"]))
        for key in filter(None, (step.cache_key for step in attempt.steps.values())):
            await self._use_cache(task, run, key)
        self._preparing.add(task["attempt_id"])
        if self._starts_at_once():
            self._start_step(task)

    def _starts_at_once(self) -> bool:
        return True

    def _start_step(self, task: TaskRow) -> None:
        self._preparing.remove(task["attempt_id"])
        self.oracle.check_first_step(run := self._observe(task["run_id"]), task["name"])
        name = run.request.pipeline.task_of(task["name"]).deploys
        self.pauses.check_start(run.id, name, is_rollback=bool(run.rolls_back))
        step = self._assigned[task["attempt_id"]].task.first_step()
        self.leader.apply(c.RecordEvents(events=(c.StepStarted(**self._about(task), step=step.id),)))

    def _attempt(self, task: TaskRow, flaky: str = "") -> SimAttempt:
        assign = self._assigned[task["attempt_id"]]
        commit = self.forge.commits[assign.git.commit].contents.texts() if assign.git else {}
        return SimAttempt(assign, commit, self._blocks, flaky)

    async def _use_cache(self, task: TaskRow, run: ObservedRun, key: str) -> None:
        async with self.leader.snapshot() as snapshot:
            owner = await file_queries.storing_attempt(snapshot, task["attempt_id"], task["fence"], "a")
            found = await file_queries.best_cache(snapshot, owner, key, "paths:files")
        if found is not None:
            self.oracle.check_cache(run, key, *self._caches[found["bundle"]])
        bundle = self._blocks.store(ArtifactModel(f"cache {len(self._caches)}", 0o644), mtime_ns=0)
        self._caches[bundle] = run, key
        stored = c.CacheStored(**self._about(task), key=key, files_hash="paths:files", bundle=bundle, files=1, size=1)
        self.leader.apply(c.RecordEvents(events=(stored,)))

    async def _finish(self, task: sqlite3.Row) -> None:
        """End an attempt. A cancelled one may have finished its steps already."""
        run, job, about = self.oracle.runs[task["run_id"]], task["name"], self._about(task)
        assigned = self._assigned[task["attempt_id"]].task
        if task["cancel_reason"] and self._rng.random() < 0.8:
            self._stop(task)
            return
        attempt = self._attempt(task, self._failing_step(task, assigned))
        passes, steps = await attempt.execute(), tuple(attempt.steps.values())
        events: list[c.AttemptEvent] = []
        for step in attempt.steps:
            result = FAILED if step in attempt.failed else PASSED
            events += (c.StepStarted(**about, step=step), c.StepFinished(**about, step=step, result=result))
        if passes and assigned.artifacts:
            bundle = self._blocks.store(ArtifactModel(program.build(steps), 0o644), mtime_ns=self.leader.at)
            events.append(c.ArtifactStored(**about, name="out", bundle=bundle, files=1, size=1))
        has_outputs = any(one.name == "stamp" for one in assigned.outputs)  # no task reads the outputs of a build
        outputs = json.dumps(program.outputs_of(steps)) if passes and has_outputs else ""
        observed = ObservedInputs(images=dict.fromkeys(assigned.images, self._sessions.image)) if passes else None
        finished = c.Finished(**about, result=PASSED if passes else FAILED, outputs=outputs, observed=observed)
        self.leader.apply(c.RecordEvents(events=(*events, self._with_reports(finished, attempt))))
        if attempt.failed:
            self.oracle.note_failure(run, job)
        if passes:
            self.oracle.note_success(run, job, steps, self._sessions.image)

    def _failing_step(self, task: sqlite3.Row, assigned: Task) -> str:
        """Return the id of a step that fails whatever its inputs are, or ""."""
        luck = _LUCK_IF_MAY_FAIL if assigned.may_fail else 1 if self._is_calm else self._LUCK
        return self._rng.choice(list(assigned.steps())).id if self._rng.random() > luck else ""

    def _with_reports(self, finished: c.Finished, attempt: SimAttempt) -> c.Finished:
        return finished

    def move_image(self) -> None:
        self._sessions.image = self._rng.choice("12")

    # --- users of Pistage --------------------------------------------------------------------------------------------

    def push_main(self) -> None:
        self.people.push(MAIN)

    def edit_follower(self) -> None:
        self._follower = generator.edit_pipeline(self._follower, self._rng)
        self._register_follower()

    def _register_follower(self) -> None:
        follower = self._followers[self._follower.written()] = self._follower
        self._triggers.put_after(follower.stem, follower.written(), "shop/app/ci", follower.follows)

    def decide(self) -> bool:
        """Approve or reject a fork's commit or a task, or end a pause. Return whether one was waiting."""
        if not (requests := self.leader.rows(_REQUESTS)):
            return self.pauses.resume(self._rng)
        run_id, task = self._rng.choice(requests)
        about = {"run_id": run_id, "task": task, "owner": "cluster", "role_max": Role.ADMIN}
        is_approved = self._is_calm or self._rng.random() < 0.9
        assert self.leader.apply(c.DecideApproval(**about, is_approved=is_approved)).error is None
        return True

    def cancel(self) -> None:
        if run_id := self._a_run("finished_at IS NULL"):
            self.oracle.runs[run_id].is_cancelled_by_user = True
            self.leader.apply(c.CancelRun(run_id=run_id, owner="ada", reason="by hand"))

    async def retry(self) -> None:
        await self._retry_some_tasks()

    async def roll_back(self, environment: str = "") -> str:
        """Roll back to the previous release. Return the run id, or "" if that is not possible."""
        environment = environment or self._rng.choice(generator.ENVIRONMENTS)
        async with self.leader.snapshot() as snapshot:
            previous = await previous_success(snapshot, "default", environment)
        if not previous:
            return ""
        target = self.oracle.runs[previous["run_id"]]
        if all(state != "running" for _, state in self.leader.rows(_HISTORY, environment)):
            self.oracle.releases.check_rollback(target, target.request.pipeline.task_of(previous["task"]))
        run_id = await self.leader.roll_back(environment, target.id, previous["task"])
        self.reached["rollback"] += bool(run_id)
        return run_id

    async def start_by_hand(self) -> None:
        if not self.forge.is_api_down and self.forge.stale_pulls is None:
            given = self._asked[run_id := wire.new_id()] = {"mode": self._rng.choice(MODES)}
            await self.leader.start_by_hand(MAIN, self.forge.refs[MAIN], run_id=run_id, given=given)
            self.oracle.note_look()

    # --- schedules ---------------------------------------------------------------------------------------------------

    async def pass_night(self) -> None:
        """Advance the clock to the next time of the schedule, and start its run."""
        while self.decide():  # an approval would expire
            pass
        self.leader.at += _DAY_MS - (self.leader.at - 3 * 3_600_000) % _DAY_MS
        count = len(self.oracle.runs)
        await self._triggers.fire_schedules()
        self.reached["scheduled run"] += len(self.oracle.runs) - count

    async def run_past_day(self) -> None:
        day, run_id = self._a_past_day(), wire.new_id()
        given = {"mode": self._rng.choice(MODES)} if self._rng.random() < 0.5 else {}
        self._asked[run_id] = given | {"date": day.isoformat(), "has_caches": not given}
        self.reached["past day"] += await self._triggers.run_day(day, run_id, given)

    async def backfill(self) -> None:
        last = self._a_past_day()
        self.reached["backfill"] += await self._triggers.backfill(
            last - timedelta(days=1), last, self._rng.randint(1, 2)
        )

    def _a_past_day(self) -> date:
        return _date_of(self.leader.at) - timedelta(days=self._rng.randint(1, 4))

    # --- checks that need calm ---------------------------------------------------------------------------------------

    async def come_to_rest(self) -> None:
        await super().come_to_rest()
        for run_id in self._open:
            self._raise_stuck(run_id)
        for name in generator.ENVIRONMENTS:
            self.oracle.releases.check_history(name, [run_id for run_id, _ in self.leader.rows(_HISTORY, name)])

    async def _work_until_idle(self) -> None:
        for _ in range(_ROUNDS_TO_IDLE_MAX):
            if not (await self.work() or self.decide()):
                return
        raise Violation("live", "the work does not end")

    def _raise_stuck(self, run_id: str) -> None:
        waiting = self.leader.rows("SELECT name, reason FROM task WHERE run_id = ? AND finished_at IS NULL", run_id)
        raise Violation("live", f"{self.oracle.runs[run_id]} never ends: {dict(map(tuple, waiting))}")

    async def release(self) -> None:
        """Push one change to main when nothing else runs. If it succeeds, the environments must be up to date."""
        self._calm_down()
        await self._work_until_idle()
        parent = self.forge.commits[self.forge.refs[MAIN]]
        contents = self.people.edit(parent.contents, self._rng)
        self.forge.set_ref(MAIN, commit := self.forge.commit(contents, parent.id))
        await self.come_to_rest()
        runs = [one for one in self.oracle.runs.values() if (one.commit, one.ref) == (commit, MAIN)]
        if all(one.state == "succeeded" for one in runs):
            request = RunRequest(contents.files[0], contents, "push", "main")
            self.oracle.check_deployed(request, runs[0] if runs else None)
        for run in runs:
            for task in (one for one in contents.files[0].tasks if (run.id, one.name) in self._superseded):
                raise Violation("live", f"{task.name} of {run} is superseded, although nothing is newer")


def _date_of(at: int) -> date:
    return datetime.fromtimestamp(at / 1_000, UTC).date()
