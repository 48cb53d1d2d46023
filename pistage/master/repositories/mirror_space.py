"""Manages the disk space of a master's Git mirrors.

Idle mirrors are evicted, least recently used first, before the master has to reject work for lack of space.
"""

from __future__ import annotations

import asyncio
import logging
import os
import shutil
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from pistage.background import run_in_thread
from pistage.core import limits

log = logging.getLogger(__name__)


class MirrorSpace:
    """Deletes unused local Git clones to maintain at least `free_bytes_min` bytes of free disk space.

    A clone is in use while its lock is held, or while code runs inside `with reading(...)` for it.
    """

    def __init__(self, directory: Path, free_bytes_min: int, locks: Mapping[str, asyncio.Lock]) -> None:
        self._directory = directory
        self._locks = locks
        self._free_bytes_min = max(free_bytes_min, limits.MIB)  # a full disk rarely reports exactly zero free bytes
        self._readers = Counter[str]()
        self._eviction_lock = asyncio.Lock()
        self._is_used = asyncio.Event()
        self.evictions = 0

    @contextmanager
    def reading(self, repository_id: str) -> Iterator[None]:
        """Prevent a repository's local clone from being deleted for disk space until the `with` statement exits.

        Use this when reading the clone without its lock, because a half-deleted clone gives wrong results.
        """
        with suppress(OSError):
            os.utime(self._directory / repository_id)
        self._is_used.set()
        self._readers[repository_id] += 1
        try:
            yield
        finally:
            self._readers -= Counter([repository_id])  # unlike `-= 1` on the item, this drops a count of zero

    async def until_used(self) -> None:
        """Wait until this master has a local clone of at least one repository, or is about to create one."""
        if not await run_in_thread(self._oldest_first):
            await self._is_used.wait()

    async def make_room(self) -> None:
        """Delete local Git clones, oldest first, until enough disk space is free. Clones in use are skipped."""
        self._is_used.set()
        async with self._eviction_lock:
            mirrors = await run_in_thread(self._oldest_first) if self._is_low_on_space() else []
            for mirror in mirrors:
                if not self._readers[mirror.name] and self._is_low_on_space():
                    await self._evict(mirror)

    async def _evict(self, mirror: Path) -> None:
        """Delete a local clone of a repository to free disk space, unless the clone is locked.

        Waiting for the lock could deadlock: the task that holds the lock, or gets it next, may itself be waiting for
        disk space in `make_room`.
        """
        with suppress(OSError, TimeoutError):
            # A timeout of 0 takes the lock only if it is free. Once the lock is held, the timeout is turned off.
            async with asyncio.timeout(0) as at_once, self._locks[mirror.name]:
                at_once.reschedule(None)
                await run_in_thread(self._remove, mirror)

    def _remove(self, mirror: Path) -> None:
        """Delete the local clone of a repository, and increment `evictions`.

        This runs in a thread. Counting here keeps the count correct even if the awaiting caller is cancelled.
        """
        (mirror / "HEAD").unlink(missing_ok=True)  # first, because without HEAD Git does not read the remaining files
        shutil.rmtree(mirror)
        self.evictions += 1
        log.info("mirror=%s was evicted to free disk space", mirror.name)

    def _is_low_on_space(self) -> bool:
        try:
            return shutil.disk_usage(self._directory).free < self._free_bytes_min
        except OSError:  # there is no mirror yet
            return False

    def _oldest_first(self) -> list[Path]:
        used = []
        for mirror in self._directory.glob("*"):
            with suppress(OSError):
                used.append((mirror.stat().st_mtime_ns, mirror))
        return [mirror for _, mirror in sorted(used)]
