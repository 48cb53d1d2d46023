"""Follows the runs of a history: executes their tasks, and checks that remote runs affect nothing else."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from typing import Any

from tests.support.access_simulator.cluster import Cluster
from tests.support.access_simulator.executor import Stage
from tests.support.access_simulator.remote.ground_truth import Started
from tests.support.access_simulator.remote.oracle import RemoteOracle
from tests.support.raft_simulator.violation import Violation

_BLOCKED_S = 60  # the scheduler needs milliseconds, so a task that waits this long waits for another run
_RUN = """
SELECT run.state, run.finished_at, task.reuse_state, task.kept_from
FROM run LEFT JOIN task ON task.run_id = run.id WHERE run.id = ?
"""
#: What other runs rely on. The columns that background work changes are left out.
_SHARED = {
    "caches": "SELECT project, pipeline, git_ref, bundle FROM cache WHERE NOT is_untrusted OR git_ref != ''",
    "results": "SELECT repository_id, ref, file, task, key, run_id, commit_id FROM task_result",
    "statuses": "SELECT repository_id, commit_id, context, ref, run_id FROM commit_status",
    "environments": "SELECT * FROM environment",
    "schedules": "SELECT id FROM schedule",
    "awaited times": "SELECT * FROM time_result",
    "branch runs": "SELECT id, state, cancel_reason FROM run WHERE git_ref NOT NULL",
}
#: The tables in which a row would let a run affect others.
_EFFECTS = {
    "a commit status": "commit_status",
    "a notification": "delivery",
    "an `after` run": "after_due",
    "a result": "task_result",
    "a deployment": "deployment",
}


class RemoteExecutor:
    """Reads from the master's state only how runs stand, and whether rows have changed."""

    def __init__(self, cluster: Cluster, stage: Stage) -> None:
        self._cluster = cluster
        self._history = stage.history
        self.oracle = RemoteOracle(stage.oracle.reached)
        self.runs: dict[str, Started] = {}
        self._unchecked: list[Started] = []

    @property
    def remote_runs(self) -> list[Started]:
        return [run for run in self.runs.values() if run.is_remote]

    @property
    def held(self) -> list[Started]:
        """Return the runs whose task the agent has accepted and not finished."""
        return [run for run in self.runs.values() if run.id in self._cluster.held]

    def note(self, run: Started) -> None:
        self.runs[run.id] = run
        self._unchecked.append(run)
        self._history.append(f"{run} starts: {run.tree}")

    async def receive_tasks(self) -> None:
        """Check that each new run has ended or has reached the agent. No history gives a run a reason to wait."""
        try:
            async with asyncio.timeout(_BLOCKED_S):
                await self._cluster.receive_tasks()
        except TimeoutError:
            raise Violation("remote-effect", f"a task is blocked: {await self._explain_waits()}") from None
        while self._unchecked:
            await self._check_start(self._unchecked.pop(0))
        for run in self.held:
            if await self._cluster.rows("SELECT 1 FROM run WHERE id = ? AND cancel_reason NOT NULL", run.id):
                raise Violation("remote-effect", f"{run} was cancelled")

    async def _explain_waits(self) -> list[str]:
        reasons = []
        for run in self._unchecked:
            _, why = await self._cluster.api.call("GET", f"/api/v1/runs/{run.id}/why?project={run.scope.project.name}")
            reasons.append(f"{run}: {[task['waiting'] for task in why['tasks']]}")
        return reasons

    async def _check_start(self, run: Started) -> None:
        state, finished_at, reuse_state, source = (await self._cluster.rows(_RUN, run.id))[0]
        run.was_assigned = run.id in self._cluster.held
        if not run.was_assigned and finished_at is None:
            raise Violation("remote-effect", f"{run} is {state}, and has no task to run")
        if reuse_state == "hit":
            self.oracle.check_hit(run, self.runs[source])
        elif run.was_assigned:
            self.oracle.check_miss(run)
            self.oracle.check_assignment(run, self._cluster.held[run.id])
        elif run.is_remote and run.tree.is_open:
            raise Violation("legitimate", f"{run} is {state} without running its task: {run.tree}")
        else:
            self.oracle.reached["a skipped task"] += run.is_remote

    async def execute(self, run: Started, *, has_passed: bool = True) -> None:
        """Execute a task. That of a remote run asks for all that it names, whatever the plan has skipped."""
        assign = self._cluster.held[run.id]
        self._history.append(f"{run} {'passes' if has_passed else 'fails'}")
        async with self.without_effect(is_checked=run.is_remote):
            secrets = await self._cluster.ask_for_secrets(assign)
            if run.is_remote:
                self.oracle.check_secrets(run, secrets)
            if isinstance(secrets, str):  # as for a branch of a strict project, if the secret is not bound
                has_passed = False
            if run.is_remote and run.tree.registry:
                password, _ = await self._cluster.ask_for_login(assign, f"{run.tree.registry}.test")
                self.oracle.check_login(run, password)
            if any(step.cache for step in assign.task.steps()):
                self.oracle.check_cache(run, await self._cluster.restore_cache(assign))
                self.oracle.note_cache(run, await self._cluster.store_cache(assign))
            await self._cluster.finish(assign, has_started=True, has_passed=has_passed)
            run.has_passed = has_passed
            self.oracle.note_end(run)

    async def finish(self, runs: Iterable[Started]) -> None:
        for run in list(runs):
            await self.execute(run)

    @asynccontextmanager
    async def without_effect(self, *, is_checked: bool = True) -> AsyncIterator[None]:
        """Check that what a remote run does in the block changes nothing that other runs rely on."""
        before = await self._load_shared() if is_checked else {}
        yield
        await self.receive_tasks()
        after = await self._load_shared() if is_checked else {}
        for subject, rows in before.items():
            if changed := rows ^ after[subject]:
                raise Violation("remote-effect", f"a remote run changed the {subject}: {changed}")

    async def check_effects(self) -> None:
        """Check that no remote run has left a row that affects other runs."""
        for effect, table in _EFFECTS.items():
            causes = {run_id for (run_id,) in await self._cluster.rows(f"SELECT run_id FROM {table}")}
            for run in self.remote_runs:
                if run.id in causes:
                    raise Violation("remote-deploys" if table == "deployment" else "remote-effect", f"{run}: {effect}")
            self.oracle.reached[f"{effect} of a branch"] += bool(causes)

    async def _load_shared(self) -> dict[str, set[tuple[Any, ...]]]:
        return {subject: set(map(tuple, await self._cluster.rows(sql))) for subject, sql in _SHARED.items()}
