"""Watches every connected Git repository for changes while this master is the leader, with one `Watch` each.

It also deletes local clones ("mirrors") that are no longer needed.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from contextlib import aclosing, suppress
from typing import Final, NamedTuple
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
from pistage.value import Mutable, field

_SWEEP_EVERY_S: Final = 3_600.0
_MEASURE_EVERY_S: Final = 0.25


class _RepositoryKey(NamedTuple):
    """How the state reports a changed repository. Over time, one key can belong to different repositories."""

    project: str
    name: str


class _WatchTask(NamedTuple):
    repository_id: str
    task: asyncio.Task[None]


class _Leadership(Mutable):
    """The resources that the watches use during one call of `Watcher.lead`."""

    lister: HeadLister
    group: asyncio.TaskGroup
    slots_by_server: defaultdict[str, ServerSlots] = field(default_factory=lambda: defaultdict(ServerSlots))
    tasks: dict[_RepositoryKey, _WatchTask] = field(default_factory=dict)


class Watcher:
    """Watches all repositories for changes. A new leader polls every repository immediately.

    Run `lead` while this master is the leader, and `sweep` on every master.
    """

    def __init__(self, parts: PollContext, poster: StatusPoster) -> None:
        self._context = parts
        self._poster = poster
        self._replica = parts.replica
        self._watches: dict[str, Watch] = {}  # by repository id
        self._by_run: dict[str, Watch] = {}  # the watch that posts each run's status, by run id
        self._changed: set[_RepositoryKey] = set()  # the repositories whose watches are out of date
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

    async def read_now[T](self, repository_id: str, read: Read[T], *, is_viewer: bool = False) -> T:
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
        return CommitHistory(self._context, repository)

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
        await self._context.mirror_space.until_used()
        while True:
            await asyncio.sleep(_MEASURE_EVERY_S)
            await self._context.mirror_space.make_room()

    async def lead(self) -> None:
        """Watch every repository for new commits, until cancelled. Run this while this master is the leader."""
        self._is_leading = True
        try:
            pool = self._context.remotes.session.connector
            async with aclosing(HeadLister(pool)) as lister, asyncio.TaskGroup() as group:
                await self._follow_state(_Leadership(lister=lister, group=group))
        finally:
            self._is_leading = False
            self._is_up_to_date.clear()
            self._watches.clear()
            self._by_run.clear()
            self._changed.clear()

    async def _follow_state(self, leadership: _Leadership) -> None:
        """Start, update and end a `Watch` for each repository as the state changes, until cancelled."""
        async with self._replica.reader.single() as snapshot:
            for repository in await repository_queries.every(snapshot):
                self._start_watch(leadership, repository)
        while True:
            while self._changed:
                await self._update_watch(leadership, self._changed.pop())
            self._is_up_to_date.set()
            self._has_changed.clear()
            await self._has_changed.wait()

    async def _update_watch(self, leadership: _Leadership, key: _RepositoryKey) -> None:
        """Bring the watch for `key` in line with the repository that the state now has under that key, if any."""
        async with self._replica.reader.single() as snapshot:
            repository = await repository_queries.named(snapshot, key.project, key.name)
        watched = leadership.tasks.get(key)
        if watched is not None and repository is not None and repository.id == watched.repository_id:
            self._watches[repository.id].note_change(repository)
            return
        if watched is not None:  # it was removed, or another repository now has its name
            del leadership.tasks[key]
            await self._end_watch(watched)
        if repository is not None:
            self._start_watch(leadership, repository)

    def _start_watch(self, leadership: _Leadership, repository: StoredRepository) -> None:
        poller = RepositoryPoller(self._context, leadership.lister)
        slots = leadership.slots_by_server[urlsplit(repository.settings.url).netloc]
        watch = Watch(repository, self._replica, poller, self._poster, slots=slots, by_run=self._by_run)
        self._watches[repository.id] = watch
        key = _RepositoryKey(repository.project, repository.name)
        leadership.tasks[key] = _WatchTask(repository.id, leadership.group.create_task(watch.serve()))

    async def _end_watch(self, watched: _WatchTask) -> None:
        del self._watches[watched.repository_id]
        watched.task.cancel()
        await asyncio.wait([watched.task])
        await self._remove_mirrors()

    async def _remove_mirrors(self) -> None:
        # List the mirrors before reading the state, so that a new mirror is not mistaken for a leftover.
        on_disk = [mirror.name for mirror in self._context.mirrors.glob("*")]
        async with self._replica.reader.single() as snapshot:
            needed = await repository_queries.ids(snapshot)
        await run_in_thread(remove_mirrors, self._context.mirrors, on_disk, needed)

    def _on_applied(self, outcome: Outcome) -> None:
        """Tell the watches what an applied Raft command has changed."""
        if not self._is_leading:
            return
        for run_id in self._by_run.keys() & outcome.runs:
            self._by_run[run_id].note_progress()
        changed = set()
        for subject in outcome.subjects:
            if subject.kind == "forge":  # the settings of a Git provider
                for watch in self._watches.values():
                    watch.note_forge(subject.project, subject.name)
            elif subject.kind == "repository":
                changed.add(_RepositoryKey(subject.project, subject.name))
        if changed:
            self._changed |= changed
            self._is_up_to_date.clear()
            self._has_changed.set()
