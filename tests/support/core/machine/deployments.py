"""A state machine with the leader's real deployment decisions, for runs without a repository."""

import sqlite3
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

from pistage.core import commands as c
from pistage.core import machine
from pistage.core.access import Role
from pistage.core.commands import versions
from pistage.core.partial_retry import kept_when_rolling_back
from pistage.core.plans.plan import Task
from pistage.core.repositories.environments import PauseKind
from pistage.master.repositories.deployer import Deployer
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import run_queries
from tests.support.core.machine.cluster import DONE, Cluster
from tests.support.core.plans import a_plan, a_task, retrying
from tests.support.master.state.rollback_targets import previous_success

_DUE = "SELECT run_id, position, legs_max FROM task WHERE late_state = 'due' AND state = 'pending'"
_LEGS = (c.Leg(label="a", matrix="{}"), c.Leg(label="b", matrix="{}"))


class DeployingCluster(Cluster):
    """A `Cluster` that also acts as a `Replica` and its `Reader`."""

    def __init__(self, command_version: int = versions.NEWEST) -> None:
        super().__init__()
        self.reader = self
        self.command_version = command_version
        self.apply(c.RaiseVersion(at=1, command_version=command_version))
        self.register()

    async def lead(self) -> None:
        """Resolve runtime expressions (each matrix into two jobs) and decide deployments until nothing is due."""
        me: Any = self
        while (due := self.db.execute(_DUE).fetchall()) or await Deployer(me, me).decide_due():
            made = (c.Resolution(run_id=run, position=at, legs=_LEGS if most else ()) for run, at, most in due)
            await self.propose(c.ResolveTasks(resolutions=tuple(made)))

    async def propose(self, command: c.Command) -> machine.Outcome:
        outcome = self.apply(replace(command, at=self.now))
        if outcome.error is not None:
            raise outcome.error
        return outcome

    def on_applied(self, listener: object) -> None:
        """Ignore the listener, because the test decides when the leader works."""

    @asynccontextmanager
    async def snapshot(self) -> AsyncIterator[Snapshot]:
        me: Any = self
        yield Snapshot(me)

    single = snapshot

    def begin(self) -> None:
        """Do nothing, because the state does not change while a test reads it."""

    async def execute_fetchall(self, sql: str, parameters: Sequence[object]) -> list[sqlite3.Row]:
        cursor = self.db.cursor()
        cursor.row_factory = sqlite3.Row
        return cursor.execute(sql, parameters).fetchall()


def ship(name: str = "ship", to: str = "production", **fields: Any) -> Task:
    return replace(a_task(name), deploys=to, **{"retry": retrying()} | fields)


async def start(shop: DeployingCluster, run_id: str, *tasks: Task, **fields: Any) -> None:
    assert shop.submit(a_plan(*tasks or (ship(),)), run_id, **fields).error is None
    await shop.lead()


async def finish(
    shop: DeployingCluster, run_id: str, task: str = "ship", result: Any = DONE, *, has_step: bool = True
) -> None:
    assert shop.states(run_id)[task] == "queued"
    attempt_id = f"{run_id} {task} {shop.index}"
    fence = int(str(shop.assign(task, attempt_id, run_id).value["fence"]))
    if has_step:
        shop.report(c.StepStarted(at=shop.now, attempt_id=attempt_id, fence=fence, step="1", container=""))
    shop.finish(attempt_id, fence, result)
    await shop.lead()


async def decide(shop: DeployingCluster, run_id: str, owner: str = "cluster", task: str = "ship") -> None:
    await shop.propose(c.DecideApproval(run_id=run_id, task=task, owner=owner, role_max=Role.ADMIN, is_approved=True))
    await shop.lead()


async def roll_back(shop: DeployingCluster, run_id: str, name: str = "production") -> str:
    async with shop.snapshot() as snapshot:
        target = await previous_success(snapshot, "default", name)
        assert target is not None
        ended = await run_queries.run_to_retry(snapshot, target["run_id"])
    kept = kept_when_rolling_back(ended.tasks, target["task"], ended.title, keeps_failures=True)
    await shop.propose(c.RetryRun(run_id=run_id, retry_of=target["run_id"], owner="o", kept=kept, rolls_back=name))
    await shop.lead()
    return str(target["run_id"])


async def resume(shop: DeployingCluster, name: str = "production") -> None:
    await shop.propose(c.ResumeEnvironment(project="default", name=name, kinds=(PauseKind.ROLLBACK,)))
    await shop.lead()


def reason(shop: DeployingCluster, run_id: str, task: str = "ship") -> str:
    return str(
        shop.db.execute("SELECT sentence(reason) FROM task WHERE run_id = ? AND name = ?", (run_id, task)).fetchone()[0]
    )
