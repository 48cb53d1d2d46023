"""Watches every connected Git repository for changes while this master is the leader, with one `Watch` each.

It also deletes local clones ("mirrors") that are no longer needed.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from contextlib import aclosing, suppress
from typing import Final, TypeVar
from urllib.parse import urlsplit

from pistage.background import run_in_thread, running, wait_at_most
from pistage.core.machine import Outcome
from pistage.core.machine.repositories.rows import StoredRepository
from pistage.core.repositories.commits import Commit
from pistage.master.repositories.commit_reader import CommitReader
from pistage.master.repositories.history import CommitHistory
from pistage.master.repositories.listing import HeadLister
from pistage.master.repositories.mirror import remove_mirrors
from pistage.master.repositories.polling import PollContext, RepositoryPoller
from pistage.master.repositories.status_poster import StatusPoster
from pistage.master.repositories.watch import REFRESH_S, Read, ServerSlots, Watch, watch_is_gone
from pistage.master.state.queries.repositories import repository_queries

T = TypeVar("T")
_SWEEP_EVERY_S: Final = 3_600.0
_MEASURE_EVERY_S: Final = 0.25


class Watcher:
    """Watches all repositories for changes. A new leader polls every repository immediately.

    Run `lead` while this master is the leader, and `sweep` on every master.
    """

    def __init__(self, parts: PollContext, poster: StatusPoster) -> None:
        self._parts = parts
        self._poster = poster
        self._replica = parts.replica
        self._watches: dict[str, Watch] = {}  # by repository id
        self._by_run: dict[str, Watch] = {}  # the watch that posts each run's status, by run id
        self._changed: set[tuple[str, str]] = set()  # (project, repository name)
        self._has_changed = asyncio.Event()
        self._is_up_to_date = asyncio.Event()  # set while `_watches` reflects every change to the repositories
        self._is_leading = False
        self._replica.on_applied(self._on_applied)

    def wake(self, repository_id: str, cause: str, sender: str = "") -> None:
        """Request an immediate poll of a repository for which a webhook has arrived.

        Nothing is done if the repository is not being watched yet, because watching starts with a poll anyway.
        """
        watch = self._watches.get(repository_id)
        if watch is not None:
            watch.wake(cause, sender)

    async def look_now(self, repository_id: str) -> Commit | None:
        """Poll a repository on the leader, and return its default branch's commit, or None if it is empty.

        Raises PistageError if the repository cannot be read.
        """
        return await self.read_now(repository_id, CommitReader.read_default_branch)

    async def read_now(self, repository_id: str, read: Read[T], *, is_viewer: bool = False) -> T:
        """Poll a repository, then return the data that the callback `read` gets from its current commits.

        Call this on the leader. Raises PistageError if the poll or the callback fails.
        """
        # Just after an election or a change to a repository, its watch may not exist yet. Check every second that this
        # master is still the leader.
        while self._replica.is_leading and not self._is_up_to_date.is_set():
            await wait_at_most(self._is_up_to_date, 1)
        watch = self._watches.get(repository_id)
        if watch is None:
            raise watch_is_gone()
        found: T = await watch.read(read, is_viewer=is_viewer)
        return found

    async def refresh(self, repository_id: str) -> None:
        """Request an immediate poll of a repository, and wait briefly for the poll to finish.

        Call this on the leader. The poll's result or error is recorded in the state, not returned.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(REFRESH_S):
                await self._is_up_to_date.wait()
                watch = self._watches.get(repository_id)
                if watch is not None:
                    await watch.refresh()

    def history_of(self, repository: StoredRepository) -> CommitHistory:
        """Return an object for querying a repository's commit history.

        It does not repeat failed fetches, so use it for one batch of queries only.
        """
        return CommitHistory(self._parts, repository)

    async def sweep(self) -> None:
        """Periodically delete local Git clones that this master no longer needs, until cancelled.

        Losing leadership does not make a clone unneeded. A former leader retains its clones, unless logs, artifacts or
        the state need the disk space.
        """
        async with running(self._keep_space_free()):
            while True:
                await asyncio.sleep(_SWEEP_EVERY_S)
                await self._remove_mirrors()

    async def _keep_space_free(self) -> None:
        await self._parts.mirror_space.until_used()
        while True:
            await asyncio.sleep(_MEASURE_EVERY_S)
            await self._parts.mirror_space.make_room()

    async def lead(self) -> None:
        """Watch every repository for new commits, until cancelled. Run this while this master is the leader."""
        self._is_leading = True
        try:
            pool = self._parts.remotes.session.connector
            async with aclosing(HeadLister(pool)) as lister, asyncio.TaskGroup() as group:
                await self._follow_state(lister, group)
        finally:
            self._is_leading = False
            self._is_up_to_date.clear()
            for known in (self._watches, self._by_run, self._changed):
                known.clear()

    async def _follow_state(self, lister: HeadLister, group: asyncio.TaskGroup) -> None:
        """Start, update and end a `Watch` for each repository as the state changes, until cancelled."""
        slots: defaultdict[str, ServerSlots] = defaultdict(ServerSlots)  # by Git server
        # The repository's id and the task of its watch, by project and repository name.
        running_as: dict[tuple[str, str], tuple[str, asyncio.Task[None]]] = {}

        def begin(repository: StoredRepository) -> None:
            looker = RepositoryPoller(self._parts, lister)
            server = urlsplit(repository.settings.url).netloc
            watch = Watch(repository, self._replica, looker, self._poster, slots=slots[server], by_run=self._by_run)
            self._watches[repository.id] = watch
            running_as[repository.project, repository.name] = repository.id, group.create_task(watch.serve())

        async def update(key: tuple[str, str]) -> None:
            """End, update or begin the watch of the repository with this project and name."""
            async with self._replica.reader.single() as snapshot:
                found = await repository_queries.named(snapshot, *key)
            if key in running_as:
                watched_id, task = running_as[key]
                if found is None or found.id != watched_id:  # it was removed, or another now has its name
                    del running_as[key]
                    await self._end(watched_id, task)
            if found is None:
                return
            if key in running_as:
                self._watches[found.id].note_change(found)
            else:
                begin(found)

        async with self._replica.reader.single() as snapshot:
            for one in await repository_queries.every(snapshot):
                begin(one)
        while True:
            while self._changed:
                await update(self._changed.pop())
            self._is_up_to_date.set()
            self._has_changed.clear()
            await self._has_changed.wait()

    async def _end(self, repository_id: str, task: asyncio.Task[None]) -> None:
        del self._watches[repository_id]
        task.cancel()
        await asyncio.wait([task])
        await self._remove_mirrors()

    async def _remove_mirrors(self) -> None:
        # List the mirrors before reading the state, so that a new mirror is not mistaken for a leftover.
        on_disk = [mirror.name for mirror in self._parts.mirrors.glob("*")]
        async with self._replica.reader.single() as snapshot:
            needed = await repository_queries.ids(snapshot)
        await run_in_thread(remove_mirrors, self._parts.mirrors, on_disk, needed)

    def _on_applied(self, outcome: Outcome) -> None:
        if not self._is_leading:
            return
        for run_id in self._by_run.keys() & outcome.runs:
            self._by_run[run_id].note_progress()
        for forge in (one for one in outcome.subjects if one.kind == "forge"):
            for watch in self._watches.values():
                watch.note_forge(forge.project, forge.name)
        changed = {(one.project, one.name) for one in outcome.subjects if one.kind == "repository"}
        if changed:
            self._changed |= changed
            self._is_up_to_date.clear()
            self._has_changed.set()
