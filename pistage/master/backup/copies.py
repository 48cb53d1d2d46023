"""Copies and verifies the run logs and content blocks in a backup or a master's data directory."""

from __future__ import annotations

import errno
import hashlib
import os
import shutil
from collections import Counter
from pathlib import Path
from typing import Final

from pistage import platforms
from pistage.errors import PistageError
from pistage.file_status import exists
from pistage.master.logs import run_index
from pistage.master.logs.compacted_file import BLOCK_BYTES, CompactedFile
from pistage.master.logs.run_index import StreamKey
from pistage.master.state.directories import sync_directory
from pistage.master.state.layout import MasterPath
from pistage.master.state.queries.backup_queries import RunWithOutput
from pistage.value import Frozen
from pistage.wire.block_compression import plain_block
from pistage.wire.bundles import unpack_root

#: The file name of the state snapshot in a backup.
STATE: Final = "state.backup"
#: The suffix of an empty marker file for a run whose logs were deleted while the backup was being taken.
DROPPED: Final = ".dropped"
DISK_FULL: Final = frozenset({errno.ENOSPC, errno.EDQUOT})
_ANY_DIGEST: Final = ""


class UnreadableItem(Frozen, kw_only=False):
    """A run's logs or an artifact that could not be read, with the reason."""

    what: str
    why: str

    def __str__(self) -> str:
        return f"{self.what}: {self.why}"


def verify_logs(directory: Path, run: RunWithOutput) -> str:
    """Verify a run's logs in `directory`, and return a description of the problem, or "" if they are complete.

    A "stream" is the stdout or stderr of one step. The directory's index says how many bytes of each stream are stored,
    and `run.streams` has the length and digest that each stream should have. This reads all local logs, but not the
    archive.
    """
    stored_bytes: Counter[StreamKey] = Counter()
    with_gaps: set[StreamKey] = set()
    try:
        for record in run_index.all_records(directory / "index"):
            if not record.is_sound:
                break  # incomplete record left by a crash; a master truncates it
            stored_bytes[record.key] += record.kept
            if record.gap:
                with_gaps.add(record.key)
        missing_bytes = sum(max(0, length - stored_bytes[key]) for key, (length, _) in run.streams.items())
        if missing_bytes:
            return f"{missing_bytes:,} bytes are missing"
        for key, length in stored_bytes.items():
            attempt_id, step, _stream = key
            if length <= 0 or _is_archived(directory, attempt_id):
                continue
            if not _is_whole(directory, key, length, _expected_digest(run, key, has_gaps=key in with_gaps)):
                return f"step {step} of attempt {attempt_id} is damaged"
    except PistageError as error:
        return error.message
    except OSError as error:
        return f"{error.filename}: {error.strerror}"
    return ""


def _expected_digest(run: RunWithOutput, key: StreamKey, *, has_gaps: bool) -> str:
    """Return the SHA-256 that the stored bytes of a stream must have, or `_ANY_DIGEST` if it is unknown."""
    # The recorded digest covers all that the step printed, so it cannot match a stream with gaps, which lacks some.
    if key not in run.streams or has_gaps:
        return _ANY_DIGEST
    _length, sha256 = run.streams[key]
    return sha256


def _is_archived(directory: Path, attempt_id: str) -> bool:
    """Return whether `directory` has no logs of an attempt, only the stub that points to them in the archive."""
    is_here = exists(directory / attempt_id) or exists(run_index.compacted_path(directory, attempt_id))
    return not is_here and run_index.open_compacted(directory, attempt_id) is not None


def _is_whole(directory: Path, key: StreamKey, length: int, sha256: str) -> bool:
    """Return whether a stream has `length` readable bytes with the digest `sha256`."""
    digest = hashlib.sha256()
    for place in range(0, length, BLOCK_BYTES):
        wanted = min(BLOCK_BYTES, length - place)
        data = run_index.read_bytes(directory, key, place, wanted)
        if len(data) < wanted:
            return False
        digest.update(data)
    return sha256 in {_ANY_DIGEST, digest.hexdigest()}


def verify_archived_logs(directory: Path, *, reads_all: bool) -> None:
    """Check that the archive still has a run's logs, and raise PistageError if not.

    `directory` is the run's log directory, whose `.stub` files point to the archived files. Only the end of each
    archived file is read, unless `reads_all` is set.
    """
    for path in directory.glob("*.stub"):
        if _is_archived(directory, path.stem):
            file = CompactedFile.open(path)
            _read_last_byte(file)
            if reads_all:
                _read_every_block(file)


def _read_last_byte(file: CompactedFile) -> None:
    step, stream = max(file.streams)
    file.read(step, stream, offset=file.streams[step, stream].length - 1, length=1)


def _read_every_block(file: CompactedFile) -> None:
    for step, stream in file.streams:
        for _ in file.blocks(step, stream):
            pass  # reading raises if the block is missing or damaged


def block_path(directory: Path, digest: bytes) -> Path:
    """Return the path of a content block in a master's data directory or a backup."""
    return MasterPath.BLOCKS.within(directory) / digest.hex()[:2] / digest.hex()


def read_verified_block(directory: Path, digest: bytes, *, as_stored: bool = False) -> bytes | None:
    """Read a content block from a data directory or a backup. Return None if it is missing or corrupt.

    The block is decompressed, unless `as_stored` is set.
    """
    try:
        data = block_path(directory, digest).read_bytes()
    except OSError:
        return None
    plain = plain_block(digest, data)
    return data if plain and as_stored else plain


def write_block(directory: Path, digest: bytes, data: bytes) -> None:
    """Write a content block to `directory` and sync it to disk."""
    path = block_path(directory, digest)
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    path.unlink(missing_ok=True)  # a corrupt block may be a hard link into a backup
    path.write_bytes(data)
    sync_file(path)


def blocks_of(packed_root: bytes) -> list[bytes]:
    """Return the digests of the blocks listed in a bundle's root block.

    A bundle is an artifact or a cache. It is stored as content blocks, and its root block lists the other blocks.
    Raise PistageError `invalid` if the data is not a root block.
    """
    root = unpack_root(packed_root)
    return list(dict.fromkeys(block.digest for block in (*root.contents, *root.entries)))


def copy_file(source: Path | str, target: Path | str) -> None:
    """Copy a file and sync the copy to disk."""
    shutil.copyfile(source, target)
    sync_file(Path(target))


def link_file(source: Path | str, target: Path | str) -> None:
    """Hard-link an immutable file, or copy it if the file system cannot link it."""
    try:
        os.link(source, target)
    except OSError:
        copy_file(source, target)


def copy_readable(source: Path, target: Path) -> None:
    """Copy the readable files of a directory and skip the others, so the caller must verify the copy.

    Raise OSError if the disk is full.
    """
    for below, _, names in os.walk(source):
        into = target / Path(below).relative_to(source)
        into.mkdir(parents=True, exist_ok=True)
        for name in names:
            try:
                copy_file(Path(below, name), into / name)
            except OSError as error:
                if error.errno in DISK_FULL:
                    raise


def sync_tree(directory: Path) -> None:
    """Sync a directory and all its subdirectories, so that their entries survive a crash."""
    for below, _, _ in os.walk(directory):
        sync_directory(Path(below))


def sync_file(path: Path) -> None:
    with path.open("r+b" if platforms.IS_WINDOWS else "rb") as file:  # Windows syncs only a writable file
        platforms.sync_file(file.fileno())
