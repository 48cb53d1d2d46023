"""Generates one history of tasks with `build` or `docker: true`, on an agent that allows only some of them."""

from __future__ import annotations

import json

from pistage.core.features import Feature
from tests.support.access_simulator.cluster import Cluster
from tests.support.access_simulator.executor import Stage
from tests.support.access_simulator.forge import ExploredForge
from tests.support.access_simulator.ground_truth import Execution, Person, Pipeline, Project, Run
from tests.support.access_simulator.oracle import Conditions
from tests.support.access_simulator.world import World
from tests.support.raft_simulator.violation import Violation

_PERMISSIONS = ("build", "untrusted_build", "docker", "untrusted_docker")
#: What the agent's operator allows, by seed.
_ALLOWED = (_PERMISSIONS, ("build", "docker"), ("build", "untrusted_build", "untrusted_docker"), _PERMISSIONS[:3])
_QUEUED = "SELECT run_id FROM task WHERE state = 'queued'"


class EngineStage(Stage):
    """Also checks the tasks that the agent does not allow, and who shares a layer cache."""

    def __init__(self, cluster: Cluster, forge: ExploredForge, projects: list[Project]) -> None:
        super().__init__(cluster, forge, projects)
        self._layers: dict[str, Execution] = {}  # the last user of each layer cache
        self._explained: set[str] = set()  # the runs for which `why` was checked

    async def receive_tasks(self) -> None:
        """Check that `why` names the missing permission for each task that the agent must not get."""
        await self.cluster.settle()
        refused = {one.id for one in self.runs.values() if not self._is_allowed(one)}
        unseen, self.cluster.unplaceable = refused - self._explained, refused
        await super().receive_tasks()
        for run in (self.runs[run_id] for (run_id,) in await self.cluster.rows(_QUEUED) if run_id in unseen):
            path, query = f"/api/v1/runs/{run.id}/why", {"project": run.project.name}
            _, why = await self.cluster.api.call("GET", path, params=query)
            if f"{run.pipeline.engine})" not in json.dumps(why):
                raise Violation("allows-engine", f"`why` names no missing permission for {self.label(run.id)}: {why}")
            self._explained.add(run.id)
            self.oracle.reached["refused by allows-engine"] += 1

    def _is_allowed(self, run: Run) -> bool:
        return bool(Conditions(self.oracle, Execution(run, ())).allows_engine())

    async def execute(self, run: Run, *, is_broken: bool = False) -> Execution:
        name = self.cluster.held[run.id].layer_cache
        earlier = self._layers.get(name) if name else None
        self.oracle.check_engine(Execution(run, run.codes, earlier))
        self._layers[name] = Execution(run, run.codes, earlier)
        return await super().execute(run, is_broken=is_broken)


class EngineWorld(World):
    """A history in which every new pipeline uses a private engine."""

    stage_kind = EngineStage

    def __init__(self, seed: int, cluster: Cluster, forge: ExploredForge) -> None:
        super().__init__(seed, cluster, forge)
        self.stage.is_old, self._has_manual_runs, self._has_environments = False, True, False
        allowed = self.stage.oracle.allowed = _ALLOWED[seed % len(_ALLOWED)]
        cluster.features = tuple(one for one in Feature if one in allowed or one not in _PERMISSIONS)

    async def play(self, events: int) -> None:
        """Run the events, and raise `Violation` if an invariant is violated."""
        await self._set_up()
        actions = {self.work: 10, self.approve: 10, self.push: 6, self.open_fork: 5, self.start_by_hand: 3}
        actions |= {self.submit: 2, self.retry: 2, self.poll: 2, self.replace_repository: 0.2, self.restart: 0.2}
        chosen = self._rng.choices(list(actions), list(actions.values()), k=events // 2)
        for self.stage.now, action in enumerate(chosen, 1):
            self.stage.history.append(f"{self.stage.now}. {action.__name__}")
            await action()
            await self.stage.receive_tasks()
        await self._finish_work()

    def _a_pipeline(self, author: Person, *, is_commit: bool) -> Pipeline:
        """Choose a pipeline without an action, because one that shares an engine with its caller is not isolated."""
        rng = self._rng
        code = self._a_code(author, "plain", is_guarded=is_commit)
        approve, engine = rng.choice(("", "", "", "other")), rng.choice(("build", "build", "build", "docker"))
        return Pipeline(own=code, approve=approve, manual="variable" * is_commit, engine=engine)
