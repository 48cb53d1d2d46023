"""The real planner, state machine, resolver and assignments, with a test in the place of the scheduler and agents."""

import json
from collections.abc import Mapping
from typing import Any

from pistage import wire
from pistage.core import commands as c
from pistage.core import partial_retry
from pistage.core.machine.runs.calls import POSITION_OF
from pistage.core.model import Result, State
from pistage.master.planning.runtime_expressions import RuntimeExpressionResolver
from pistage.master.state.queries import run_queries
from pistage.master.state.queries.assignment_queries import assignments
from tests.support.calls.model import ITEMS, digest
from tests.support.core.definition.documents import plan_of
from tests.support.core.machine.cluster import DONE, FAILED
from tests.support.core.machine.local_replica import LocalReplica


async def _at_once(function: Any, *arguments: Any) -> Any:
    return function(*arguments)


class CallCluster(LocalReplica):
    """Follows one run and its retries. `started` has the assignments of the current run, by task."""

    def __init__(self, text: str, actions: Mapping[str, str], items: list[str] = ITEMS) -> None:
        super().__init__()
        self.run_id, self.items = "r1", items
        self.started: dict[str, wire.Assign] = {}
        self.register(slots=10_000)
        self.submit(plan_of(text, actions))

    def named(self, *states: str) -> list[str]:
        return [name for name, state in self.states(self.run_id).items() if state in states]

    async def resolve(self) -> bool:
        """Let a new leader evaluate one round of runtime expressions. Return whether any were due."""
        self._listeners.clear()
        return await RuntimeExpressionResolver(self, on_thread=_at_once)._resolve_due()

    async def queued(self) -> list[str]:
        while await self.resolve():
            pass
        return self.named("queued")

    async def start(self, name: str) -> wire.Assign:
        self.now += 100_000  # past any backoff
        attempt_id = f"t{self.index}"
        (position,) = self.db.execute(f"SELECT {POSITION_OF.format('?2')}", (self.run_id, name)).fetchone()
        wanted = c.Assignment(
            attempt_id=attempt_id, run_id=self.run_id, position=position, agent_id="a1", agent_epoch=1
        )
        self.apply(c.AssignTasks(at=self.now, assignments=(wanted,)))
        (self.started[name],), _ = await assignments(self.state, [attempt_id])
        return self.started[name]

    def end(self, name: str, result: Result = DONE) -> str | None:
        """End an attempt. On success, its outputs and artifacts are a digest of its inputs, which is returned."""
        assign, is_done = self.started[name], result.state is State.SUCCEEDED
        files = sorted((one.directory, one.bundle) for one in assign.files)
        made = digest(name, assign.task.first_step().env.get("SEEN"), files)
        about = {"at": self.now, "attempt_id": assign.attempt_id, "fence": assign.fence}
        outputs = {one.name: self.items if one.name == "all" else made for one in assign.task.outputs if is_done}
        stored = [
            c.ArtifactStored(**about, name=one.name, bundle=made, files=1, size=1) for one in assign.task.artifacts
        ]
        finished = c.Finished(**about, result=result, outputs=json.dumps(outputs))
        self.report(c.Accepted(**about, runtime="docker"), *stored * is_done, finished)
        return made if is_done else None

    async def run_all(self, *failing: str) -> str:
        """Run tasks until none is queued, and return the state of the run."""
        while names := await self.queued():
            for name in names[:1] if failing else names:
                await self.start(name)
                self.end(name, FAILED if name in failing else DONE)
        return self.run(self.run_id)[0]

    def cancel(self, task: str = "") -> None:
        about = {"at": self.now, "run_id": self.run_id, "owner": "o", "reason": "stop"}
        self.apply(c.CancelTask(**about, task=task) if task else c.CancelRun(**about))

    async def retry(self, start: str = "") -> tuple[str, ...]:
        """Retry what has failed, or from `start`. Return the tasks that keep their results."""
        tasks = (await run_queries.run_to_retry(self.state, self.run_id)).tasks
        kept = (
            partial_retry.kept_when_retrying_from(tasks, start)
            if start
            else partial_retry.kept_when_retrying_failed(tasks)
        )
        old, self.run_id, self.started = self.run_id, f"{self.run_id}1", {}
        self.apply(c.RetryRun(at=self.now, run_id=self.run_id, retry_of=old, owner="o", kept=kept))
        return kept
