"""A state machine with the leader's real deployment decisions, for runs without a repository."""

import sqlite3
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

from pistage.core import commands as c
from pistage.core import machine
from pistage.core.commands import versions
from pistage.master.repositories.deployer import Deployer
from pistage.master.state.database import Snapshot
from tests.support.core.machine.cluster import Cluster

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

    async def execute_fetchall(self, sql: str, parameters: Sequence[object]) -> list[sqlite3.Row]:
        cursor = self.db.cursor()
        cursor.row_factory = sqlite3.Row
        return cursor.execute(sql, parameters).fetchall()
