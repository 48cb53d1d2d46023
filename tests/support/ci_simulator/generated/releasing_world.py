"""A history of generated pipelines that all deploy: tests of deployments, rollbacks, freezes and failed starts."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from pathlib import Path

from pistage.core import commands as c
from tests.support.ci_simulator.developers import MAIN
from tests.support.ci_simulator.generated import generator
from tests.support.ci_simulator.generated.world import GeneratingWorld
from tests.support.ci_simulator.world import FAILED

_ROUNDS_WHILE_FROZEN = 20
_HOLDERS = "SELECT run_id FROM deployment WHERE environment = ? AND state = 'running'"


class ReleasingWorld(GeneratingWorld):
    """Pipelines that deploy to staging, test it and deploy to production. Almost all pushes go to main."""

    def __init__(self, seed: int, directory: Path) -> None:
        super().__init__(seed, directory, generator.generate_releasing_contents)
        self.people.edit = generator.edit_releasing_contents

    def _actions(self) -> dict[Callable[[], object], float]:
        pushes = {self.push_main: 7, self.push_readme: 3, self.people.revert: 1, self.people.amend: 0.5}
        users = {self.retry: 6, self.cancel: 1.5, self.start_by_hand: 1.5, self.roll_back: 4, self.decide: 8}
        others = {self.freeze: 2, self.pass_night: 2, self.change_leader: 0.7, self.upset_api: 0.3}
        checks = {self.release: 2, self.undo_release: 2, self.come_to_rest: 0.5}
        return pushes | users | others | checks | {self.post: 1, self.work: 180}

    async def _begin_history(self) -> None:
        await self.look()
        await self.release()

    # --- the agent ---------------------------------------------------------------------------------------------------

    def _goes_on(self, task: sqlite3.Row) -> bool:
        return self._is_calm or self._rng.random() < 0.5

    def _starts_at_once(self) -> bool:
        return self._is_calm or self._rng.random() < 0.4

    async def _finish(self, task: sqlite3.Row) -> None:
        """Advance an attempt. Before its first step it may be cancelled, or fail as when an image is missing."""
        run, job = self.oracle.runs[task["run_id"]], task["name"]
        if task["attempt_id"] not in self._preparing:
            await super()._finish(task)
        elif task["cancel_reason"]:
            self._stop(task)
        elif run.request.pipeline.task_of(job).deploys and not self._is_calm and self._rng.random() < 0.3:
            self.leader.apply(c.RecordEvents(events=(c.Finished(**self._about(task), result=FAILED),)))
            self.oracle.note_failure(run, job)
            self.reached["failure before the first step"] += 1
        else:
            self._start_step(task)

    # --- users of Pistage --------------------------------------------------------------------------------------------

    async def push_main(self) -> None:
        self.people.push(MAIN)
        self.oracle.note_forge()
        await self.look()

    async def push_readme(self) -> None:
        self.people.push_readme(MAIN)
        self.oracle.note_forge()
        await self.look()

    def freeze(self) -> None:
        """Freeze an environment, or end its freeze."""
        name = self._rng.choice(generator.ENVIRONMENTS)
        self._set_frozen(name, is_frozen=not self.oracle.releases.environments[name].is_frozen)

    def _set_frozen(self, name: str, *, is_frozen: bool) -> None:
        command = c.FreezeEnvironment(project="default", name=name, reason="an incident" * is_frozen, owner="ada")
        if self.leader.apply(command).error is None:  # otherwise it does not exist yet
            environment = self.oracle.releases.environments[name]
            environment.is_frozen = is_frozen
            environment.exempt = {run_id for (run_id,) in self.leader.rows(_HOLDERS, name)}
            self.reached["freeze"] += is_frozen

    # --- checks that need calm ---------------------------------------------------------------------------------------

    def _calm_down(self) -> None:
        super()._calm_down()
        for name in generator.ENVIRONMENTS:
            if self.oracle.releases.environments[name].is_frozen:
                self._set_frozen(name, is_frozen=False)

    async def _push_while_frozen(self) -> None:
        """Push a README change during a freeze, and let its run reach the frozen environment."""
        self._calm_down()
        self._set_frozen(self._rng.choice(generator.ENVIRONMENTS), is_frozen=True)
        await self.push_readme()
        for _ in range(_ROUNDS_WHILE_FROZEN):  # a run in the same concurrency group stays queued meanwhile
            if not await self.work():
                break
        await self.come_to_rest()

    async def undo_release(self) -> None:
        """Roll back after a README push, perhaps during a freeze. Then try to bring the release back by accident."""
        await self._push_while_frozen()
        self._is_calm, name = True, self._rng.choice(generator.ENVIRONMENTS)
        self._set_frozen(name, is_frozen=self._rng.random() < 0.5)
        run_id = await self.roll_back(name)
        await self._work_until_idle()
        if run_id and not self.oracle.runs[run_id].state:
            self._raise_stuck(run_id)
        self._calm_down()
        await self._rng.choice((self.push_readme, self.pass_night))()
        await self.come_to_rest()
