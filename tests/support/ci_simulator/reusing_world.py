"""A history with task reuse: rebuilds, flaky tests, delayed decisions, debug shells, retention, lost blocks and
restores.
"""

from __future__ import annotations

import json
import posixpath
import sqlite3
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from pistage import wire
from pistage.core import commands as c
from pistage.core.machine.cluster import restores
from pistage.core.plans.git import BRANCHES, PullRequest
from pistage.core.plans.reuse import ObservedInputs
from pistage.core.retention import Drop
from pistage.errors import PistageError
from pistage.master.reuse.reuser import ReuseDecider
from pistage.master.state.queries import artifact_queries, assignment_queries, file_queries
from tests.support.ci_simulator.builds import (
    DURATIONS_S,
    ArtifactModel,
    BuildCommit,
    BuildContents,
    Product,
    building_contents,
    near_misses,
    rebuilt,
)
from tests.support.ci_simulator.developers import MAIN
from tests.support.ci_simulator.oracle import QUEUE
from tests.support.ci_simulator.results import BuildRun, Job, Ledger, Reading, ResultOracle
from tests.support.ci_simulator.stores import SimSessions, new_reuser
from tests.support.ci_simulator.world import FAILED, PASSED, TaskRow, World
from tests.support.raft_simulator.violation import Violation

_RUN = "SELECT *, name || '#' || number AS title FROM run WHERE id = ?"
_TASK = """
SELECT name, state, reuse_state, kept_from, kept_position, reason FROM task WHERE run_id = ? AND position = ?
"""
_TASKS = """
SELECT name, state, is_skip_planned, legs_max, outputs FROM task LEFT JOIN task_values USING (run_id, position)
WHERE run_id = ? AND name != 'approval' ORDER BY position
"""
_ARTIFACTS = """
SELECT run_id, position, task.name, bundle FROM artifact JOIN task USING (run_id, position) ORDER BY at DESC LIMIT 8
"""
_JOBS_AT_WORK = """
SELECT 1 FROM task WHERE run_id = ? AND name LIKE ? || ':%' AND state IN ('queued', 'running')
"""
_POISON = Product("edited", ArtifactModel("edited in a shell", 0o644))

_Decisions = tuple[c.DecideReuse, list[Reading]]


