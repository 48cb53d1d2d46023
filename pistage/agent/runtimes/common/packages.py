"""The agent's package cache: installed sets of script requirements, and the attempts that use them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

from pistage.agent.runtimes.common.disk_caches import CachedItem
from pistage.core import limits
from pistage.file_status import exists

_READY = ".ready"


class Packages:
    """A cache of the packages installed for scripts, with one entry for each list of requirements.

    An entry is installed only once, even if several attempts request it concurrently. A marker file, written last,
    shows that it is complete. The `remove` callback deletes the entry with a given key, and returns False if it is
    still in use.
    """

    def __init__(self, root: Path, remove: Callable[[str], Awaitable[bool]]) -> None:
        self._root = root
        self._remove = remove
        self._locks: dict[str, asyncio.Lock] = {}
        self._holders: dict[str, set[str]] = {}

    async def ensure(
        self, key: str, holder: str, *, is_there: Callable[[], Awaitable[bool]], make: Callable[[], Awaitable[None]]
    ) -> None:
        """Install a script's packages by calling `make`, unless the cache already has them under `key`.

        The callback `is_there` checks that a cached installation still exists. `holder` is the id of the attempt that
        needs the packages. The packages cannot be evicted until `let_go` is called with that id.
        """
        self._holders.setdefault(key, set()).add(holder)
        async with self._locks.setdefault(key, asyncio.Lock()):
            mark = self._mark(key)
            if exists(mark) and await is_there():
                mark.touch()
                return
            mark.unlink(missing_ok=True)
            await self._remove(key)  # a killed agent may have left a partial installation
            await make()
            self._root.mkdir(mode=0o700, parents=True, exist_ok=True)
            mark.touch()
        await self._evict_over_limit()

    def let_go(self, holder: str) -> None:
        """Record that the attempt `holder` no longer uses any cached packages, so that they can be evicted."""
        for key, holders in list(self._holders.items()):
            holders.discard(holder)
            if not holders:
                del self._holders[key]
                if (lock := self._locks.get(key)) is not None and not lock.locked():
                    del self._locks[key]

    async def list_unused(self) -> list[CachedItem]:
        """List all cached installations of script packages, as candidates for freeing disk space.

        Despite the method's name, installations that are in use are listed too.
        """
        return [
            CachedItem(
                name=f"packages={one.stem}", used_ns=one.stat().st_mtime_ns, evict=partial(self._evict, one.stem)
            )
            for one in self._root.glob(f"*{_READY}")
        ]

    async def _evict_over_limit(self) -> None:
        """Evict all entries except the `PACKAGES_KEPT_MAX` most recently used."""
        marks = sorted(self._root.glob(f"*{_READY}"), key=lambda mark: mark.stat().st_mtime, reverse=True)
        for mark in marks[limits.PACKAGES_KEPT_MAX :]:
            await self._evict(mark.stem)

    async def _evict(self, key: str) -> bool:
        lock = self._locks.setdefault(key, asyncio.Lock())
        is_removed = False
        if self._is_unused(key, lock):
            async with lock:  # concurrent requests wait, and then reinstall the entry
                is_removed = await self._forget(key)
        # Check again before the lock is discarded, because an attempt may have requested the entry during the removal.
        if self._is_unused(key, lock):
            self._locks.pop(key, None)
        return is_removed

    def _is_unused(self, key: str, lock: asyncio.Lock) -> bool:
        return key not in self._holders and not lock.locked()

    async def _forget(self, key: str) -> bool:
        mark = self._mark(key)
        mark.unlink(missing_ok=True)  # a partially removed entry must not count as complete
        is_removed = False
        try:
            is_removed = await self._remove(key)
        finally:
            if not is_removed:
                mark.touch()  # otherwise the removal would never be retried
        return is_removed

    def _mark(self, key: str) -> Path:
        return self._root / f"{key}{_READY}"
