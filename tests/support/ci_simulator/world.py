"""Generates one history: the seed chooses the Git provider, the pipelines, and each provider, agent and leader
event.
"""

from __future__ import annotations

import inspect
import sqlite3
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any

from pistage import wire
from pistage.api_types.requests.runs import RetryBody
from pistage.core import commands as c
from pistage.core.access import Role
from pistage.core.commands import versions
from pistage.core.features import Feature
from pistage.core.model import AgentInfo, Capacity, Result, State
from pistage.core.partial_retry import kept_when_retrying_failed
from pistage.core.plans.git import BRANCHES
from pistage.core.plans.plan import FailureClass
from pistage.core.repositories.head_states import head_state_of
from pistage.core.repositories.settings import Forge, ForgeKind, ForkRule, Repository
from pistage.core.retention import Drop
from pistage.errors import PistageError
from pistage.master.api.runs.routes import tasks_to_keep
from pistage.master.state.queries import run_queries
from pistage.master.state.queries.repositories import head_queries
from tests.support.ci_simulator.contents import Contents, TaskModel, first_contents
from tests.support.ci_simulator.developers import MAIN, RELEASE, Developers
from tests.support.ci_simulator.forge import SimForge
from tests.support.ci_simulator.leader import Leader, LeaderDiedError
from tests.support.ci_simulator.oracle import QUEUE, Oracle
from tests.support.raft_simulator.violation import Violation

PASSED = Result(state=State.SUCCEEDED, exit_code=0)
FAILED = Result(state=State.FAILED, failure=FailureClass.FAILURE, exit_code=1, reason="exit code 1")
_OVERDUE = "SELECT run_id, position FROM approval WHERE state = 'waiting' AND until <= ? ORDER BY run_id, position"
_TASKS = """
SELECT task.run_id, task.position, task.name, task.state, task.attempt_id, attempt.fence, run.retry_of, git_ref,
  attempt.agent_id, COALESCE(task.cancel_reason, run.cancel_reason) AS cancel_reason,
  git_commit, git_event, git_file, is_untrusted, (SELECT name FROM task AS matrix
  WHERE matrix.run_id = task.run_id AND matrix.position = COALESCE(task.leg_of, task.position)) AS model
FROM task JOIN run ON run.id = task.run_id LEFT JOIN attempt ON attempt.id = task.attempt_id
WHERE task.state IN ('queued', 'running') ORDER BY run.rowid, task.position
"""
_CONTESTED = """
SELECT git_commit FROM run WHERE git_commit IN (SELECT commit_id FROM head) GROUP BY git_commit, git_file
HAVING MAX(state = 'failed') AND MAX(state = 'succeeded')
"""
_RED_HEADS = f"""
SELECT id, git_commit FROM run JOIN head ON (ref, commit_id) = (git_ref, git_commit)
WHERE state = 'failed' AND ref NOT LIKE '{QUEUE}%' ORDER BY run.rowid DESC LIMIT 3
"""
_GREEN_RUNS = "SELECT id FROM run WHERE git_commit = ? AND state = 'succeeded' ORDER BY rowid LIMIT 4"
_COMMANDS_TO_REST_MAX = 20_000
_ABOUT = {"project": "default", "owner": "cluster"}

TaskRow = sqlite3.Row | dict[str, Any]


