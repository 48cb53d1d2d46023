"""In-memory copy of all users, API tokens, login sessions and projects, so that authorization needs no disk reads."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

from pistage.core.access import DEFAULT_PROJECT, Account, Project, Session, Token
from pistage.core.changes import TaskQueued
from pistage.core.machine import AccessChange, Outcome
from pistage.core.machine.access import rows
from pistage.core.machine.shared_limits import has_had_run
from pistage.errors import PistageError
from pistage.master.consensus.freshness import until_fresh
from pistage.master.consensus.replica import Replica
from pistage.master.state.database import connect_reader


class Directory:
    """Cache of users, tokens, sessions and projects that follows this master's replicated state.

    Call `load` once, then run `serve`. Other code must treat the mappings as read-only.
    """

    def __init__(self, replica: Replica, configured_projects: Iterable[str]) -> None:
        self.accounts: dict[str, Account] = {}
        self.tokens: dict[str, Token] = {}  # by digest
        self.sessions: dict[str, Session] = {}  # by digest
        self._configured = {name: Project(name=name) for name in configured_projects}
        self.projects: dict[str, Project] = dict(self._configured)
        self.revoked_token = ""  # digest of the cluster token, if it has been revoked
        self.changes = 0  # number of changes applied so far
        self._replica = replica
        self._index = 0  # the last Raft log index that the cache includes
        self._has_default_run = False  # True once the project `default` has had a run
        # An `Outcome` describes what applying Raft commands changed. While the cache waits for `load`, outcomes are
        # buffered in this list. `load` then sets the attribute to None, and further outcomes are applied at once.
        self._held: list[Outcome] | None = []
        self._is_replaced = asyncio.Event()  # a Raft snapshot has replaced the state, so the cache must be reloaded
        self._advanced: asyncio.Event | None = None  # created by a waiter, and set by the next `_advance`
        self._listeners: list[Callable[[], None]] = []
        replica.on_applied(self._on_applied)
        replica.on_installed(self._note_snapshot)

    def on_change(self, listener: Callable[[], None]) -> None:
        """Call `listener` after each change, on the event loop. It must not block."""
        self._listeners.append(listener)

    def is_lone(self, project: str) -> bool:
        """Return whether a project is the only one, and so may use the whole of each shared limit.

        `default` always exists, so it counts only once it has had a run.
        """
        unused = () if self._has_default_run else (DEFAULT_PROJECT,)
        return all(name == project or name in unused for name in self.projects)

    async def load(self) -> None:
        """Fill this cache with all users, API tokens, login sessions and projects from the state database.

        Changes that are committed during the load are applied to the cache afterwards. The loaded data may already
        include some of them, which is harmless.
        """
        index = self._replica.applied_index
        async with self._replica.reader.single():  # prevents a Raft snapshot from replacing the file
            everything, has_default_run = await asyncio.to_thread(_read, self._replica.reader.path)
        if self._is_replaced.is_set():  # what was read may be out of date, and `serve` will load again
            return
        self._has_default_run |= has_default_run
        self.accounts.clear()
        self.tokens.clear()
        self.sessions.clear()
        self.projects.clear()
        self.projects |= self._configured
        held = self._held or []
        self._held = None
        changes = [*everything, *(change for outcome in held for change in outcome.access)]
        self._advance(max([index, *(outcome.index for outcome in held)]), changes)

    async def serve(self) -> None:
        """Reload the cached users, tokens, sessions and projects whenever a Raft snapshot replaces the state.

        Runs until cancelled.
        """
        while True:
            await self._is_replaced.wait()
            self._is_replaced.clear()
            await self.load()

    async def until_current(self) -> None:
        """Wait until the cache has caught up with this master's current state. The wait is always brief."""
        index = self._replica.applied_index
        while self._index < index:
            self._advanced = self._advanced or asyncio.Event()
            await self._advanced.wait()

    async def until_fresh(self) -> None:
        """Wait until the cache includes every change that any master has acknowledged.

        Without a leader, only wait for the changes that this master already has.
        """
        with suppress(PistageError):
            await until_fresh(self._replica)
        await self.until_current()

    def _note_snapshot(self) -> None:
        self._held = []
        self._is_replaced.set()

    def _on_applied(self, outcome: Outcome) -> None:
        if not self._has_default_run:
            self._has_default_run = any(
                isinstance(one, TaskQueued) and one.task.project == DEFAULT_PROJECT for one in outcome.changes
            )
        if self._held is None:  # the cache is loaded
            self._advance(outcome.index, outcome.access)
        else:
            self._held.append(outcome)

    def _advance(self, index: int, changes: Iterable[AccessChange]) -> None:
        """Apply the changes up to the Raft log index `index`, wake `until_current`, and notify the listeners."""
        before = self.changes
        for change in changes:
            self._apply(change)
            self.changes += 1
        self._index = max(self._index, index)
        if self._advanced is not None:
            self._advanced.set()
            self._advanced = None
        if self.changes != before:
            for listener in self._listeners:
                listener()

    def _apply(self, change: AccessChange) -> None:
        """Store the changed entry in the mapping for its kind. A change whose value is None deletes the entry."""
        if change.kind == "revoked_token":
            self.revoked_token = change.key
            return
        known: dict[str, dict[str, Any]] = {
            "account": self.accounts,
            "token": self.tokens,
            "session": self.sessions,
            "project": self.projects,
        }
        value = change.value
        if value is None and change.kind == "project":
            value = self._configured.get(change.key)  # a configured project exists even without a stored row
        if value is None:
            known[change.kind].pop(change.key, None)
        else:
            known[change.kind][change.key] = value


def _read(path: Path) -> tuple[list[AccessChange], bool]:
    """Return all stored entries in the form of changes, and whether the project `default` has had a run."""
    with closing(connect_reader(path)) as db:
        db.execute("BEGIN")
        return list(rows.all_access_changes(db)), has_had_run(db, DEFAULT_PROJECT)
