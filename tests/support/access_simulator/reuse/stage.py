"""An event executor that checks each reuse hit before the ground truth changes again."""

from __future__ import annotations

from typing import Any

from tests.support.access_simulator.cluster import Cluster
from tests.support.access_simulator.forge import ExploredForge
from tests.support.access_simulator.reuse.oracle import ResultOracle
from tests.support.access_simulator.stage import Stage
from tests.support.access_simulator.truth import Execution, Project, Run

_DECIDED = "SELECT run_id, kept_from FROM task WHERE reuse_state IN ('hit', 'miss')"
_RESULTS = "SELECT key, ref, run_id FROM task_result WHERE key != '' ORDER BY key, ref"


class ReuseStage(Stage):
    """A `Stage` that reads from the master's state only which run reused which result."""

    def __init__(self, cluster: Cluster, forge: ExploredForge, projects: list[Project]) -> None:
        super().__init__(cluster, forge, projects)
        self.results = ResultOracle(self.oracle)
        self._checked: set[str] = set()

    async def call(self, *words: Any, **options: Any) -> Any:
        await self._check_hits()
        return await super().call(*words, **options)

    async def poll(self, project: Project) -> None:
        await super().poll(project)
        await self._check_hits()

    async def receive_tasks(self) -> None:
        await super().receive_tasks()
        await self._check_hits()

    async def execute(self, run: Run, *, is_broken: bool = False) -> Execution:
        """Execute a task, pausing it for debugging if it allows that."""
        if self.cluster.held[run.id].task.hold_s:
            self.results.paused.add(run)
            self.history.append(f"{self.label(run.id)} pauses")
            await self.cluster.hold(self.cluster.held[run.id])
        before = await self._list_results()
        task = await super().execute(run, is_broken=is_broken)
        self.history.append("it passes" if task.has_passed else "it fails")
        if self.results.is_untrusted(run):
            self.results.check_untrusted_end(task, before, await self._list_results())
        self.results.executions[run.id] = task
        return task

    async def _list_results(self) -> list[tuple[str, ...]]:
        return list(map(tuple, await self.cluster.rows(_RESULTS)))

    async def _check_hits(self) -> None:
        await self.cluster.settle()
        sources = dict(map(tuple, await self.cluster.rows(_DECIDED)))
        for run in [one for one in self.runs.values() if one.id in sources and one.id not in self._checked]:
            self._checked.add(run.id)
            if (source := sources[run.id]) is None:
                self.results.note_miss(run)
            else:
                self.history.append(f"{self.label(run.id)} reuses {self.label(source)}")
                self.results.check_hit(run, self.results.executions[source])
