"""Raft snapshots: single-file copies of the live state database, verified chunk by chunk during transfer.

A snapshot's index, term and membership are always read from the file itself, never from its name or another file.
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
    """Describes a snapshot for transfer: its Raft index, its size, and the SHA-256 of each 1 MiB chunk."""

    index: int
    size: int
    sha256: tuple[str, ...]


class Snapshots:
    """Creates and serves snapshots of the state database, which other masters fetch to catch up.

    The current snapshot is replaced when a master needs a newer one.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._lock = threading.Lock()
        shutil.rmtree(directory, ignore_errors=True)  # remove old snapshots, which may be from another cluster
        self._newest: Manifest | None = None

    def offer(self, state_path: Path, index: int) -> Manifest:
        """Prepare a state snapshot for another master to download, and return its size and checksums.

        The snapshot covers the Raft log at least up to `index`. If the existing snapshot is older, this call blocks
        while a new snapshot is created.
        """
        with self._lock:
            if self._newest is None or self._newest.index < index:
                self._newest = self._make(state_path)
            return self._newest

    def copy(self, state_path: Path) -> BinaryIO:
        """Create a snapshot for a backup and return it as an open file.

        The file is unlinked, so closing it frees its space.
        """
        self._directory.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=self._directory, prefix="copy-") as scratch:
            copy_state(state_path, path := Path(scratch) / "state.db", is_durable=False)
            return path.open("rb", buffering=0)

    def part(self, index: int, number: int) -> bytes:
        """Return a 1 MiB chunk of the snapshot at `index`.

        Raise PistageError `not_found` if a newer snapshot has replaced it.
        """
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
    """Copy the state database to the path `to`, verify the copy, and return the copy's Raft log index.

    Raise DamagedError if the original database is corrupt.
    """
    try:
        copy_state(state_path, to)
    except sqlite3.DatabaseError as error:
        to.unlink(missing_ok=True)  # the partial copy may have filled the disk
        if error.sqlite_errorcode in {sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB}:
            raise damaged(state_path, str(error)) from None
        raise PistageError(Code.STORAGE, f"cannot create a snapshot: {error}", hint="is the disk full?") from None
    try:
        return read_position(to).base.index
    except PistageError as error:
        raise damaged(state_path, error.message) from None


def copy_state(state_path: Path, to: Path, *, is_durable: bool = True) -> None:
    """Copy the last committed state into a single file, without blocking the writer."""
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
    """Return the index, term, membership and digest of the state in a file.

    Raise PistageError `storage` if it is corrupt.
    """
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
    """Describe the snapshot file at `path` for transfer to another master: its Raft log `index`, its size, and the
    SHA-256 of each chunk.
    """
    sums = []
    with path.open("rb") as file:
        while part := file.read(PART_BYTES):
            sums.append(hashlib.sha256(part).hexdigest())
    return Manifest(index=index, size=path.stat().st_size, sha256=tuple(sums))


def check_part(manifest: Manifest, number: int, part: bytes) -> None:
    """Raise PistageError `storage` unless a snapshot chunk matches its checksum in the manifest."""
    if hashlib.sha256(part).hexdigest() != manifest.sha256[number]:
        raise PistageError(Code.STORAGE, f"part {number} of the snapshot is damaged", hint="it will be fetched again")


def manifest_to_json(manifest: Manifest) -> object:
    """Convert a snapshot manifest to JSON-compatible values."""
    return codec.to_jsonable(Manifest, manifest)


def manifest_from_json(text: bytes) -> Manifest:
    """Parse a snapshot manifest from JSON. Raise PistageError if it is invalid."""
    manifest: Manifest = codec.from_json(Manifest, text)
    return manifest