class ReusingWorld(World):
    """A history in which a task is a function of its inputs, unless it is flaky or a user opens a shell in it."""

    _LUCK = 0.95

    def __init__(self, seed: int, directory: Path) -> None:
        super().__init__(seed, directory, building_contents)
        self.people.edit = rebuilt
        self._blocks, self._sessions = self.leader.blocks, SimSessions()
        self.truth = ResultOracle(self._blocks, self._sessions, self.reached, self.forge.was_merged)
        self.leader.on_apply = self._note_command
        self._reusers: dict[int, ReuseDecider] = {}  # by term
        self._in_flight: list[_Decisions] = []
        self._lateness = 0.2  # probability that a decision's commit is delayed
        self._open: dict[str, None] = {}  # runs whose ends have not been checked
        self._fresh: set[str] = set()
        self._forks: set[str] = set()  # refs of forks
        self._saved = Ledger()
        self._first: Any = self.forge.commits[self.forge.refs[MAIN]].contents

    async def play(self, events: int) -> None:
        """Run the random events, then a schedule twice, and a push whose hits would each lack a block."""
        await super().play(events)
        await self._push_and_rest(MAIN, self._first)
        at = self.leader.at  # the logical date is part of the key
        for row in self.leader.rows("SELECT name FROM schedule ORDER BY name LIMIT 1") * 2:
            await self.leader.run_schedule(row["name"], at)
            await self.come_to_rest()
        for row in self.leader.rows(_ARTIFACTS):
            self._blocks.lose(row["bundle"], self._rng.choice)
        await self._push_and_rest(MAIN, replace(self._first, readme=6))

    def _actions(self) -> dict[Callable[[], object], float]:
        at_forge = {action: weight * 0.6 for action, weight in self.people.actions().items()}
        users = {self.retry: 2.5, self.start_by_hand: 2, self.run_schedule: 1, self.cancel: 1, self.open_shell: 1.5}
        removals = {self.remove_run: 1, self.drop_output: 1.5, self.remove_artifact: 0.7, self.remove_results: 0.5}
        faults = {self.lose_block: 0.6, self.move_image: 0.3, self.wait: 1, self.change_leader: 1, self.upset_api: 0.4}
        faults |= {self.back_up: 0.6, self.restore: 0.3, self.overtake_decision: 1.5}
        others = {self.push_main: 3, self.decide: 2, self.show: 0.5, self.come_to_rest: 1.5, self.look: 8, self.post: 2}
        return at_forge | users | removals | faults | others | {self.work: 50}

    async def _begin_history(self) -> None:
        """Start with the events that random choice seldom produces. Every task passes."""
        await self.look()
        for contents in near_misses(self._first):
            await self._push_and_rest(MAIN, contents)
        run_id = next(one.id for one in reversed(self.truth.runs.values()) if one.commit.file.stem == "ci")
        self.leader.apply(c.RetryRun(run_id=wire.new_id(), retry_of=run_id, owner="ada", kept=("api",)))
        self.people.open_from_fork()
        [fork] = self.forge.pulls.values()
        for _ in range(2):
            await self._push_and_rest(fork.ref, replace(contents, extras=("web/more",)))
        self.back_up()
        self.restore()
        await self.come_to_rest()
        await self._lose_results(contents)
        await self._merge_and_abandon(contents)

    async def _merge_and_abandon(self, contents: BuildContents) -> None:
        """Let `main` get the files of a squashed pull request, of a force-pushed head, and of another base."""
        for number, (base, is_replaced) in enumerate((("main", False), ("main", True), ("other", False)), 900):
            forge, about = self.forge, PullRequest(number=number, branch=f"merging-{number}", base=base, is_fork=False)
            ref, start = BRANCHES + about.branch, forge.refs[MAIN]
            changed = replace(contents, extras=(f"docs/{number}", f"tests/{number}"))
            forge.set_ref(ref, forge.commit(changed, start))
            forge.pulls[number] = about
            await self.come_to_rest()
            if is_replaced:
                forge.set_ref(ref, forge.commit(contents, start))
            forge.set_ref(MAIN, forge.commit(changed, start))
            forge.note_merge(about, forge.refs[MAIN])
            forge.set_ref(ref, None)
            await self.come_to_rest()

    async def _lose_results(self, contents: BuildContents) -> None:
        """Push repeatedly, each time just after the results that the push would reuse have been lost."""
        await self._push_and_rest(MAIN, replace(contents, readme=1))
        await self.overtake_decision(is_cancelled=True)
        await self._push_and_rest(MAIN, replace(contents, readme=3))
        self._drop(list(self.truth.runs))  # oldest first, so that reused runs stay
        self._drop(list(self.truth.runs))
        await self._push_and_rest(MAIN, replace(contents, readme=4))
        self._sessions.image = "2"
        await self._push_and_rest(MAIN, replace(contents, readme=5))
        self._backup = None

    async def _push_and_rest(self, ref: str, contents: BuildContents) -> None:
        self.forge.set_ref(ref, self.forge.commit(contents, self.forge.refs[ref]))
        await self.come_to_rest()

    def push_main(self) -> None:
        self.people.push(MAIN)

    def _note_command(self, command: c.Command) -> None:
        if isinstance(command, c.MarkDebugged):
            self.truth.note_shell(command.run_id)
        if isinstance(command, c.RecordEvents | c.AssignTasks | c.DecideReuse | c.ResolveTasks):
            return
        self._forks |= {one.ref for one in self.forge.pulls.values() if one.is_fork}
        self.truth.note_refs({ref for (ref,) in self.leader.rows("SELECT ref FROM head")})
        for (run_id,) in self.leader.rows("SELECT id FROM run ORDER BY rowid"):
            if run_id not in self.truth.runs:
                self._note_run(self.leader.rows(_RUN, run_id)[0])
        if isinstance(command, c.RetryRun):
            self.truth.note_retry(command.run_id, command.retry_of, command.kept)

    def _note_run(self, row: sqlite3.Row) -> None:
        run_id, commit, ref = row["id"], row["git_commit"], row["git_ref"]
        contents: Any = self.forge.commits[commit].contents
        kind = "retry" if row["retry_of"] else "fresh" if run_id in self._fresh else row["git_event"]
        built, is_untrusted = BuildCommit(commit, contents, row["git_file"]), row["is_untrusted"] or ref in self._forks
        marks = (bool(is_untrusted), row["identity"] is not None)
        self.truth.runs[run_id] = BuildRun(run_id, row["title"], ref, built, kind, *marks)
        self._open[run_id] = None

    # --- the leader --------------------------------------------------------------------------------------------------

    async def _decide_reuse(self) -> bool:
        """Decide the due reuse lookups. A new leader has no cached digests."""
        if (term := self.leader.term) not in self._reusers:
            self._reusers = {term: new_reuser(self.leader, self.forge, self._blocks, self._sessions, self._propose)}
        return await self._reusers[term].decide_due()

    async def _propose(self, command: c.DecideReuse) -> None:
        """Propose reuse decisions. Some commit after a delay, when another command may have decided their tasks."""
        jobs = [(one.run_id, self._task_of(one)["name"]) for one in command.decisions]
        readings = [self.truth.read(job, at=self.leader.at, is_git_down=self.forge.is_api_down) for job in jobs]
        if not self._is_calm and self._rng.random() < self._lateness:
            self._in_flight.append((command, readings))
        else:
            await self._commit(command, readings)

    async def _commit(self, command: c.DecideReuse, readings: Sequence[Reading]) -> None:
        before, index = list(map(self._task_of, command.decisions)), self.leader.index
        try:
            await self.leader.propose(command)
        except PistageError as refusal:
            raise Violation("late", f"a decision is refused: {refusal}") from None
        finally:
            if self.leader.index > index:  # otherwise the leader crashed first
                for decision, reading, task in zip(command.decisions, readings, before, strict=True):
                    self._check_decision(decision, reading, task)

    def _check_decision(self, decision: c.ReuseDecision, reading: Reading, before: sqlite3.Row | None) -> None:
        task, (run_id, name) = self._task_of(decision), reading.job
        if before is None or (before["state"], before["reuse_state"]) != ("pending", "due"):
            if before and (before["state"], before["reuse_state"]) != (task["state"], task["reuse_state"]):
                raise Violation("late", f"a late decision changes {name} of {self.truth.runs[run_id]}")
            self.reached["decision after a cancel"] += bool(before and before["state"] == "cancelled")
        elif task["reuse_state"] == "hit":
            self.truth.check_hit(reading, task["kept_from"], at=self.leader.at)
            self._note_pass(reading.job)
            self.reached["hit at another position"] += task["kept_position"] != decision.position
        elif decision.failure:
            self.truth.check_failed_lookup(reading, decision.failure)
        else:
            self.truth.check_miss(reading, decision.reason, has_key=bool(decision.key), at=self.leader.at)

    def _task_of(self, decision: c.ReuseDecision) -> Any:
        """Return the task's row, or None if its run was removed."""
        return next(iter(self.leader.rows(_TASK, decision.run_id, decision.position)), None)

    async def _commit_late(self) -> None:
        while self._in_flight:
            await self._commit(*self._in_flight.pop(0))

    async def overtake_decision(self, *, is_cancelled: bool = False) -> None:
        """Push a commit to `main` whose first tasks may be hits, and change the state after their keys were read."""
        self.people.push_readme(MAIN)
        self.oracle.note_forge()
        await self.look()
        await self._commit_late()
        lateness, self._lateness = self._lateness, 1.0
        try:
            await self.leader.resolve()
            await self._decide_reuse()
        finally:
            self._lateness = lateness
        for decision in [one for command, _ in self._in_flight for one in command.decisions if one.source_id][:1]:
            await self._overtake(decision, 0 if is_cancelled else self._rng.random())
        await self._commit_late()

    async def _overtake(self, decision: c.ReuseDecision, chance: float) -> None:
        about = {"run_id": decision.run_id, "owner": "ada", "reason": "by hand"}
        name = self._task_of(decision)["name"]
        if chance < 0.4:
            self.leader.apply(self._rng.choice((c.CancelRun(**about), c.CancelTask(**about, task=name))))
        elif chance < 0.6:
            self._drop([decision.source_id])
        elif chance < 0.8:
            await self._remove_results(self.truth.runs[decision.run_id], name.partition(":")[0])
        else:
            await self.wait()

    def back_up(self) -> None:
        super().back_up()
        self._saved = self.truth.ledger.copied()

    def restore(self) -> None:
        if self._backup is not None:
            super().restore()
            for db in (self.leader.db, self.leader.twin.db):
                restores.mark_restored(db, restores.RestoreMark(at=self.leader.at, state_at=0), skipped=0)
            self.truth.note_restore(self._saved)
            self.truth.note_refs({ref for (ref,) in self.leader.rows("SELECT ref FROM head")})
            self._in_flight.clear()
            self._open = dict.fromkeys(run_id for (run_id,) in self.leader.rows("SELECT id FROM run ORDER BY rowid"))

    # --- the agent ---------------------------------------------------------------------------------------------------

    async def work(self) -> bool:
        if self._is_calm or self._rng.random() < 0.4:
            await self._commit_late()
        has_decided = (self._is_calm or self._rng.random() < 0.8) and await self._decide_reuse()
        has_worked = await super().work()
        for run_id in list(self._open):
            if not self.leader.rows("SELECT 1 FROM run WHERE id = ? AND finished_at IS NULL", run_id):
                del self._open[run_id]
                await self._check_run(run_id)
        return has_decided or has_worked

    async def _begin(self, task: sqlite3.Row, agent: str = "a", epoch: int = 1) -> str:
        run = self.truth.runs[task["run_id"]]
        model = run.commit.file.task_of(task["name"])
        if 0 < model.max_parallel < len(self.leader.rows(_JOBS_AT_WORK, run.id, model.name)):
            raise Violation("parallel", f"too many jobs of {model.name} in {run} are queued or running")
        return await super()._begin(task, agent, epoch)

    async def _accept(self, task: TaskRow) -> None:
        """Accept an assignment. The attempt fails at once if its files are unavailable."""
        job = task["run_id"], task["name"]
        async with self.leader.snapshot() as snapshot:
            assignments, refusals = await assignment_queries.assignments(snapshot, [task["attempt_id"]])
        await super()._accept(task)
        if refusals and not self.truth.lacks_files(job):
            raise Violation("whole", f"{job[1]} of {self.truth.runs[job[0]]}: {refusals[0].result.reason}")
        bundles = {posixpath.normpath(one.directory): one.bundle for given in assignments for one in given.files}
        if refusals or not all(map(self._blocks.is_whole, bundles.values())):
            self._fail(task)
        else:
            step = assignments[0].task.first_step()
            self.truth.check_assignment(job, step.script or "", dict(step.env), bundles)

    def _end(self, task: sqlite3.Row) -> bool:
        """Finish a task. A cancelled attempt may have completed already."""
        job = task["run_id"], task["name"]
        if task["cancel_reason"] and self._rng.random() < 0.8:
            self._stop(task)
            return False
        model, inputs = self.truth.runs[job[0]].commit.file.task_of(job[1]), self.truth.inputs_of(job)
        if task["attempt_id"] in self._with_shell:
            self._succeed(task, _POISON if model.has_artifact else replace(_POISON, artifact=None), model.keep)
        elif inputs.passes and (self._is_calm or self._rng.random() < self._LUCK):
            self._succeed(task, inputs.product(has_artifact=model.has_artifact), model.keep)
            self._note_pass(job)
        else:
            self._fail(task)
        return job in self.truth.ledger.made

    def _succeed(self, task: sqlite3.Row, product: Product, keep: str) -> None:
        about, bundle, events = self._about(task), "", list[c.AttemptEvent]()
        if product.artifact:
            bundle = self._blocks.store(product.artifact, mtime_ns=self.leader.at)
            keep_ms = 1_000 * DURATIONS_S[keep] if keep else None
            events.append(c.ArtifactStored(**about, name="out", bundle=bundle, files=1, size=1, keep_ms=keep_ms))
        observed = ObservedInputs(images={"alpine": self._sessions.image})
        is_check = self.truth.runs[task["run_id"]].commit.file.task_of(task["name"]).is_check
        outputs = "" if is_check else json.dumps({"stamp": product.output})
        events.append(c.Finished(**about, result=PASSED, outputs=outputs, observed=observed))
        self.leader.apply(c.RecordEvents(events=tuple(events)))
        self.truth.note_success((task["run_id"], task["name"]), product, bundle, at=self.leader.at)

    def _fail(self, task: TaskRow) -> None:
        finished = c.Finished(**self._about(task), result=FAILED, observed=ObservedInputs())
        self.leader.apply(c.RecordEvents(events=(finished,)))
        self.truth.note_failure((task["run_id"], task["name"]))

    def _note_pass(self, job: Job) -> None:
        """Report a pass to the commit status oracle. A hit counts once its source has been verified."""
        commit = self.truth.runs[job[0]].commit
        self.oracle.note_pass(commit.id, commit.file, commit.file.task_of(job[1]), job[1].partition(":")[2])

    def move_image(self) -> None:
        self._sessions.image = self._rng.choice("12")

    # --- users of Pistage --------------------------------------------------------------------------------------------

    async def retry(self) -> None:
        await self._retry_some_tasks()

    async def start_by_hand(self) -> None:
        if not self.forge.is_api_down and self.forge.stale_pulls is None:
            ref = self._rng.choice(
                [MAIN, *(one for one in self.forge.refs if one.startswith(BRANCHES) and QUEUE not in one)]
            )
            run_id, is_fresh = wire.new_id(), self._rng.random() < 0.4
            self._fresh |= {run_id} if is_fresh else set()
            await self.leader.start_by_hand(ref, self.forge.refs[ref], run_id=run_id, is_fresh=is_fresh)
            self.oracle.note_look()

    async def run_schedule(self) -> None:
        if names := self.leader.rows("SELECT name FROM schedule ORDER BY name"):
            await self.leader.run_schedule(self._rng.choice(names)["name"])

    async def remove_results(self) -> None:
        if run_id := self._a_run("1"):
            run = self.truth.runs[run_id]
            await self._remove_results(run, self._rng.choice(run.commit.file.tasks).name)

    async def _remove_results(self, run: BuildRun, task: str) -> None:
        """Remove a task's results, as the route of `cache rm` does."""
        pipeline = run.title.partition("#")[0]
        async with self.leader.snapshot() as snapshot:
            rows = await file_queries.caches(snapshot, "default", pipeline=pipeline, key=task, after=(), limit=1_000)
        self.leader.apply(c.RemoveCaches(keys=tuple(replace(file_queries.cache_key(r), is_result=True) for r in rows)))
        self.truth.note_removed_results(run.commit.file.stem, task)

    # --- retention and losses ----------------------------------------------------------------------------------------

    def remove_run(self) -> None:
        if run_id := self._a_run("finished_at NOT NULL"):
            command = c.RemoveRuns(removals=(Drop(run_id=run_id, reason="by hand"),), owner="ada")
            if self.leader.apply(command).dropped:
                self.truth.check_drop(run_id)
                self.reached["run removed"] += 1

    def drop_output(self) -> None:
        """Delete the logs and artifacts of some recent runs, newest first."""
        ended = self.leader.rows("SELECT id FROM run WHERE finished_at NOT NULL ORDER BY rowid DESC LIMIT 8")
        self._drop([one["id"] for one in ended if self._rng.random() < 0.5])

    def _drop(self, run_ids: Sequence[str]) -> None:
        drops = tuple(Drop(run_id=one, reason="retention") for one in run_ids)
        for run_id in (dropped := self.leader.apply(c.DropOutput(drops=drops)).dropped):
            self.truth.check_drop(run_id)
        self.reached.update({"output dropped": len(dropped), "output kept": len(drops) - len(dropped)})

    def remove_artifact(self) -> None:
        if rows := self.leader.rows(_ARTIFACTS):
            row = self._rng.choice(rows)
            self._remove_artifact(c.ArtifactKey(run_id=row["run_id"], position=row["position"], name="out"))

    def _remove_artifact(self, key: c.ArtifactKey) -> Job:
        self.leader.apply(c.RemoveArtifacts(keys=(key,), reason="by hand"))
        self.truth.note_removed_artifact(home := (key.run_id, self.leader.rows(_TASK, key.run_id, key.position)[0][0]))
        return home

    def lose_block(self) -> None:
        if rows := self.leader.rows(_ARTIFACTS):
            self._blocks.lose(self._rng.choice(rows)["bundle"], self._rng.choice)

    async def wait(self) -> None:
        """Advance the clock, and let retention remove the artifacts whose `keep` has expired."""
        while self.decide():  # a pending approval would expire
            pass
        self.leader.at += 60_000 * self._rng.choice((5, 10, 15, 15, 120, 8 * 1_440))
        async with self.leader.snapshot() as snapshot:
            expired = await file_queries.expired_artifacts(snapshot, at := self.leader.at)
        for key in expired:
            self.truth.check_expiry(self._remove_artifact(key), at=at)

    # --- checks ------------------------------------------------------------------------------------------------------

    async def come_to_rest(self) -> None:
        await super().come_to_rest()
        for run_id in self._open:
            raise Violation("live", f"{self.truth.runs[run_id]} waits for ever")
        for (run_id,) in self.leader.rows("SELECT id FROM run ORDER BY rowid DESC LIMIT 20"):
            await self._check_run(run_id)

    async def _check_run(self, run_id: str) -> None:
        """Check everything that Pistage shows for a finished run, unless the run was removed."""
        async with self.leader.snapshot() as snapshot:
            stored = await artifact_queries.artifacts(snapshot, run_id, (-1, ""), 100)
        artifacts = {one.task: self._blocks.artifacts[one.bundle] for one in stored}
        passed = set()
        for task in self.leader.rows(_TASKS, run_id):
            if task["state"] == "succeeded" and task["legs_max"] is None:
                output = json.loads(task["outputs"] or "{}").get("stamp")
                self.truth.check_success((run_id, task["name"]), output, artifacts.get(task["name"]))
                passed.add(task["name"])
            elif task["is_skip_planned"]:
                passed.add(task["name"])
        for (state,) in self.leader.rows("SELECT state FROM run WHERE id = ?", run_id):
            self.truth.check_verdict(run_id, state, passed)
