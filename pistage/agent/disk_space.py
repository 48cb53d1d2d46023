"""Disk space management for the agent's caches.

When space runs low, the least recently used items of all caches are evicted. If that is not enough, the agent stops
accepting tasks.

Each disk has two thresholds of free space. Eviction starts below the "goal". The agent stops accepting tasks below the
"minimum", which is lower. A "pass" is one round of measuring the disks and evicting items.
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from pistage.agent.admission import Admission
from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.common.disk_caches import CachedItem, DiskCache
from pistage.background import wait_at_most
from pistage.core import limits
from pistage.core.values.sizes import size_text
from pistage.core.wording import LOW_DISK
from pistage.value import Frozen

log = logging.getLogger(__name__)

#: The default minimum of free disk space, and how much space eviction frees for tasks on top of that minimum. On a
#: small disk, the minimum is capped at a tenth of the disk's size, and the extra space at a half.
_MINIMUM_BYTES = limits.GIB
_HEADROOM_BYTES = limits.GIB
#: A disk with at least this much free space is assumed not to have been full since the last measurement. Recently used
#: cache items are not evicted from such a disk.
_AMPLE_BYTES: Final = limits.GIB
_RECENT_NS: Final = 600 * 10**9
_LONG_AGO_NS: Final = 0  # a time of last use that never counts as recent
_POLL_BUSY_S = 0.1
_POLL_IDLE_S = 1.0
_LIST_AGAIN_S: Final = 1.0  # delay before another eviction pass if the last one freed too little
#: After a shortage, the agent refuses tasks for at least this long. That limits flapping, which is costly because the
#: agent must start a new session with the leader each time that it accepts tasks again.
_CLOSED_MIN_S: Final = 5.0
_WAIT_MAX_S: Final = 30.0  # the masters revoke an assignment after a minute
_EVICTIONS_KEPT: Final = 10_000


class DiskSpace(Frozen):
    """The size and free space of a file system, in bytes.

    A shortage of inodes counts as a shortage of space. For example, if only 5% of the inodes are free, `free` is at
    most 5% of `size`.
    """

    directory: Path
    size: int
    free: int
    lacks_inodes: bool

    @classmethod
    def measure(cls, directory: Path | None) -> DiskSpace | None:
        """Measure the file system of `directory`, or of its nearest existing parent. Return None if that fails."""
        if directory is None:
            return None
        try:
            stats = os.statvfs(directory)
        except FileNotFoundError:
            return cls.measure(directory.parent)
        except OSError:
            return None
        size = stats.f_blocks * stats.f_frsize
        free = stats.f_bavail * stats.f_frsize
        counts_inodes = stats.f_files > 0 and stats.f_favail >= 0  # Btrfs reports no total, and CephFS -1 free
        # Scale the share of free inodes to bytes, so that the scarcer of the two resources counts.
        usable = min(free, size * stats.f_favail // stats.f_files) if counts_inodes else free
        return cls(directory=directory, size=size, free=usable, lacks_inodes=usable < free) if size else None


class Housekeeper:
    """Maintains free space on the agent's file systems by evicting cached items.

    `free_min` is the `disk_free_min` setting. `serve` must run as a background task.
    """

    def __init__(
        self, directory: Path, free_min: int | None, admission: Admission, is_busy: Callable[[], bool]
    ) -> None:
        self._directory = directory.absolute()
        self._free_min = free_min
        self._admission = admission
        self._is_busy = is_busy
        self._caches: Sequence[DiskCache] = ()
        self._wake_up = asyncio.Event()
        self._next_pass_is_over = asyncio.Event()
        self._was_full = False  # an attempt has failed on a full disk, so the next pass evicts more
        self._closed_until_s = 0.0
        self._last_low_ns = 0  # when a disk last had less than ample space
        self._evictions: deque[tuple[int, int]] = deque(maxlen=_EVICTIONS_KEPT)  # (last use, eviction) timestamps

    async def free_at_start(self, caches: Sequence[DiskCache]) -> None:
        """Free disk space at agent startup, because the runtime cannot be initialized on a full disk.

        Items are evicted only from `caches`, which must not need the runtime.
        """
        self._caches = caches
        await self._evict(was_full=False)

    async def serve(self, caches: Sequence[DiskCache]) -> None:
        """Monitor free space and evict cached items as needed, until cancelled."""
        self._caches = caches
        while True:
            self._wake_up.clear()
            # A caller that starts waiting during this pass must wait for the next one, so it gets a new event.
            this_pass_is_over, self._next_pass_is_over = self._next_pass_is_over, asyncio.Event()
            was_full, self._was_full = self._was_full, False
            wait_s = _POLL_BUSY_S if self._is_busy() else _POLL_IDLE_S
            self._note_if_low()
            if was_full or self._is_any_disk_below_goal():
                await self._evict(was_full=was_full)
                wait_s = _LIST_AGAIN_S if self._is_any_disk_below_goal() else wait_s
            self._update_admission()
            this_pass_is_over.set()
            await wait_at_most(self._wake_up, wait_s)

    def wake(self) -> None:
        """Request an immediate check of free disk space. Call this when an attempt starts or releases its resources."""
        self._wake_up.set()

    async def make_room(self) -> str:
        """Free space for an attempt that is about to start. Return why the disk is still too full, or ""."""
        self.wake()
        if not self._is_any_disk_below_goal():
            return ""
        await self._wait_for_pass()
        return self._update_admission()

    async def free_more(self, began_ns: int, is_said_by_step: bool) -> bool:
        """Free extra disk space after an attempt failed on a full disk. Return whether a retry may help.

        `began_ns` is the attempt's start time. A retry may help if cached items that the attempt never used have been
        evicted since then.

        `is_said_by_step` means that the disk-full error came from a step's log. Such an error may refer to any disk,
        such as /dev/shm or a remote server. The error therefore counts only if one of the agent's disks was low on
        space during the attempt.
        """
        self._note_if_low()
        was_agent_disk = not is_said_by_step or self._last_low_ns >= began_ns
        # A disk that cannot be measured may have been the full one, so evict in that case too.
        if not was_agent_disk and self._can_measure_all_caches():
            return False
        self._was_full = True
        await self._wait_for_pass()
        return was_agent_disk and any(used_ns < began_ns < evicted_ns for used_ns, evicted_ns in self._evictions)

    def _can_measure_all_caches(self) -> bool:
        """Return whether every cache has a directory, which is needed to measure its disk."""
        return all(cache.directory for cache in self._caches)

    def _note_if_low(self) -> None:
        if any(disk.free < _AMPLE_BYTES for disk in self._disks()):
            self._last_low_ns = time.time_ns()

    async def _wait_for_pass(self) -> None:
        self.wake()
        await wait_at_most(self._next_pass_is_over, _WAIT_MAX_S)

    async def _evict(self, *, was_full: bool) -> None:
        """Evict unused items, least recently used first, until enough space is free.

        The disk is measured again before each eviction. Item sizes cannot be summed, because layers and hard links are
        shared.
        """
        unused: list[tuple[CachedItem, DiskCache]] = []
        for cache in self._caches:
            if not self._must_evict(cache, _LONG_AGO_NS, was_full=was_full):
                continue  # even the oldest item would stay, so there is no need to list the cache
            with _logged(f"the cache in {cache.directory or 'the engine'}"):
                unused += [(item, cache) for item in await cache.list_unused()]
        for item, cache in sorted(unused, key=lambda one: one[0].used_ns):
            await asyncio.sleep(0)  # there may be thousands of items
            with _logged(item.name):
                if self._must_evict(cache, item.used_ns, was_full=was_full) and await item.evict():
                    self._evictions.append((item.used_ns, time.time_ns()))
                    log.info("%s was evicted to free disk space", item.name)

    def _must_evict(self, cache: DiskCache, used_ns: int, *, was_full: bool) -> bool:
        """Return whether to evict an item of `cache` that was last used at `used_ns`.

        `was_full` means that an attempt has just failed on a full disk. Eviction then aims for twice the goal, and
        also empties the caches whose disks cannot be measured.
        """
        disk = DiskSpace.measure(cache.directory)
        if disk is None:
            return was_full
        if was_full:
            return disk.free < 2 * self._goal_of(disk)
        return not self._may_spare(disk, used_ns) and disk.free < self._goal_of(disk)

    def _may_spare(self, disk: DiskSpace, used_ns: int) -> bool:
        """Return whether an item may stay even if `disk` is below its goal.

        A recently used item stays while the disk has ample space and is safely above its minimum. Otherwise each task
        would download again what the previous task used.
        """
        is_recent = time.time_ns() - used_ns < _RECENT_NS
        safely_above_minimum = self._minimum_of(disk) + _AMPLE_BYTES // 4
        return is_recent and disk.free >= max(_AMPLE_BYTES, safely_above_minimum)

    def _update_admission(self) -> str:
        """Stop or resume accepting tasks. Return why a disk is below its minimum, or "" if none is."""
        short = (one for one in self._disks() if one.free < self._minimum_of(one))
        reason = next(map(self._shortage_of, short), "")
        if reason:
            self._closed_until_s = time.monotonic() + _CLOSED_MIN_S
        if reason or time.monotonic() >= self._closed_until_s:
            self._admission.note_trouble(reason, of="disk")  # an empty reason reopens admission
        return reason

    def _shortage_of(self, disk: DiskSpace) -> str:
        lack = "too few inodes" if disk.lacks_inodes else f"less than {size_text(self._minimum_of(disk))}"
        return f"{LOW_DISK}: {lack} free (disk_free_min) in {disk.directory}"

    def _disks(self) -> Iterator[DiskSpace]:
        return filter(None, map(DiskSpace.measure, (self._directory, *(one.directory for one in self._caches))))

    def _is_any_disk_below_goal(self) -> bool:
        return any(disk.free < self._goal_of(disk) for disk in self._disks())

    def _minimum_of(self, disk: DiskSpace) -> int:
        return min(_MINIMUM_BYTES, disk.size // 10) if self._free_min is None else self._free_min

    def _goal_of(self, disk: DiskSpace) -> float:
        """Return how many bytes cache eviction should leave free on `disk`.

        The goal is the required minimum plus some headroom. An idle agent may aim for less headroom and so evict less,
        because the next task may need the cached items.
        """
        minimum = self._minimum_of(disk)
        headroom = min(_HEADROOM_BYTES, disk.size // 2)
        if not self._is_busy():
            headroom = min(headroom, minimum // 2)
        return minimum + headroom


@contextmanager
def _logged(what: str) -> Iterator[None]:
    """Log and suppress errors, so that one failing cache does not prevent eviction from the others."""
    try:
        yield
    except (OSError, ExecutionError) as error:
        log.warning("%s cannot be evicted: %s", what, error)
    except Exception:
        log.exception("%s cannot be evicted", what)
