"""Free disk space: evicts the least recently used items of all caches, and closes admission if that is not enough."""

from __future__ import annotations

import asyncio
import logging
import math
import os
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from pistage.agent.admission import Admission
from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.common.disk_caches import CachedItem, DiskCache
from pistage.core import limits
from pistage.core.model import LOW_DISK
from pistage.core.values.sizes import size_text
from pistage.value import Frozen

log = logging.getLogger(__name__)

#: The default minimum, and what tasks get beyond the minimum. Small disks have a tenth and a half of their size.
_MINIMUM_BYTES, _HEADROOM_BYTES = limits.GIB, limits.GIB
#: With so much free, a disk was not full since the last measurement, and keeps what was used a moment ago.
_AMPLE_BYTES: Final = limits.GIB
_RECENT_NS: Final = 600 * 10**9
_POLL_BUSY_S, _POLL_IDLE_S = 0.1, 1.0
_LIST_AGAIN_S: Final = 1.0  # after all that is unused was not enough
_CLOSED_MIN_S: Final = 5.0  # to open admission again takes a new session
_WAIT_MAX_S: Final = 30.0  # the masters take back an assignment after a minute
_EVICTIONS_KEPT: Final = 10_000


class DiskSpace(Frozen):
    """A file system. If a smaller share of its inodes is free than of its bytes, that share counts."""

    directory: Path
    size: int
    free: int
    lacks_inodes: bool

    @classmethod
    def measure(cls, directory: Path | None) -> DiskSpace | None:
        """The file system that has or would have a directory; None if it cannot be measured."""
        if directory is None:
            return None
        try:
            about = os.statvfs(directory)
        except FileNotFoundError:
            return cls.measure(directory.parent)
        except OSError:
            return None
        size, free = about.f_blocks * about.f_frsize, about.f_bavail * about.f_frsize
        counts_inodes = about.f_files > 0 and about.f_favail >= 0  # Btrfs reports no total, and CephFS -1 free
        usable = min(free, size * about.f_favail // about.f_files) if counts_inodes else free
        return cls(directory=directory, size=size, free=usable, lacks_inodes=usable < free) if size else None


class Housekeeper:
    """Keeps space free on the file systems of an agent. `free_min` is its `disk_free_min`. Run `serve` beside it."""

    def __init__(
        self, directory: Path, free_min: int | None, admission: Admission, is_busy: Callable[[], bool]
    ) -> None:
        self._directory, self._free_min = directory.absolute(), free_min
        self._admission, self._is_busy = admission, is_busy
        self._caches: Sequence[DiskCache] = ()
        self._wake_up, self._next_pass_is_over = asyncio.Event(), asyncio.Event()
        self._was_full = False
        self._closed_until_s = 0.0
        self._low_ns = 0  # when a disk last had less than ample space
        self._evictions: deque[tuple[int, int]] = deque(maxlen=_EVICTIONS_KEPT)  # times of last use and of eviction

    async def free_at_start(self, caches: Sequence[DiskCache]) -> None:
        """Evict from the caches that need no runtime, which cannot open on a full disk."""
        self._caches = caches
        await self._evict(was_full=False)

    async def serve(self, caches: Sequence[DiskCache]) -> None:
        """Watch the free space until cancelled."""
        self._caches = caches
        while True:
            self._wake_up.clear()
            is_over, self._next_pass_is_over = self._next_pass_is_over, asyncio.Event()
            was_full, self._was_full = self._was_full, False
            wait_s = _POLL_BUSY_S if self._is_busy() else _POLL_IDLE_S
            self._note_if_low()
            if was_full or self._is_any_tight():
                await self._evict(was_full=was_full)
                wait_s = _LIST_AGAIN_S if self._is_any_tight() else wait_s
            self._update_admission()
            is_over.set()
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await self._wake_up.wait()

    def wake(self) -> None:
        """Measure now: an attempt has begun, or has released what it used."""
        self._wake_up.set()

    async def make_room(self) -> str:
        """Free space for an attempt that is about to begin. Returns why it cannot; "" if it can."""
        self.wake()
        if not self._is_any_tight():
            return ""
        await self._wait_for_pass()
        return self._update_admission()

    async def free_more(self, began_ns: int, is_said_by_step: bool) -> bool:
        """An attempt has found a disk full. Returns whether items that it never used have held space meanwhile.

        A step may mean any disk, such as /dev/shm or a server's. It is believed only if one of the agent's was low.
        """
        self._note_if_low()
        is_believed = not is_said_by_step or self._low_ns >= began_ns
        if not is_believed and all(one.directory for one in self._caches):
            return False
        self._was_full = True
        await self._wait_for_pass()
        return is_believed and any(used_ns < began_ns < evicted_ns for used_ns, evicted_ns in self._evictions)

    def _note_if_low(self) -> None:
        if any(disk.free < _AMPLE_BYTES for disk in self._disks()):
            self._low_ns = time.time_ns()

    async def _wait_for_pass(self) -> None:
        self.wake()
        with suppress(TimeoutError):
            async with asyncio.timeout(_WAIT_MAX_S):
                await self._next_pass_is_over.wait()

    async def _evict(self, *, was_full: bool) -> None:
        """Sizes are never added up: layers and hard links are shared, so only the disk knows what an eviction frees."""

        def must_shrink(cache: DiskCache, used_ns: int = 0) -> bool:
            if (disk := DiskSpace.measure(cache.directory)) is None:
                return was_full
            if was_full:
                return disk.free < 2 * self._goal_of(disk)
            is_recent = time.time_ns() - used_ns < _RECENT_NS  # else each task would fetch what the last one had
            is_spared = is_recent and disk.free >= max(_AMPLE_BYTES, self._minimum_of(disk) + _AMPLE_BYTES // 4)
            return disk.free < self._goal_of(disk) and not is_spared

        unused: list[tuple[CachedItem, DiskCache]] = []
        for cache in filter(must_shrink, self._caches):
            with _logged(f"the cache in {cache.directory or 'the engine'}"):
                unused += [(item, cache) for item in await cache.list_unused()]
        for item, cache in sorted(unused, key=lambda one: one[0].used_ns):
            await asyncio.sleep(0)  # there may be thousands
            with _logged(item.name):
                if must_shrink(cache, item.used_ns) and await item.evict():
                    self._evictions.append((item.used_ns, time.time_ns()))
                    log.info("%s was evicted to free disk space", item.name)

    def _update_admission(self) -> str:
        short = (one for one in self._disks() if one.free < self._minimum_of(one))
        reason = next(map(self._shortage_of, short), "")
        if reason:
            self._closed_until_s = time.monotonic() + _CLOSED_MIN_S
        if reason or time.monotonic() >= self._closed_until_s:
            self._admission.note_trouble(reason, of="disk")
        return reason

    def _shortage_of(self, disk: DiskSpace) -> str:
        lack = "too few inodes" if disk.lacks_inodes else f"less than {size_text(self._minimum_of(disk))}"
        return f"{LOW_DISK}: {lack} free (disk_free_min) in {disk.directory}"

    def _disks(self) -> Iterator[DiskSpace]:
        return filter(None, map(DiskSpace.measure, (self._directory, *(one.directory for one in self._caches))))

    def _is_any_tight(self) -> bool:
        return any(disk.free < self._goal_of(disk) for disk in self._disks())

    def _minimum_of(self, disk: DiskSpace) -> int:
        return min(_MINIMUM_BYTES, disk.size // 10) if self._free_min is None else self._free_min

    def _goal_of(self, disk: DiskSpace) -> float:
        """An idle agent keeps more, since the next task may need just that."""
        minimum = self._minimum_of(disk)
        return minimum + min(_HEADROOM_BYTES, disk.size // 2, math.inf if self._is_busy() else minimum // 2)


@contextmanager
def _logged(what: str) -> Iterator[None]:
    """One cache that fails must not keep the others from shrinking."""
    try:
        yield
    except (OSError, ExecutionError) as error:
        log.warning("%s cannot be evicted: %s", what, error)
    except Exception:
        log.exception("%s cannot be evicted", what)
