"""Artifact and cache blocks on this master's disk: one file per block, named by its SHA-256 digest.

A file's modification time records when an upload last needed the block, which postpones its garbage collection.

Every method is blocking and thread-safe.
"""

from __future__ import annotations

import errno
import itertools
import logging
import os
import re
import threading
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Final

from pistage import platforms
from pistage.errors import Code, PistageError
from pistage.file_status import exists
from pistage.master.state.directories import disk_full, sync_directory
from pistage.wire.block_compression import plain_block

log = logging.getLogger(__name__)

DIGEST: Final = re.compile(r"[0-9a-f]{64}")
_WRITTEN_MAX: Final = 100_000  # digests kept for `take_written`; further blocks are left to the next directory scan
_UNFINISHED: Final = "unfinished"  # the subdirectory for files that are still being written
_FULL: Final = (errno.ENOSPC, errno.EDQUOT)


class BlockFiles:
    """Stores blocks of artifact and cache data on this master's disk, one file per block, in `directory`.

    A file gets its final name only after it is complete and synced to disk.
    """

    def __init__(self, directory: Path, refuse_unless_space: Callable[[], None]) -> None:
        self._directory = directory
        self._refuse_unless_space = refuse_unless_space
        # Prevents two races: deleting a block between reporting it as present and renewing its timestamp, and deleting
        # an intact block that has just replaced a damaged one.
        self._removing = threading.Lock()
        self._numbers = itertools.count()
        self._written: list[bytes] = []
        self.damaged: set[bytes] = set()  # blocks that `read` has deleted, until they are fetched again

    def open(self) -> None:
        """Create the directory, and delete incomplete files left by a previous process."""
        (self._directory / _UNFINISHED).mkdir(mode=0o700, parents=True, exist_ok=True)
        sync_directory(self._directory)
        for path in (self._directory / _UNFINISHED).iterdir():
            path.unlink()

    def write(self, digest: bytes, data: bytes) -> None:
        """Store a block durably, in the form in which it is given: plain or compressed.

        Raises PistageError `invalid` if `data` does not match the digest, or `storage` if the disk is full.
        """
        if plain_block(digest, data) is None:
            raise PistageError(Code.INVALID, "the block was damaged in transit", hint="send it again")
        if self.renew([digest]) and self.read(digest) is not None:  # an intact copy is already here
            return
        self._refuse_unless_space()
        path = self._path(digest)
        unfinished = self._directory / _UNFINISHED / str(next(self._numbers))
        try:
            self._write_and_rename(digest, data, unfinished=unfinished, path=path)
            sync_directory(path.parent)
        except OSError as error:
            raise disk_full() if error.errno in _FULL else _failed(path, error) from None

    def _write_and_rename(self, digest: bytes, data: bytes, *, unfinished: Path, path: Path) -> None:
        """Write and sync the file `unfinished`, then rename it to `path`. Delete it if anything fails."""
        try:
            with unfinished.open("xb", buffering=0) as file:
                _write_all(file.fileno(), data)
                platforms.sync_file(file.fileno())
            self._create_directory(path.parent)
            with self._removing:
                unfinished.replace(path)
                if len(self._written) < _WRITTEN_MAX:
                    self._written.append(digest)
        except BaseException:
            unfinished.unlink(missing_ok=True)
            raise

    def read(self, digest: bytes, as_stored: bool = False) -> bytes | None:
        """Return the content of a block, or None if it is not on this disk. With `as_stored`, it may be compressed.

        A damaged block is deleted, so that a copy from another master can replace it.
        """
        path = self._path(digest)
        try:
            with path.open("rb") as file:
                for _ in range(2):  # read twice before concluding that it is damaged
                    file.seek(0)
                    data = file.read()
                    plain = plain_block(digest, data)
                    if plain is not None:
                        return data if as_stored else plain
                is_removed = self._remove(path, file)
        except FileNotFoundError:
            return None
        except OSError as error:
            log.error("%s cannot be read: %s", path, error.strerror)
            return None
        if not is_removed:  # a new copy has just replaced the damaged file
            return self.read(digest, as_stored)
        self.damaged.add(digest)
        log.error("%s was damaged and has been removed; another master may have a copy", path)
        return None

    def _remove(self, path: Path, opened: BinaryIO) -> bool:
        """Delete a file of artifact or cache data, unless another file has since replaced it at `path`.

        `opened` is an open handle of the file to delete. Returns whether the file was deleted.
        """
        with self._removing:
            if not os.path.samestat(os.fstat(opened.fileno()), path.stat()):
                return False
            path.unlink()
            return True

    def renew(self, digests: Collection[bytes]) -> list[bytes]:
        """Check which of these blocks are on this disk, and return their digests.

        Each block that is found is timestamped as newly uploaded, which postpones its garbage collection.
        """
        found = []
        for digest in digests:
            with self._removing:
                try:
                    os.utime(self._path(digest))
                except OSError:
                    continue
            found.append(digest)
        return found

    def take_written(self) -> list[bytes]:
        """Return the digests of the blocks that were stored since the previous call."""
        with self._removing:
            written, self._written = self._written, []
        return written

    def listed(self, after: str, count: int) -> tuple[list[bytes], str]:
        """List the block directories that follow the one named `after`, until at least `count` blocks are found.

        A block directory is named by the first two hex digits of its blocks, from "00" to "ff". Pass "" to start at the
        first. Returns the digests and the name of the last directory, which is "" if no more follow.
        """
        found: list[bytes] = []
        for name in sorted(path.name for path in self._directory.glob("[0-9a-f][0-9a-f]") if path.name > after):
            found += map(bytes.fromhex, filter(DIGEST.fullmatch, os.listdir(self._directory / name)))  # noqa: PTH208 - no `Path` per block
            if len(found) >= count:
                return found, name
        return found, ""

    def present(self, digests: Collection[bytes]) -> list[bytes]:
        """Return the digests of the blocks that are on this disk, without changing their timestamps."""
        return [digest for digest in digests if exists(self._path(digest))]

    def remove(self, digests: Collection[bytes], before_s: float) -> tuple[int, dict[bytes, float]]:
        """Delete those of the blocks that no upload has needed since the Unix time `before_s`.

        Returns the number of deleted blocks, and when each of the remaining blocks was last needed.
        """
        removed = 0
        remaining = {}
        for digest in digests:
            path = self._path(digest)
            with self._removing, suppress(FileNotFoundError):
                needed_s = path.stat().st_mtime
                if needed_s < before_s:
                    path.unlink()
                    removed += 1
                else:
                    remaining[digest] = needed_s
        return removed, remaining

    def _create_directory(self, directory: Path) -> None:
        """Create one of the 256 block directories on first use, because most masters store few files or none."""
        with suppress(FileExistsError):
            directory.mkdir(mode=0o700)
            sync_directory(self._directory)

    def _path(self, digest: bytes) -> Path:
        name = digest.hex()
        return self._directory / name[:2] / name


def _write_all(fd: int, data: bytes) -> None:
    rest = memoryview(data)
    while rest:
        rest = rest[os.write(fd, rest) :]


def _failed(path: Path, error: OSError) -> PistageError:
    return PistageError(Code.STORAGE, f"{path} cannot be written: {error.strerror}", hint="check the master's disk")
