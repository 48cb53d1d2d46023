"""The agent's set of Git mirrors: isolation between projects and contributors, locking, and eviction."""

from __future__ import annotations

import asyncio
import hashlib
import logging
import os
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final
from weakref import WeakValueDictionary

import aiohttp

from pistage.agent.checkout.mirror import Mirror, MirrorLimits, size_of
from pistage.agent.directory import try_lock
from pistage.agent.runtimes.common.disk_caches import CachedItem, DiskCache
from pistage.background import run_in_thread, wait_at_most
from pistage.errors import PistageError
from pistage.file_status import exists, is_dir
from pistage.git.connections import connection_pool
from pistage.wire.git import CheckoutAccess

log = logging.getLogger(__name__)

_UNUSED_MAX_S: Final = 14 * 24 * 3600.0
_TIDY_AFTER_S: Final = 10.0  # delay after a checkout, so that its steps start first
_TIDY_EVERY_S: Final = 3600.0
_LOCK_RETRY_S: Final = 0.1
_UNTRUSTED: Final = "untrusted-"


class Mirrors:
    """Manages the bare Git repositories (mirrors) in which the agent caches commits for checkouts.

    Each repository of a project has its own mirror, as does each submodule. For untrusted runs, every external
    contributor (`stranger` in identifiers) gets separate mirrors.
    """

    def __init__(self, directory: Path, bounds: MirrorLimits) -> None:
        self._directory = directory
        self._limits = bounds
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._sizes: dict[str, int] = {}  # cached sizes; dropped when a mirror is used
        self._was_used = asyncio.Event()
        #: The open connections to the mirrors' servers, while `serve` runs.
        self.connections: aiohttp.BaseConnector | None = None

    @asynccontextmanager
    async def held(self, access: CheckoutAccess, *, is_submodule: bool) -> AsyncIterator[Mirror]:
        """Lock and yield the agent's cached copy of the Git repository that a checkout needs.

        `access` identifies the repository. Untrusted runs use a separate copy for each external contributor, such as
        the author of a fork's pull request. A contributor's copy is initialized from the copy that trusted runs use.
        For a submodule, the contributor's copy starts empty, because the contributor may not be allowed to read the
        submodule.
        """
        name = _name_of(access, access.stranger)
        trusted = _name_of(access, "")
        async with self._locked(name) as mirror:
            try:
                is_new = not exists(mirror.repository)
                may_copy_trusted = name != trusted and not is_submodule
                if is_new and may_copy_trusted and exists(self._directory / trusted):
                    async with self._locked(trusted) as other:
                        await mirror.begin_as(other)
                yield mirror
            finally:
                with suppress(OSError):
                    os.utime(mirror.directory)
                self._sizes.pop(name, None)
                self._was_used.set()

    @asynccontextmanager
    async def _locked(self, name: str) -> AsyncIterator[Mirror]:
        directory = self._directory / name
        lock = self._locks.setdefault(name, asyncio.Lock())
        async with lock:
            self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            directory.mkdir(exist_ok=True)
            opened = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            try:
                while not try_lock(opened):  # noqa: ASYNC110 - a killed agent's Git may hold it; must poll
                    await asyncio.sleep(_LOCK_RETRY_S)
                yield Mirror(directory, opened, self._limits)
            finally:
                os.close(opened)

    async def serve(self) -> None:
        """Keep the connections to Git servers open, and the mirrors within their limits, until cancelled."""
        async with connection_pool() as pool:
            self.connections = pool
            try:
                await self._keep_tidy()
            finally:
                self.connections = None

    async def _keep_tidy(self) -> None:
        """Keep deleting cached Git repositories that are long unused or exceed the size limit, until cancelled.

        The check runs periodically, and shortly after each checkout.
        """
        while True:
            await asyncio.sleep(_TIDY_AFTER_S)
            self._was_used.clear()
            try:
                await self.tidy()
            except OSError as error:
                log.warning("mirrors=%s cleanup failed; will retry: %s", self._directory, error)
            await wait_at_most(self._was_used, _TIDY_EVERY_S)

    async def tidy(self) -> None:
        """Remove long-unused mirrors, then more until the total size is within the limit.

        The mirrors of external contributors are removed first, then the least recently used ones.
        """
        used_at = {one.name: one.stat().st_mtime for one in self._directory.glob("*") if is_dir(one)}
        sizes = {name: await self._size_of(name) for name in used_at}
        total = sum(sizes.values())
        for name in sorted(used_at, key=lambda name: (not name.startswith(_UNTRUSTED), used_at[name])):
            if total > self._limits.bytes_max or used_at[name] < time.time() - _UNUSED_MAX_S:
                await self._remove(name)
                total -= sizes[name]

    def disk_cache(self) -> DiskCache:
        """Expose the agent's cached Git repositories to disk cleanup, which may delete unused ones to free space.

        Each repository is deleted together with the cached files of its last checkout.
        """
        return DiskCache(directory=self._directory, list_unused=self._list_unused)

    async def _list_unused(self) -> list[CachedItem]:
        return [
            CachedItem(name=f"mirror={one.name}", used_ns=one.stat().st_mtime_ns, evict=partial(self._evict, one.name))
            for one in self._directory.glob("*")
            if is_dir(one)
        ]

    async def _evict(self, name: str) -> bool:
        if (lock := self._locks.get(name)) is not None and lock.locked():
            return False
        opened = os.open(self._directory / name, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        is_free = try_lock(opened)
        os.close(opened)
        if is_free:
            await self._remove(name)
        return is_free

    async def _remove(self, name: str) -> None:
        async with self._locked(name) as mirror:
            await mirror.empty()
            mirror.directory.rmdir()
            self._sizes.pop(name, None)

    async def _size_of(self, name: str) -> int:
        """Return a mirror's size. If it has been used since it was last measured, compact it first."""
        if name in self._sizes:
            return self._sizes[name]
        if not exists(self._directory / name):  # evicted meanwhile
            return 0
        async with self._locked(name) as mirror:
            with suppress(PistageError):  # the next checkout repairs the mirror
                await mirror.compact()
        size = self._sizes[name] = await run_in_thread(size_of, self._directory / name)
        return size


def _name_of(access: CheckoutAccess, stranger: str) -> str:
    """Return a mirror's directory name. `stranger` is the external contributor, or "" for trusted runs."""
    digest = hashlib.sha256(ascii((access.repository_id, access.remote.url, stranger)).encode()).hexdigest()
    return (_UNTRUSTED if stranger else "") + digest[:32]
