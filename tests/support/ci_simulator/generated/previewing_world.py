"""A history of generated pipelines whose pull requests deploy previews, and retire them when they are closed."""

from __future__ import annotations

import json
import sqlite3
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from unittest import mock

from pistage import wire
from pistage.core import commands as c
from pistage.core.plans.git import BRANCHES, PULL_REQUESTS, PullRequest
from pistage.master.state.queries.repositories import environment_queries
from tests.support.ci_simulator.developers import MAIN
from tests.support.ci_simulator.generated import generator
from tests.support.ci_simulator.generated.observed_runs import ObservedRun
from tests.support.ci_simulator.generated.world import GeneratingWorld
from tests.support.ci_simulator.world import TaskRow
from tests.support.raft_simulator.violation import Violation

_BRANCHES = ("a", "b")
_HOLDERS = "SELECT run_id FROM deployment WHERE is_retirement AND state = 'running'"


@dataclass(frozen=True)
class _Change:
    """A task that has started a step in a preview."""

    run: ObservedRun
    key: str  # "deploys" or "retires"


class PreviewingWorld(GeneratingWorld):
    """Few branches with many pull requests, so that they compete for their previews."""

    def __init__(self, seed: int, directory: Path) -> None:
        super().__init__(seed, directory, generator.generate_previewing_contents)
        self.people.edit = generator.edit_previewing_contents
        self._open_pulls: dict[str, PullRequest] = {}  # by ref, as far as Pistage has seen them
        self._pulls: dict[str, PullRequest] = {}  # by ref, including the closed ones
        self._ages: dict[str, int] = {}  # by run; a retry has the age of its original
        self._changes: defaultdict[str, list[_Change]] = defaultdict(list)  # by branch
        self._holders: set[str] = set()  # runs whose retirement has taken the lock

    async def play(self, events: int) -> None:
        """Play, close all pull requests, and then try to bring their previews back with retries."""
        await super().play(events)
        with mock.patch.object(wire, "now_ms", self.leader.now_ms):
            self.forge.pulls.clear()
            await self.come_to_rest()
            for changes in list(self._changes.values()):
                for old in [one for one in changes if one.key == "deploys"][-1:]:
                    self.leader.apply(c.RetryRun(run_id=wire.new_id(), retry_of=old.run.id, owner="ada"))
            await self.come_to_rest()

    def _actions(self) -> dict[Callable[[], object], float]:
        people = self.people
        pulls = {self.open_pull_request: 4, self.open_from_fork: 1, people.close: 6, people.reopen: 4, people.merge: 2}
        pushes = {self.push_branch: 3, people.delete_branch: 0.5}
        others = {self.retry: 5, self.cancel: 0.7, self.decide: 6, self.change_leader: 1, self.upset_api: 0.3}
        checks = {self.come_to_rest: 1.5, self.show: 1}
        return pulls | pushes | others | checks | {self.look: 20, self.post: 2, self.work: 80}

    async def _begin_history(self) -> None:
        await self.look()

    def push_branch(self) -> None:
        ref = BRANCHES + self._rng.choice(_BRANCHES)
        self.forge.set_ref(ref, self.forge.refs.get(ref, self.forge.refs[MAIN]))
        self.people.push(ref)

    def open_pull_request(self) -> None:
        self.push_branch()
        self.people.open_pull_request()

    def open_from_fork(self) -> None:
        """Open a pull request from a fork whose branch has the name of one in the repository."""
        self.people.open_from_fork()
        for about in [one for one in self.forge.pulls.values() if one.is_fork]:
            self.forge.pulls[about.number] = replace(about, branch=_BRANCHES[about.number % 2])

    def _note_command(self, command: c.Command) -> None:
        super()._note_command(command)
        for move in command.moves if isinstance(command, c.MoveHeads) else ():
            if move.pull_request is not None:
                self._open_pulls[move.ref] = self._pulls[move.ref] = move.pull_request
            elif move.ref.startswith(PULL_REQUESTS):
                self._check_close(self._open_pulls.pop(move.ref), move)
        for run_id in [one for one in self.oracle.runs if one not in self._ages]:
            self._ages[run_id] = self._ages[command.retry_of] if isinstance(command, c.RetryRun) else len(self._ages)
        for (run_id,) in self.leader.rows(_HOLDERS):
            if run_id not in self._holders:
                self._holders.add(run_id)
                self._check_unused(self.oracle.runs[run_id])

    def _check_close(self, about: PullRequest, move: c.HeadMove) -> None:
        is_merged = any(one.about.number == about.number for one in self.forge.merged)
        wanted = [] if about.is_fork else [(self.forge.refs[MAIN], about.ref, is_merged)]
        facts = [git for run in move.runs if (git := run.plan.git)]
        found = [(git.commit, git.ref, git.pull_request and git.pull_request.is_merged) for git in facts]
        if found != wanted:
            raise Violation("closed", f"closing {about} starts {found}, not {wanted}")
        self.reached["fork closed" if about.is_fork else "merged" if is_merged else "closed"] += 1

    def _check_unused(self, run: ObservedRun) -> None:
        own = self._pulls[run.ref]
        deployed = {own.ref, *(one.run.ref for one in self._changes.get(own.branch, ()))}
        users = [one for ref, one in self._open_pulls.items() if ref in deployed]
        if own.is_fork or users:
            raise Violation("in use", f"{run} retires the preview of {own}; still open: {users}")

    def _start_step(self, task: TaskRow) -> None:
        super()._start_step(task)
        run = self.oracle.runs[task["run_id"]]
        if key := run.request.pipeline.task_of(task["name"]).preview:
            changes = self._changes[self._pulls[run.ref].branch]
            for other in changes:
                if self._ages[other.run.id] > self._ages[run.id] and "retires" in {key, other.key}:
                    raise Violation("removed" if key == "deploys" else "in use", f"{run} {key} after {other.run}")
            self.reached["preview revived"] += key == "deploys" and [one.key for one in changes[-1:]] == ["retires"]
            self.reached[f"task {key}"] += 1
            changes.append(_Change(run, key))

    def _run_of(self, row: sqlite3.Row) -> ObservedRun:
        run = super()._run_of(row)
        if row["git_event"] == "pull_request_closed" and (run.skipped or json.loads(row["plan"])["git"].get("branch")):
            raise Violation("closed", f"{run} has a branch, or skips {run.skipped}")
        return run

    async def come_to_rest(self) -> None:
        await super().come_to_rest()
        for branch, changes in self._changes.items():
            last = changes[-1]
            states = {job.state for job in last.run.reference().jobs_of(last.key).values()}
            is_retired = last.key == "retires" and states == {"succeeded"}
            async with self.leader.snapshot() as snapshot:
                shown = await environment_queries.shown(snapshot, "default", f"review/{branch}")
            if shown["is_retired"] != is_retired:
                raise Violation("retired", f"review/{branch} is shown as {shown['current']}, after {last.run}")
            self.reached["shown as retired"] += is_retired
