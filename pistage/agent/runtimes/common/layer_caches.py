"""The agent's layer caches, which let a task's image builds reuse the layers of earlier builds.

An attempt that builds images runs a Docker engine of its own. A layer cache is that engine's data directory (its data
root), which is kept after the attempt ends, so that the engine of a later attempt can start with it.

A `notebook` is an attempt's key-value store in the agent's journal, which survives a restart of the agent.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from pistage import platforms
from pistage.agent.journal.entries import JournalError
from pistage.agent.runtimes.common.contract import AttemptNotes
from pistage.agent.runtimes.common.disk_caches import CachedItem
from pistage.background import wait_at_most
from pistage.core import limits
from pistage.value import Frozen
from pistage.wire import Assign

#: The journal key that marks an attempt in which a user had a debug shell.
DEBUGGED: Final = "layer-cache:debugged"
_NOTE: Final = "layer-cache"  # journal key: the name of the attempt's layer cache
_RELEASE_S: Final = 10.0  # how long an attempt waits for the cache of one that is being removed


def item_name(notebook: AttemptNotes) -> str:
    """Return the name under which `list_unused` reports an attempt's cache after its release."""
    return f"layers={notebook.read(_NOTE)}"


class _CacheUse(Frozen):
    name: str
    task: str
    notebook: AttemptNotes


class LayerCaches:
    """Assigns layer caches to attempts, and evicts those that are not in use.

    Each cache belongs to an owner: the group of tasks that may share caches, such as those of one pipeline. Two engines
    cannot use one data root at once, so concurrent attempts of one owner get different caches. The `remove` callback
    deletes the cache with a given name, and returns False if it is still in use.

    `assign.layer_cache` is a digest of the owner, or "" if the attempt gets no cache. A cache's name is that digest and
    a random suffix, such as `9f2c...-1a2b3c4d`.

    Each cache has a marker file in `root`. `acquire` empties the marker, and `release` writes the task's name into it.
    If a user had a debug shell or the machine rebooted in between, `release` leaves the marker empty. The cache is then
    never used again.
    """

    def __init__(self, root: Path, remove: Callable[[str], Awaitable[bool]]) -> None:
        self._root = root
        self._remove = remove
        self._uses: dict[str, _CacheUse] = {}  # keyed by attempt id
        self._releases: dict[str, asyncio.Event] = {}  # keyed by attempt id
        self._evicting: set[str] = set()

    def resume(self, assign: Assign, notebook: AttemptNotes) -> None:
        """Reserve the cache that an attempt had before the agent restarted. Call this when its executor is created."""
        if name := notebook.read(_NOTE):
            self._uses[assign.attempt_id] = _CacheUse(name=name, task=assign.task.name, notebook=notebook)

    async def acquire(self, assign: Assign, notebook: AttemptNotes) -> str:
        """Reserve a cache for an attempt and return its name, or "" if the attempt gets none.

        The caller creates the cache's volume or directory if it is missing.
        """
        has_owner = assign.layer_cache.isalnum()  # also keeps path separators out of the marker's name
        has_cache_already = assign.attempt_id in self._uses
        if not has_owner or has_cache_already:
            return str(notebook.read(_NOTE) or "")  # the cache that it has, if any
        await self._wait_for_expected_releases(assign.layer_cache)
        try:
            await self._prune()
            name = self._choose(assign)
            self._root.mkdir(mode=0o700, parents=True, exist_ok=True)
            with (self._root / name).open("w") as marker:  # create the marker, or empty it
                platforms.sync_file(marker.fileno())
        except OSError:  # a cache without a marker would never be evicted
            return ""
        notebook.write(_NOTE, name)
        self.resume(assign, notebook)
        return name

    async def _wait_for_expected_releases(self, owner_digest: str) -> None:
        """Wait a while for the owner's attempts that are being removed, so that their caches can be used again."""
        for attempt_id, use in list(self._uses.items()):
            if use.name.startswith(owner_digest) and attempt_id in self._releases:
                await wait_at_most(self._releases[attempt_id], _RELEASE_S)

    async def _prune(self) -> None:
        """Evict the caches that must not be used again, and the least recently used ones above the limit."""
        stats = {marker: marker.stat() for marker in self._unused()}
        newest_first = sorted(stats, key=lambda marker: -stats[marker].st_mtime_ns)
        for rank, marker in enumerate(newest_first):
            has_empty_marker = stats[marker].st_size == 0
            if rank >= limits.LAYER_CACHES_MAX or has_empty_marker:
                await self._evict(marker.name)

    def _choose(self, assign: Assign) -> str:
        """Return the free cache that the same task used last, or else any of the owner's, or else a new one."""
        markers = [marker for marker in self._unused() if marker.name.startswith(f"{assign.layer_cache}-")]
        last_task_of = {marker.name: marker.read_text() for marker in markers}
        usable = [name for name, task in last_task_of.items() if task]  # an empty marker forbids further use
        if not usable:
            return f"{assign.layer_cache}-{os.urandom(4).hex()}"
        of_same_task = [name for name in usable if last_task_of[name] == assign.task.name]
        return min(of_same_task) if of_same_task else min(usable)

    def expect_release(self, attempt_id: str) -> None:
        """Record that an attempt is being removed. The owner's next attempt then waits for its cache."""
        if attempt_id in self._uses:
            self._releases.setdefault(attempt_id, asyncio.Event())

    def release(self, attempt_id: str) -> None:
        """Make an attempt's cache available. Call this once its engine has certainly stopped."""
        if (use := self._uses.pop(attempt_id, None)) is None:
            return
        if attempt_id in self._releases:
            self._releases.pop(attempt_id).set()
        with suppress(OSError, JournalError):
            use.notebook.write(_NOTE, "")  # a restarted agent must not reserve it again
            if use.notebook.is_of_this_boot and not use.notebook.read(DEBUGGED):
                (self._root / use.name).write_text(use.task)

    async def list_unused(self) -> list[CachedItem]:
        """List the caches that no attempt uses, as candidates for freeing disk space."""
        return [
            CachedItem(name=f"layers={one.name}", used_ns=one.stat().st_mtime_ns, evict=partial(self._evict, one.name))
            for one in self._unused()
        ]

    def _unused(self) -> list[Path]:
        taken = self._evicting | {use.name for use in self._uses.values()}
        return [marker for marker in self._root.glob("*") if marker.name not in taken]

    async def _evict(self, name: str) -> bool:
        marker = self._root / name
        if marker not in self._unused():
            return False
        self._evicting.add(name)
        try:
            marker.write_text("")  # if the removal stops halfway, the cache must not be used again
            is_removed = await self._remove(name)
            if is_removed:
                marker.unlink()
        finally:
            self._evicting.remove(name)
        return is_removed
