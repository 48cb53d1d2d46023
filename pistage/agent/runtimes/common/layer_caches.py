"""The agent's layer caches: data roots of private engines that outlive their attempts."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Final

from pistage.agent.runtimes.common.contract import AttemptNotes
from pistage.agent.runtimes.common.disk_caches import CachedItem
from pistage.background import wait_at_most
from pistage.core import limits
from pistage.wire import Assign

_NOTE: Final = "layer-cache"  # journal key: the name of the attempt's layer cache
_RELEASE_S: Final = 10.0


class LayerCaches:
    """Assigns layer caches to attempts, and evicts those that are not in use.

    Each cache owner has separate caches. An engine cannot share its data root, so concurrent attempts of one owner get
    different ones. Each cache has a marker file in `root`, whose modification time is its last use. The `remove`
    callback deletes the cache with a given name, and returns False if it is still in use.
    """

    def __init__(self, root: Path, remove: Callable[[str], Awaitable[bool]]) -> None:
        self._root = root
        self._remove = remove
        self._holders: dict[str, str] = {}  # the attempt that uses each cache, or "" while it is being evicted
        self._releases: dict[str, asyncio.Event] = {}  # keyed by attempt id

    def resume(self, assign: Assign, notebook: AttemptNotes) -> None:
        """Reserve the cache that an attempt had before the agent restarted. Call this when its executor is created."""
        if name := notebook.read(_NOTE):
            self._holders[name] = assign.attempt_id

    async def acquire(self, assign: Assign, notebook: AttemptNotes) -> str:
        """Reserve a cache for an attempt and return its name, or "" if the attempt gets none.

        The caller creates the cache's volume or directory if it is missing.
        """
        if not assign.layer_cache.isalnum():
            return ""
        if name := notebook.read(_NOTE):
            return str(name)
        for held, holder in list(self._holders.items()):
            if held.startswith(assign.layer_cache) and holder in self._releases:
                await wait_at_most(self._releases[holder], _RELEASE_S)
        name = self._choose(assign)
        try:
            self._root.mkdir(mode=0o700, parents=True, exist_ok=True)
            (self._root / name).write_text(assign.task.name)
        except OSError:  # a cache without a marker would never be evicted
            return ""
        notebook.write(_NOTE, name)
        self._holders[name] = assign.attempt_id
        for item in sorted(await self.list_unused(), key=lambda one: -one.used_ns)[limits.LAYER_CACHES_MAX :]:
            await item.evict()
        return name

    def _choose(self, assign: Assign) -> str:
        """Return the free cache that the same task used last, or else the owner's first free one."""
        for marker in sorted(self._root.glob(f"{assign.layer_cache}-*")):
            if marker.name not in self._holders and marker.read_text() == assign.task.name:
                return marker.name
        names = (f"{assign.layer_cache}-{slot}" for slot in itertools.count())
        return next(one for one in names if one not in self._holders)

    def expect_release(self, attempt_id: str) -> None:
        """Record that an attempt is being removed. The owner's next attempt then waits for its cache."""
        if attempt_id in self._holders.values():
            self._releases.setdefault(attempt_id, asyncio.Event())

    def release(self, attempt_id: str) -> None:
        """Make an attempt's cache available. Call this once its engine has certainly stopped."""
        self._holders = {name: holder for name, holder in self._holders.items() if holder != attempt_id}
        if attempt_id in self._releases:
            self._releases.pop(attempt_id).set()

    async def list_unused(self) -> list[CachedItem]:
        """List the caches that no attempt uses, as candidates for freeing disk space."""
        return [
            CachedItem(name=f"layers={one.name}", used_ns=one.stat().st_mtime_ns, evict=partial(self._evict, one.name))
            for one in self._root.glob("*")
            if one.name not in self._holders
        ]

    async def _evict(self, name: str) -> bool:
        if name in self._holders:
            return False
        self._holders[name] = ""
        try:
            if is_removed := await self._remove(name):
                (self._root / name).unlink(missing_ok=True)
        finally:
            del self._holders[name]
        return is_removed
