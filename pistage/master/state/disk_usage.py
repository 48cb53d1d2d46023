"""Measures what uses the disk space of a master's data directory, for `cluster status` and the metrics.

Logs and artifacts can be millions of files. Large directories are therefore sampled, a measurement is taken only when
somebody asks for it, and its result is reused for long enough to keep the cost negligible.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import shutil
import sqlite3
import stat
import time
import zlib
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

from pistage.api_types.cluster import DiskUsage
from pistage.background import run_in_thread, wait_at_most
from pistage.errors import PistageError
from pistage.master.state.database import Reader
from pistage.master.state.layout import MasterPath
from pistage.master.state.timestamps import rfc3339

log = logging.getLogger(__name__)

_SAMPLE_FILES: Final = 20_000
_CORE_SHARE: Final = 0.0005  # measurements take at most this share of a core, however often they are requested
_WAIT_S: Final = 0.5  # after this time, a request gets the previous measurement
_BLOCK_BYTES: Final = 512  # the unit of `st_blocks`
_FREE_PAGE_BYTES: Final = "SELECT freelist_count * page_size FROM pragma_freelist_count, pragma_page_size"
#: The name under which each entry of the data directory is reported. The remaining entries count as `other`.
_KINDS: Final = {
    MasterPath.STATE: "state",
    MasterPath.RAFT_LOG: "raft_log",
    MasterPath.OUTPUT: "logs",
    MasterPath.BLOCKS: "artifacts_and_caches",
    MasterPath.MIRRORS: "mirrors",
    MasterPath.SNAPSHOTS: "snapshots",
}


class DiskMeter:
    """Measures this master's disk usage on demand. `serve` must run in a background task."""

    def __init__(self, data_dir: Path, reader: Reader, now_ms: Callable[[], int]) -> None:
        self._data_dir = data_dir
        self._reader = reader
        self._now_ms = now_ms
        self._usage: DiskUsage | None = None
        self._fresh_until_s = -math.inf
        self._is_wanted = asyncio.Event()
        self._is_measured = asyncio.Event()

    async def usage(self) -> DiskUsage | None:
        """Return the latest measurement, after waiting briefly for a new one if that is due.

        Return None until the first measurement has finished.
        """
        if time.monotonic() >= self._fresh_until_s and not self._is_wanted.is_set():
            self._is_measured.clear()
            self._is_wanted.set()
        await wait_at_most(self._is_measured, _WAIT_S)
        return self._usage

    async def serve(self) -> None:
        """Take a measurement whenever `usage` asks for one, until cancelled."""
        while True:
            await self._is_wanted.wait()
            try:
                await self._measure()
            except (OSError, sqlite3.Error, PistageError) as error:
                log.warning("cannot measure the disk usage: %s", error)
            self._is_wanted.clear()
            self._is_measured.set()

    async def _measure(self) -> None:
        measured_at = rfc3339(self._now_ms())
        async with self._reader.snapshot() as snapshot:
            [(free_page_bytes,)] = await snapshot.rows(_FREE_PAGE_BYTES)
        used, estimated, cpu_s = await run_in_thread(_measure_files, self._data_dir)
        self._fresh_until_s = time.monotonic() + cpu_s / _CORE_SHARE
        reusable = min(free_page_bytes, used["state"])  # the file may have shrunk in between
        self._usage = {
            "used_bytes": used | {"state": used["state"] - reusable, "state_free_pages": reusable},
            "estimated": estimated,
            "total_bytes": shutil.disk_usage(self._data_dir).total,
            "measured_at": measured_at,
        }


class TreeSize:
    """Adds up the allocated size of file trees, and extrapolates once it has visited `files_max` files.

    A directory's entries are visited in the order of a hash of their names. The sample is thus independent of their
    age, and changes little between measurements.
    """

    def __init__(self, files_max: float) -> None:
        self._files_left = files_max
        self.is_estimate = False

    def of(self, path: str) -> int:
        """Return the size of a file or directory in bytes, or 0 if it cannot be read. Links are not followed."""
        self._files_left -= 1
        try:
            status = os.lstat(path)
            names = os.listdir(path) if stat.S_ISDIR(status.st_mode) else []  # noqa: PTH208 - faster without Path
        except OSError:  # it was deleted meanwhile, or belongs to root like `lost+found`
            return 0
        return status.st_blocks * _BLOCK_BYTES + (self._of_entries(path, names) if names else 0)

    def _of_entries(self, directory: str, names: list[str]) -> int:
        names.sort(key=lambda name: zlib.crc32(os.fsencode(name)))
        size = 0
        for visited, name in enumerate(names):
            if visited > 0 and self._files_left <= 0:  # extrapolate from the visited entries, which needs at least one
                self.is_estimate = True
                return size * len(names) // visited
            size += self.of(f"{directory}/{name}")
        return size


def _measure_files(data_dir: Path) -> tuple[dict[str, int], list[str], float]:
    """Return the bytes used by each kind of data, the kinds that were estimated, and the CPU time that this took."""
    began_s = time.thread_time()
    paths: dict[str, Iterable[Path]] = {kind: entry.find(data_dir) for entry, kind in _KINDS.items()}
    paths["other"] = set(data_dir.iterdir()).difference(*paths.values())
    used = {}
    estimated = []
    for kind, roots in paths.items():
        # Only these kinds grow with the history. The others have few files of very different sizes.
        tree = TreeSize(_SAMPLE_FILES if kind in {"logs", "artifacts_and_caches"} else math.inf)
        # An operator may have moved a known directory to another place, and left a link.
        follows_link = kind != "other"
        used[kind] = sum(tree.of(os.path.realpath(root) if follows_link else str(root)) for root in roots)
        if tree.is_estimate:
            estimated.append(kind)
    return used, estimated, time.thread_time() - began_s
