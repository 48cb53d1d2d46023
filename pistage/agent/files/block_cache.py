"""The agent's local copy of the blocks of caches and artifacts, which saves later tasks from downloading them again.

The masters store the originals, so any block may be evicted at any time. The least recently used are evicted first.
A "spare" block is one that no task may ever read here, such as the copy of an artifact that this agent has uploaded.
It counts as older than all others until it is read.

Blocks are deleted in two ways. `_trim` enforces this cache's own size limit. The agent's disk cleanup evicts blocks
through `disk_cache` when the disk is low on space. Only the disk cleanup spares blocks that are `pinned`.

All attempts share this cache, but cannot see each other's data through it. An attempt only asks for the blocks of the
artifacts and caches that the masters have assigned to it.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from hashlib import sha256
from itertools import count
from pathlib import Path
from typing import Final, NamedTuple

from pistage.agent.runtimes.common.disk_caches import CachedItem, DiskCache
from pistage.background import run_in_thread
from pistage.core import limits
from pistage.file_status import exists
from pistage.wire.bundles import FileBlock

log = logging.getLogger(__name__)

# With less free disk space than this, no blocks are cached, so that tasks can use the rest.
_FREE_BYTES_MIN: Final = 1 * limits.GIB
_TRIM_FRACTION: Final = 0.9  # trim to this fraction of the limit, so that not every new block causes a trim
_DRAFT: Final = ".new"  # the suffix of a file that is still being written
_SPARE_AGE_S: Final = 10 * 365 * 86_400.0  # a spare block is backdated by this much, so that it is evicted first


class _CachedFile(NamedTuple):
    """A file in the cache's directory. Sorting puts the least recently used first."""

    used_s: float
    size: int
    path: Path


class LocalBlockCache:
    """The agent's disk cache of downloaded and uploaded file data, stored as blocks named by their digests.

    The blocks in `directory` are limited to `bytes_max` bytes, and the least recently used are evicted first. The
    methods are blocking and thread-safe.
    """

    def __init__(self, directory: Path, *, bytes_max: int) -> None:
        self._directory = directory
        self._bytes_max = bytes_max
        self._size: int | None = None  # measured when the first block is stored
        self._verified: set[str] = set()  # blocks that this process wrote or verified
        self._pins = Counter[str]()
        self._draft_numbers = count()
        self._lock = threading.Lock()

    def could_hold(self, size: int) -> bool:
        """Return whether the cache can hold `size` bytes at once."""
        return size <= _TRIM_FRACTION * self._bytes_max

    def could_spare(self, size: int) -> bool:
        """Return whether `size` bytes of spare blocks fit into the part of the limit that a trim leaves free."""
        return size <= (1 - _TRIM_FRACTION) * self._bytes_max

    def find(self, name: str) -> Path | None:
        """Return the path of a cached block of artifact or cache data, or None if it is missing or corrupt.

        `name` is the block's SHA-256 digest in hex.
        """
        path = self._directory / name
        try:
            if name not in self._verified:  # a power failure may have corrupted it
                if sha256(path.read_bytes()).hexdigest() != name:
                    path.unlink()
                    return None
                self._verified.add(name)
            os.utime(path)  # the modification time records the last use
        except OSError:
            return None
        return path

    def find_all(self, names: Iterable[str]) -> dict[str, Path]:
        """Look up blocks of cached file data by their hex digests (`names`).

        Return a map from digest to path for those that are on this agent's disk.
        """
        return {name: path for name in names if (path := self.find(name)) is not None}

    def read(self, name: str) -> bytes | None:
        """Return the content of a cached block, or None if it is missing or corrupt."""
        try:
            return None if (path := self.find(name)) is None else path.read_bytes()
        except OSError:
            return None

    def keep_all(self, blocks: Iterable[tuple[FileBlock, bytes]], *, is_spare: bool = False) -> None:
        """Call `keep` for each block and its content."""
        for block, data in blocks:
            self.keep(block, data, is_spare=is_spare)

    def keep(self, block: FileBlock, data: bytes | bytearray, *, is_spare: bool = False) -> None:
        """Save a block of file data in the agent's disk cache, so that later tasks need not download it.

        Do nothing if there is not enough space.
        """
        path = self._directory / block.name
        if block.length > self._bytes_max:
            return
        if is_spare and exists(path):  # rewriting the block as a spare would backdate it
            return
        # Skip a block that is known to be intact and still exists. `find` also marks it as used.
        if block.name in self._verified and self.find(block.name) is not None:
            return
        draft = self._directory / f"{next(self._draft_numbers)}{_DRAFT}"
        try:
            self._directory.mkdir(mode=0o700, exist_ok=True)
            filesystem = os.statvfs(self._directory)
            if filesystem.f_bavail * filesystem.f_frsize < _FREE_BYTES_MIN:
                return
            draft.write_bytes(data)
            if is_spare:
                used_s = time.time() - _SPARE_AGE_S
                os.utime(draft, (used_s, used_s))
            draft.replace(path)
        except OSError as error:
            log.warning("block=%s could not be cached locally: %s", block.name, error.strerror or error)
            draft.unlink(missing_ok=True)
            return
        self._verified.add(block.name)
        with self._lock:
            self._size = self._measure() if self._size is None else self._size + block.length
            if self._size > self._bytes_max:
                self._size = self._trim()

    @contextmanager
    def pinned(self, names: Iterable[str]) -> Iterator[None]:
        """Prevent disk cleanup from deleting the cached data blocks `names` during the `with` statement, because they
        are about to be read.

        Call this only from the event loop's thread.
        """
        pins = Counter(names)
        self._pins += pins
        try:
            yield
        finally:
            self._pins -= pins

    def disk_cache(self) -> DiskCache:
        """Return the interface through which the agent's disk cleanup lists and evicts blocks."""
        return DiskCache(directory=self._directory, list_unused=partial(run_in_thread, self._unused))

    def _unused(self) -> list[CachedItem]:
        if not exists(self._directory):
            return []
        return [
            CachedItem(
                name=f"block={file.path.name}",
                used_ns=int(file.used_s * 1e9),
                evict=partial(self._evict, file.path.name),
            )
            for file in self._list_files()
            if file.path.suffix != _DRAFT
        ]

    async def _evict(self, name: str) -> bool:
        if name in self._pins:
            return False
        (self._directory / name).unlink(missing_ok=True)
        self._verified.discard(name)
        return True

    def _measure(self) -> int:
        return sum(file.size for file in self._list_files())

    def _list_files(self) -> list[_CachedFile]:
        files = []
        for path in self._directory.iterdir():
            try:
                status = path.stat()
            except FileNotFoundError:
                continue
            files.append(_CachedFile(used_s=status.st_mtime, size=status.st_size, path=path))
        return files

    def _trim(self) -> int:
        """Shrink the disk cache by deleting its least recently used data. Return the remaining size in bytes."""
        files = sorted(self._list_files())
        size = sum(file.size for file in files)
        for file in files:
            if size <= _TRIM_FRACTION * self._bytes_max:
                break
            file.path.unlink(missing_ok=True)
            self._verified.discard(file.path.name)
            size -= file.size
        return size