class World:
    """The event generator of the CI simulator. `history` has the name of each event so far."""

    _LUCK = 0.97  # probability that a correct task passes

    def __init__(
        self,
        seed: int,
        directory: Path,
        contents: Callable[[Random], Contents] = first_contents,
        oracle: Callable[[SimForge], Oracle] = Oracle,
    ) -> None:
        self._rng = rng = Random(seed)
        self.forge = forge = SimForge(directory / "forge.git", list(ForgeKind)[seed % len(ForgeKind)])
        first = forge.commit(contents(rng))
        for ref in (MAIN, RELEASE):
            forge.set_ref(ref, first)
        self.oracle, self.leader, self.people = oracle(forge), Leader(directory, forge), Developers(forge, rng)
        forge.on_post, forge.post_fails = self.oracle.check_post, self._post_fails
        self.history: list[str] = []
        self._backup: sqlite3.Connection | None = None
        self._with_shell: set[str] = set()  # attempts with a debug shell
        self._started: list[sqlite3.Row] = []
        self._is_calm = self._was_restored = False

    @property
    def reached(self) -> Counter[str]:
        return self.oracle.reached

    async def play(self, events: int) -> None:
        """Run the events, and raise `Violation` if an invariant is violated."""
        self._set_up()
        await self._begin_history()
        actions = self._actions()
        weights = [
            one * self._rng.choice((1, 1, 1, 5) if one < 5 else (1,)) for one in actions.values()
        ]  # so that rare events coincide
        for action in self._rng.choices(list(actions), weights, k=events):
            self.history.append(action.__name__)
            try:
                if inspect.isawaitable(done := action()):
                    await done
            except LeaderDiedError:
                self.reached["leader died"] += 1
                self.leader.elect(has_mirror=self._rng.random() < 0.5)
            self.oracle.note_forge()
        await self.come_to_rest()

    async def _begin_history(self) -> None:
        await self.look()

    def _actions(self) -> dict[Callable[[], object], float]:
        return self.people.actions() | {
            self.look: 16,  # a webhook only wakes the leader, so a lost, delayed or reordered one equals a later poll
            self.post: 16,
            self.work: 26,
            self.open_shell: 2,
            self.retry: 3,
            self.cancel: 1.5,
            self.decide: 2,
            self.remove_run: 1.5,
            self.show: 4,
            self.upset_api: 1,
            self.change_leader: 1.5,
            self.back_up: 0.4,
            self.restore: 0.3,
            self.come_to_rest: 2,
            self.push_documentation: 1,
            self.fight_a_failure: 1,
        }

    def _set_up(self) -> None:
        forks = self._rng.choice((ForkRule.APPROVE, ForkRule.RUN))
        repository = Repository(url=self.forge.url, forge="git", path="shop/app", forks=forks, reuses_merged=True)
        for command in (
            c.RaiseVersion(command_version=self.leader.command_version),
            c.PutForge(**_ABOUT, name="git", forge=Forge(kind=self.forge.kind, url="https://git.example.org")),
            c.PutRepository(**_ABOUT, id="r", name="shop/app", repository=repository),
        ):
            assert self.leader.apply(command).error is None
        self._register("a")

    def _register(self, agent: str) -> None:
        room = Capacity(cpus_milli=1 << 20, memory_bytes=1 << 40, slots=10_000)
        about = {"id": agent, "name": agent, "incarnation": "1", "version": "1", "runtimes": ("docker",)}
        info = AgentInfo(**about, capacity=room, features=tuple(Feature))
        assert self.leader.apply(c.RegisterAgent(info=info)).error is None

    # --- the leader and the forge's API -------------------------------------------------------------------------------

    async def look(self) -> None:
        try:
            await self.leader.look()
        except PistageError:
            if not self.forge.is_api_down and self.forge.stale_pulls is None:
                raise
        else:
            if self.forge.stale_pulls is None:
                self.oracle.note_look()

    async def post(self) -> None:
        with suppress(PistageError):
            await self.leader.post(is_retry=self._is_calm or self._rng.random() < 0.5)

    def _post_fails(self) -> str:
        return "" if self._is_calm or self._rng.random() < 0.9 else self._rng.choice(("before", "after"))

    def upset_api(self) -> None:
        """Make the provider's API fail, lag behind Git, or recover."""
        forge, chance = self.forge, self._rng.random()
        forge.is_api_down = chance < 0.3
        if chance > 0.7 and forge.stale_pulls is None:
            forge.stale_pulls = forge.listed_pulls()

    def change_leader(self) -> None:
        self.leader.fuse = self._rng.randint(1, 6)

    def back_up(self) -> None:
        self._backup = self.leader.back_up()

    def restore(self) -> None:
        """Restore the backup. Its attempts continue, with the shells that they had then."""
        if self._backup is not None:
            self.leader.restore(self._backup)
            self.oracle.note_restore()
            self.forge.stale_pulls, self._was_restored = None, True
            marked = self.leader.rows(
                "SELECT attempt.id FROM attempt JOIN run ON run.id = run_id AND debugged NOT NULL"
            )
            self._with_shell &= {row["id"] for row in marked}
            self.reached["restore"] += 1

    # --- the agent ---------------------------------------------------------------------------------------------------

    async def work(self) -> bool:
        """Start some tasks and finish some. Return whether there was anything to do."""
        has_resolved = await self.leader.resolve()
        tasks = self.leader.rows(_TASKS)
        for task in (one for one in tasks if self._goes_on(one)):
            if task["state"] == "queued":
                await self._begin(task)
            else:
                await self._finish(task)
        return has_resolved or bool(tasks)

    async def _finish(self, task: sqlite3.Row) -> None:
        self._end(task)

    def _goes_on(self, task: sqlite3.Row) -> bool:
        return self._is_calm or self._rng.random() < 0.6

    async def _begin(self, task: sqlite3.Row, agent: str = "a", epoch: int = 1) -> str:
        """Assign a task and return the attempt id, or "" if the assignment is rejected."""
        run_id, attempt_id = task["run_id"], wire.new_id()
        given = c.Assignment(
            attempt_id=attempt_id, run_id=run_id, position=task["position"], agent_id=agent, agent_epoch=epoch
        )
        answer = self.leader.apply(c.AssignTasks(assignments=(given,))).value
        if answer["refused"]:
            return ""
        await self._accept({**task, "attempt_id": attempt_id, "fence": answer["fence"]})
        self._check_start(task)
        return attempt_id

    def _check_start(self, task: sqlite3.Row) -> None:
        run_id, commit = task["run_id"], task["git_commit"]
        self._started.append(task)
        if task["retry_of"] is None and task["git_event"] not in {"manual", "schedule"}:
            self.oracle.note_start(run_id, (task["git_ref"], commit, task["git_event"]), task["git_file"])
        if task["git_ref"].startswith(QUEUE) and commit in self.people.of_forks:
            self.reached["fork in the queue"] += 1
            if not task["is_untrusted"]:
                raise Violation("trust", f"{task['git_ref']} has code of a fork, and runs trusted")
        source = self._model_of(task).files_from
        if source and not self.leader.rows(
            "SELECT 1 FROM task WHERE run_id = ? AND name = ? AND state = 'succeeded'", run_id, source
        ):
            raise Violation("files", f"{task['name']} of {commit} begins without the files of {source}")

    async def _accept(self, task: TaskRow) -> None:
        self.leader.apply(c.RecordEvents(events=(c.Accepted(**self._about(task), runtime="docker"),)))

    def _stop(self, task: TaskRow) -> None:
        """Report that an attempt has ended because it was cancelled."""
        self.leader.apply(
            c.RecordEvents(events=(c.Finished(**self._about(task), result=Result(state=State.CANCELLED)),))
        )

    def _about(self, task: TaskRow) -> dict[str, Any]:
        """Return the fields common to all events of the task's attempt."""
        return {"at": self.leader.at, "attempt_id": task["attempt_id"], "fence": task["fence"]}

    def _end(self, task: sqlite3.Row) -> bool:
        """Finish a task and return whether it passed. A debug shell makes it pass, and it sometimes fails at random."""
        contents, model = self.forge.commits[task["git_commit"]].contents, self._model_of(task)
        passes = contents.passes(model) and (self._is_calm or self._rng.random() < self._LUCK)
        if passes and task["attempt_id"] not in self._with_shell:
            leg = "".join(filter(str.isdigit, task["name"]))
            self.oracle.note_pass(task["git_commit"], contents.file_at(task["git_file"]), model, leg)
        passes = passes or task["attempt_id"] in self._with_shell
        about = self._about(task)
        outputs = '{"found": "yes"}' if passes and model.name == "api" else ""
        self.leader.apply(
            c.RecordEvents(events=(c.Finished(**about, result=PASSED if passes else FAILED, outputs=outputs),))
        )
        return passes

    def _model_of(self, task: sqlite3.Row) -> TaskModel:
        file = self.forge.commits[task["git_commit"]].contents.file_at(task["git_file"])
        return next(one for one in file.tasks if one.name == task["model"])

    # --- users of Pistage --------------------------------------------------------------------------------------------

    def open_shell(self) -> None:
        if running := [one for one in self.leader.rows(_TASKS) if one["state"] == "running"]:
            task = self._rng.choice(running)
            about = {"run_id": task["run_id"], "task": task["name"], "attempt_id": task["attempt_id"]}
            if self.leader.apply(c.MarkDebugged(**about, step="1", owner="ada", agent_id="a")).error is None:
                self._with_shell.add(task["attempt_id"])
                self.reached["shell"] += 1

    async def retry(self) -> None:
        if run_id := self._a_run("finished_at NOT NULL"):
            kept: tuple[str, ...] = ()
            async with self.leader.snapshot() as snapshot:
                with suppress(PistageError):  # nothing has failed
                    kept = kept_when_retrying_failed((await run_queries.run_to_retry(snapshot, run_id)).tasks)
            command = c.RetryRun(run_id=wire.new_id(), retry_of=run_id, owner="ada", kept=self._rng.choice((kept, ())))
            self.reached["retry"] += self.leader.apply(command).error is None

    async def _retry_some_tasks(self) -> None:
        """Retry a whole run, its failed tasks, or everything from one task on."""
        if run_id := self._a_run("finished_at NOT NULL"):
            async with self.leader.snapshot() as snapshot:
                tasks, chance = (await run_queries.run_to_retry(snapshot, run_id)).tasks, self._rng.random()
                start = self._rng.choice(tasks).name if chance < 0.5 else None
                keeps_failures = self.leader.command_version >= versions.ENVIRONMENT_RULES_SINCE
                for sent in (RetryBody(start=start, failed=0.5 <= chance < 0.8), RetryBody()):
                    with suppress(PistageError):  # nothing has failed, or the task is skipped
                        kept = await tasks_to_keep(snapshot, run_id, sent, keeps_failures=keeps_failures)
                        break
                else:
                    return
            command = c.RetryRun(run_id=wire.new_id(), retry_of=run_id, owner="ada", kept=kept)
            self.reached["retry"] += self.leader.apply(command).error is None

    def cancel(self) -> None:
        if run_id := self._a_run("finished_at IS NULL"):
            self.leader.apply(c.CancelRun(run_id=run_id, owner="ada", reason="by hand"))

    def decide(self) -> bool:
        """Approve or reject a fork's commit. Return whether one was waiting."""
        if overdue := self.leader.rows(_OVERDUE, self.leader.at):  # a restore has brought these back
            self.leader.apply(c.ExpireApprovals(tasks=tuple(map(tuple, overdue))))
        waiting = self.leader.rows(
            "SELECT run_id FROM approval JOIN run ON id = run_id WHERE approval.state = 'waiting' ORDER BY run.rowid"
        )
        for (run_id,) in waiting[:1]:
            about = {"run_id": run_id, "task": "approval", "owner": "cluster", "role_max": Role.ADMIN}
            assert self.leader.apply(c.DecideApproval(**about, is_approved=self._rng.random() < 0.8)).error is None
        return bool(waiting)

    def remove_run(self) -> None:
        if run_id := self._a_run("finished_at NOT NULL"):
            self.leader.apply(c.RemoveRuns(removals=(Drop(run_id=run_id, reason="by hand"),), owner="ada"))

    def _a_run(self, condition: str) -> str:
        """Choose a recent run; half of the time, of a commit with both a failed and a successful run."""
        if self._rng.random() < 0.5:
            condition += f" AND git_commit IN ({_CONTESTED})"
        rows = self.leader.rows(f"SELECT id FROM run WHERE {condition} ORDER BY rowid DESC LIMIT 10")
        return self._rng.choice(rows)["id"] if rows else ""

    async def show(self) -> dict[str, str]:
        """Check the refs that Pistage shows as succeeded, and return their commits."""
        green = {}
        async with self.leader.snapshot() as snapshot:
            repository = await head_queries.repository(snapshot, "default", "shop/app")
            for head in self.leader.rows("SELECT * FROM head ORDER BY ref"):
                runs = await head_queries.runs_of_head(snapshot, repository, head)
                if head_state_of(runs, head_queries.due_files(head)).state is State.SUCCEEDED:
                    self.oracle.check_shown(head["ref"], head["commit_id"])
                    green[head["ref"]] = head["commit_id"]
        return green

    # --- checks that need calm ---------------------------------------------------------------------------------------

    def _calm_down(self) -> None:
        self.forge.is_api_down, self.forge.stale_pulls, self.leader.fuse, self._is_calm = False, None, None, True

    async def come_to_rest(self) -> None:
        self._calm_down()
        self.oracle.note_forge()
        await self.look()
        until = self.leader.index + _COMMANDS_TO_REST_MAX
        while await self.work() or self.decide():
            await self.post()
            if self.leader.index > until:
                raise Violation("live", "the work does not end")
        await self.post()
        self.oracle.check_at_rest(was_restored=self._was_restored)
        await self.show()
        refused = self.leader.rows("SELECT reason FROM run WHERE json_extract(plan, '$.refusal') != ''")
        assert not refused, f"a file that cannot be planned tests nothing: {refused[0][0]}"
        self._is_calm = False

    async def fight_a_failure(self) -> None:
        """Try to turn a failed ref green without a fix: by another branch or base, by removing a run, or by retrying
        other runs.
        """
        self.people.change_base()
        await self.come_to_rest()
        if red := self.leader.rows(_RED_HEADS):
            run_id, commit = self._rng.choice(red)
            if self._rng.random() < 0.5:
                self.forge.set_ref(RELEASE, commit)
                await self.come_to_rest()
            if self._rng.random() < 0.5:
                self.leader.apply(c.RemoveRuns(removals=(Drop(run_id=run_id, reason="by hand"),), owner="ada"))
            for (other,) in self.leader.rows(_GREEN_RUNS, commit):
                self.leader.apply(c.RetryRun(run_id=wire.new_id(), retry_of=other, owner="ada"))
            await self.come_to_rest()
            self.reached["failure fought"] += 1

    async def push_documentation(self) -> None:
        """Push a documentation change twice.

        The first push may have to run tasks that a retry or removal left unproven.
        """
        await self.come_to_rest()
        ref = self._rng.choice([one for one in self.forge.refs if one.startswith(BRANCHES) and QUEUE not in one])
        if self._rng.random() < 0.4:
            self.forge.set_ref(ref := f"{BRANCHES}docs/{len(self.history)}", self.forge.refs[MAIN])
        self.people.push_readme(ref)
        await self.come_to_rest()
        if ref in await self.show():
            if ref != MAIN and self._rng.random() < 0.5:  # a branch may rely on the results of `main`
                self.people.push(MAIN)
                await self.come_to_rest()
            self._started.clear()
            failed = self._files_failed_by_pulls_of(ref)
            self.people.push_readme(ref)
            await self.come_to_rest()
            for task in (one for one in self._started if one["git_ref"] == ref):
                file = self.forge.commits[task["git_commit"]].contents.file_at(task["git_file"])
                if (file.has_paths and file.path not in failed) or self._model_of(task).has_paths:
                    raise Violation("skip", f"a push of documentation to {ref} runs {file.path} {task['name']}")
            self.reached["documentation skips"] += 1
        if ref.startswith(f"{BRANCHES}docs/"):
            self.forge.set_ref(ref, None)

    def _files_failed_by_pulls_of(self, ref: str) -> set[str]:
        """Return the files that a push may not skip as a whole, because it also stands for a failed pull request."""
        pulls = {one.ref for one in self.forge.pulls.values() if not one.is_fork and BRANCHES + one.branch == ref}
        failed = self.leader.rows("SELECT git_ref, git_commit, git_file FROM run WHERE state = 'failed'")
        return {file for own, commit, file in failed if own in pulls and commit == self.forge.refs[ref]}
