"""A replica without Raft, threads or files, for unit tests of the masters' services."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from pistage.core import commands as c
from pistage.core.commands import versions
from pistage.core.machine import Outcome
from pistage.core.repositories.settings import Forge, ForgeKind, Repository
from pistage.value import replace
from tests.support.core.machine.cluster import Cluster
from tests.support.core.machine.snapshot import Snapshot


class LocalReplica(Cluster):
    """The real state machine behind the interface of `Replica`."""

    def __init__(self) -> None:
        super().__init__()
        self.reader, self.command_version = self, versions.NEWEST
        self.state = Snapshot(self.db)
        self._listeners: list[Callable[[Outcome], None]] = []
        self._snapshot_listeners: list[Callable[[], None]] = []
        self.apply(c.RaiseVersion(command_version=self.command_version))

    def add_repository(self, name: str, **settings: object) -> None:
        """Add a repository of a GitHub App. Its id is its name."""
        forge = Forge(kind=ForgeKind.GITHUB, url="http://git.test", app_id="1")
        repository = Repository(url=f"{forge.url}/{name}.git", forge="git", path=name, **settings)
        self.apply(c.PutForge(project="default", owner="cluster", name="git", forge=forge))
        self.apply(c.PutRepository(project="default", owner="cluster", id=name, name=name, repository=repository))

    def apply(self, command: c.Command) -> Outcome:
        if (outcome := super().apply(command)).error is not None:
            raise outcome.error
        for listener in self._listeners:
            listener(outcome)
        return outcome

    def on_applied(self, listener: Callable[[Outcome], None]) -> None:
        self._listeners.append(listener)

    def on_installed(self, listener: Callable[[], None]) -> None:
        self._snapshot_listeners.append(listener)

    def announce_snapshot(self) -> None:
        """Tell the services that the state changed without a command, as after a Raft snapshot."""
        for listener in self._snapshot_listeners:
            listener()

    def now_ms(self) -> int:
        return self.now

    async def propose(self, command: c.Command) -> Outcome:
        return self.apply(replace(command, at=self.now))

    @asynccontextmanager
    async def snapshot(self) -> AsyncIterator[Snapshot]:
        yield self.state

    single = snapshot
