"""Copies of output and of blocks in a directory: whether they are whole, and how they are made."""

from __future__ import annotations

import errno
import hashlib
import os
import shutil
from collections import Counter
from pathlib import Path
from typing import Final

from pistage.errors import PistageError
from pistage.master.logs import run_index
from pistage.master.logs.compacted_file import BLOCK_BYTES, SealedFile
from pistage.master.logs.run_index import StreamKey
from pistage.master.state.directories import sync_directory
from pistage.master.state.layout import MasterPath
from pistage.master.state.queries.backup_queries import RunWithOutput
from pistage.value import Frozen
from pistage.wire.bundles import unpack_root

#: The snapshot in a backup.
STATE: Final = "state.backup"
#: The suffix of an empty file in place of the output of a run that lost it while the backup was taken.
DROPPED: Final = ".dropped"


class Unreadable(Frozen, kw_only=False):
    """Output or an artifact that cannot be read, and why."""

    what: str
    why: str

    def __str__(self) -> str:
        return f"{self.what}: {self.why}"


def flaw_of_output(directory: Path, run: RunWithOutput) -> str:
    """Why `directory` does not hold all output of the run; "" if it does. Reads all of it, but not the archive."""
    kept: Counter[StreamKey] = Counter()
    with_gaps: set[StreamKey] = set()
    try:
        for record in run_index.all_records(directory / "index"):
            if not record.is_sound:
                break  # left by a crash; a master cuts it off
            kept[record.key] += record.kept
            with_gaps.update([record.key] if record.gap else [])
        if lacking := sum(max(0, length - kept[key]) for key, (length, _) in run.streams.items()):
            return f"{lacking:,} bytes are missing"
        for key, length in (+kept).items():
            printed = "" if key in with_gaps else run.streams.get(key, (0, ""))[1]
            if not _is_archived(directory, key[0]) and not _is_whole(directory, key, length, printed):
                return f"step {key[1]} of attempt {key[0]} is damaged"
    except PistageError as error:
        return error.message
    except OSError as error:
        return f"{error.filename}: {error.strerror}"
    return ""


def _is_archived(directory: Path, attempt_id: str) -> bool:
    is_here = (directory / attempt_id).exists() or run_index.sealed_path(directory, attempt_id).exists()
    return not is_here and run_index.sealed_file(directory, attempt_id) is not None


def _is_whole(directory: Path, key: StreamKey, length: int, sha256: str) -> bool:
    digest = hashlib.sha256()
    for place in range(0, length, BLOCK_BYTES):
        wanted = min(BLOCK_BYTES, length - place)
        data = run_index.read_bytes(directory, key, place, wanted)
        if len(data) < wanted:
            return False
        digest.update(data)
    return sha256 in {"", digest.hexdigest()}


def try_stubs(directory: Path, *, reads_all: bool) -> None:
    """PistageError unless the archive has the output for which this directory has stubs: its end, or all of it."""
    for path in directory.glob("*.stub"):
        if _is_archived(directory, path.stem):
            file = SealedFile.open(path)
            part, stream = max(file.streams.items(), key=lambda one: one[0])
            file.read(*part, stream.length - 1, 1)
            for part in file.streams if reads_all else ():
                for _ in file.blocks(*part):
                    pass


def block_path(directory: Path, digest: bytes) -> Path:
    """Where a master or a backup in `directory` has a block."""
    return MasterPath.BLOCKS.within(directory) / digest.hex()[:2] / digest.hex()


def whole_block(directory: Path, digest: bytes) -> bytes | None:
    """The content of a block of a master or a backup; None if it is missing or damaged."""
    try:
        data = block_path(directory, digest).read_bytes()
    except OSError:
        return None
    return data if hashlib.sha256(data).digest() == digest else None


def write_block(directory: Path, digest: bytes, data: bytes) -> None:
    """Store a block in `directory`, durably."""
    path = block_path(directory, digest)
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    path.unlink(missing_ok=True)  # a damaged one may be a link to that of another backup
    path.write_bytes(data)
    _sync_file(path)


def blocks_of(packed_root: bytes) -> list[bytes]:
    """The digests of the blocks that a root lists. PistageError `invalid` if it is none."""
    root = unpack_root(packed_root)
    return list(dict.fromkeys(block.digest for block in (*root.contents, *root.entries)))


def copy_file(source: Path | str, target: Path | str) -> None:
    """Copy a file, durably."""
    shutil.copyfile(source, target)
    _sync_file(Path(target))


def link_file(source: Path | str, target: Path | str) -> None:
    """Give a file that never changes a second name, or copy it where the file system cannot do that."""
    try:
        os.link(source, target)
    except OSError:
        copy_file(source, target)


def copy_readable(source: Path, target: Path) -> None:
    """Copy what can be read of a directory, so check the copy afterwards. OSError if the disk is full."""
    for below, _, names in os.walk(source):
        into = target / Path(below).relative_to(source)
        into.mkdir(parents=True, exist_ok=True)
        for name in names:
            try:
                copy_file(Path(below, name), into / name)
            except OSError as error:
                if error.errno in {errno.ENOSPC, errno.EDQUOT}:
                    raise


def sync_tree(directory: Path) -> None:
    """Make the names of all files below a directory durable."""
    for below, _, _ in os.walk(directory):
        sync_directory(Path(below))


def _sync_file(path: Path) -> None:
    with path.open("rb") as file:
        os.fsync(file.fileno())
