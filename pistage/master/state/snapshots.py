"""Snapshots: copies of the state in one file, made while it is in use, and checked part by part when transferred.

Index, term and membership of a snapshot are always read from the file itself, never from its name or another file.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import sqlite3
import tempfile
import threading
from pathlib import Path
from typing import BinaryIO, Final

from pistage import raft
from pistage.core import codec, machine
from pistage.errors import Code, PistageError
from pistage.master.state.checksums import damaged
from pistage.master.state.directories import read_only_uri, sync_directory
from pistage.value import Frozen

PART_BYTES: Final = 1 << 20


class Manifest(Frozen):
    """The parts of a snapshot: the `sha256` of each MiB, in order."""

    index: int
    size: int
    sha256: tuple[str, ...]


class Snapshots:
    """The snapshot that this master offers to others; replaced when a master asks for a newer one."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._lock = threading.Lock()
        shutil.rmtree(directory, ignore_errors=True)  # old snapshots, perhaps of another group
        self._newest: Manifest | None = None

    def offer(self, state_path: Path, index: int) -> Manifest:
        """The manifest of a snapshot at `index` or later. Blocks while it copies the state, if it must make one."""
        with self._lock:
            if self._newest is None or self._newest.index < index:
                self._newest = self._make(state_path)
            return self._newest

    def copy(self, state_path: Path) -> BinaryIO:
        """A new snapshot for a backup. The file has no name, so its space is freed when it is closed."""
        self._directory.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=self._directory, prefix="copy-") as scratch:
            copy_state(state_path, path := Path(scratch) / "state.db", is_durable=False)
            return path.open("rb", buffering=0)

    def part(self, index: int, number: int) -> bytes:
        """One MiB of the snapshot at `index`. PistageError `not_found` once a newer one has replaced it."""
        try:
            with self._path(index).open("rb", buffering=0) as file:
                return os.pread(file.fileno(), PART_BYTES, number * PART_BYTES)
        except FileNotFoundError:
            raise PistageError(Code.NOT_FOUND, f"no snapshot at {index}", hint="ask for the newest one") from None

    def _make(self, state_path: Path) -> Manifest:
        self._directory.mkdir(parents=True, exist_ok=True)
        fresh = self._directory / "new.db"
        fresh.unlink(missing_ok=True)
        index = _copy_checked(state_path, fresh)
        for older in self._directory.glob("[0-9]*.db"):
            older.unlink()
        fresh.replace(self._path(index))
        return manifest_of(self._path(index), index)

    def _path(self, index: int) -> Path:
        return self._directory / f"{index}.db"


def _copy_checked(state_path: Path, to: Path) -> int:
    """Copy the state, check the copy and return its index. DamagedError if the state itself is damaged."""
    try:
        copy_state(state_path, to)
    except sqlite3.DatabaseError as error:
        to.unlink(missing_ok=True)  # it may have filled the disk
        if error.sqlite_errorcode in {sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB}:
            raise damaged(state_path, str(error)) from None
        raise PistageError(Code.STORAGE, f"no snapshot can be made: {error}", hint="is the disk full?") from None
    try:
        return read_position(to).base.index
    except PistageError as error:
        raise damaged(state_path, error.message) from None


def copy_state(state_path: Path, to: Path, *, is_durable: bool = True) -> None:
    """The state as last committed, in one file; the writer goes on meanwhile."""
    db = sqlite3.connect(read_only_uri(state_path), uri=True, isolation_level=None)
    try:
        db.execute("PRAGMA wal_autocheckpoint = 0")
        db.execute("VACUUM INTO ?", (str(to),))
    finally:
        db.close()
    if is_durable:
        with to.open("rb") as file:
            os.fsync(file.fileno())
        sync_directory(to.parent)


def read_position(path: Path) -> raft.SnapInstalled:
    """Index, term, membership and digest of the state in a file. PistageError `storage` if it is damaged."""
    try:
        db = sqlite3.connect(read_only_uri(path), uri=True, isolation_level=None)
        try:
            if db.execute("PRAGMA quick_check(1)").fetchone()[0] != "ok":
                raise sqlite3.DatabaseError("quick_check found a fault")
            position = machine.position(db)
        finally:
            db.close()
        config = raft.Membership.decode(position.membership.encode())
    except (sqlite3.DatabaseError, ValueError) as error:
        raise PistageError(Code.STORAGE, f"{path} is damaged or incomplete: {error}", hint="fetch it again") from None
    return raft.SnapInstalled(
        base=raft.Base(index=position.index, term=position.term, config=config), digest=position.digest
    )


def manifest_of(path: Path, index: int) -> Manifest:
    """The manifest of the snapshot file at `path`."""
    sums = []
    with path.open("rb") as file:
        while part := file.read(PART_BYTES):
            sums.append(hashlib.sha256(part).hexdigest())
    return Manifest(index=index, size=path.stat().st_size, sha256=tuple(sums))


def check_part(manifest: Manifest, number: int, part: bytes) -> None:
    """PistageError `storage` unless the part matches the manifest."""
    if hashlib.sha256(part).hexdigest() != manifest.sha256[number]:
        raise PistageError(Code.STORAGE, f"part {number} of the snapshot is damaged", hint="it is fetched again")


def manifest_to_json(manifest: Manifest) -> object:
    """A manifest as plain JSON values."""
    return codec.to_jsonable(Manifest, manifest)


def manifest_from_json(text: bytes) -> Manifest:
    """The manifest in a JSON text. PistageError for anything else."""
    manifest: Manifest = codec.from_json(Manifest, text)
    return manifest
