"""The leader's real work on a repository, over the real state machine. A command is committed when it is proposed."""

from __future__ import annotations

import shutil
import sqlite3
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from pistage.core import commands as c
from pistage.core import machine
from pistage.core.commands import versions
from pistage.core.machine.cluster import restores
from pistage.core.machine.repositories.rows import COLUMNS, StoredRepository
from pistage.master.planning.planner import Planner
from pistage.master.planning.resolver import Resolver
from pistage.master.repositories.looks import Looker, LookParts
from pistage.master.repositories.status_poster import StatusPoster
from pistage.master.state.database import Snapshot
from pistage.wire.entries import pack_command, unpack_entry
from pistage.wire.git import GitRemote
from tests.support.commits.forge import SimForge
from tests.support.databases import open_database


class LeaderDiedError(Exception):
    """In the middle of its work."""


class Leader:
    """Stands in for `Replica`, its `Reader` and `Remotes`. With a `fuse` it dies at one of its next proposals."""

    command_version = versions.NEWEST

    def __init__(self, directory: Path, forge: SimForge) -> None:
        self._directory, self._forge = directory, forge
        self.db, self.index, self.at = open_database(), 0, 1_000_000
        machine.create_tables(self.db)
        self.reader = self
        self.fuse: int | None = None  # odd: before the command is applied; even: after it
        self.elect()

    def elect(self, *, has_mirror: bool = True) -> None:
        """Another master leads: it remembers nothing but the state."""
        me: Any = self
        self.fuse, mirrors = None, self._directory / "mirrors"
        if not has_mirror:
            shutil.rmtree(mirrors, ignore_errors=True)
        parts = LookParts(
            replica=me,
            planner=Planner(lambda: self._directory / "no actions are used"),
            remotes=me,
            mirrors=mirrors,
            mirror_bytes_max=1 << 30,
            free_bytes_min=0,
            refuse_unless_space=lambda: None,
        )
        lister: Any = self._forge
        self._looker, self._poster = Looker(parts, lister), StatusPoster(me, me, lambda _, run_id: run_id)

    @property
    def repository(self) -> StoredRepository:
        return StoredRepository.of(self.db.execute(f"SELECT {COLUMNS} FROM repository").fetchone())

    async def look(self) -> None:
        await self._looker.look(self.repository, "a delivery")

    async def post(self, *, is_retry: bool = True) -> None:
        repository = self.repository
        await self._poster.post(repository, await self._poster.load(repository), is_retry=is_retry)

    async def resolve(self) -> bool:
        me: Any = self
        return await Resolver(me)._resolve_due()

    def back_up(self) -> sqlite3.Connection:
        self.db.backup(copy := open_database())
        return copy

    def restore(self, backup: sqlite3.Connection) -> None:
        backup.backup(self.db)
        restores.avoid_repeats(self.db, self.at)
        restores.cancel_unfinished(self.db, self.index + 1, self.at, is_all=False)
        self.index += 1
        self.elect(has_mirror=False)

    def apply(self, command: c.Command) -> machine.Outcome:
        """Through the bytes of the log, as on every master."""
        self.index, self.at = self.index + 1, self.at + 1_000
        read, _ = unpack_entry(pack_command(replace(command, at=self.at), None))
        self.db.execute("BEGIN")
        outcome = machine.apply(self.db, self.index, read)
        self.db.execute("COMMIT")
        return outcome

    def rows(self, sql: str, *values: object) -> list[sqlite3.Row]:
        cursor = self.db.cursor()
        cursor.row_factory = sqlite3.Row
        return cursor.execute(sql, values).fetchall()

    # --- what the leader's parts ask of a master ---------------------------------------------------------------------

    async def propose(self, command: c.Command) -> machine.Outcome:
        self._burn()
        outcome = self.apply(command)
        self._burn()
        if outcome.error is not None:
            raise outcome.error
        return outcome

    def _burn(self) -> None:
        if self.fuse is not None:
            self.fuse -= 1
            if not self.fuse:
                raise LeaderDiedError

    def now_ms(self) -> int:
        return self.at

    def on_applied(self, listener: object) -> None:
        """The world says when work is done."""

    @asynccontextmanager
    async def snapshot(self) -> AsyncIterator[Snapshot]:
        me: Any = self
        yield Snapshot(me)

    single = snapshot

    async def execute_fetchall(self, sql: str, parameters: Sequence[object]) -> list[sqlite3.Row]:
        return self.rows(sql, *parameters)

    async def remote_of(self, repository: StoredRepository) -> GitRemote:
        return GitRemote(url=str(self._forge.directory))

    async def at_forge(self, repository: StoredRepository) -> SimForge:
        return self._forge
