"""Snapshots: single-file copies of the live state database, for other masters and for backups.

A transfer takes three steps:

1. `Snapshots.prepare` finds or creates a snapshot that is recent enough, and returns its `Manifest`.
2. `Snapshots.part` returns each 1 MiB chunk, which the receiver verifies against the manifest with `write_part`.
3. `Snapshots.release` allows the snapshot to be deleted.

A snapshot's index, term and membership are always read from the file itself, never from its name or another file.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import shutil
import sqlite3
import time
from collections.abc import Generator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Final

from pistage import platforms, raft
from pistage.background import run_in_thread, wait_at_most
from pistage.core import codec, limits, machine
from pistage.core.machine.history import details
from pistage.errors import Code, PistageError
from pistage.master.state import page_copy
from pistage.master.state.checksums import damaged, open_read_only
from pistage.master.state.directories import read_only_uri, sync_directory
from pistage.master.state.progress import ProgressLog
from pistage.value import Frozen, Mutable, field

PART_BYTES: Final = page_copy.PART_BYTES
#: A snapshot is deleted after this time without a request.
UNUSED_S = 300.0
#: Copies of the state leave this much disk space free, so that the Raft log and the state can still be written.
RESERVE_BYTES = 64 * limits.MIB
_EXPANDED_AT_ONCE: Final = 100
# Selects the compacted runs that still have logs or artifacts.
_RUNS_TO_EXPAND: Final = """
SELECT id FROM run JOIN compacted_run ON run_id = id
WHERE output_dropped_at IS NULL OR id IN (SELECT run_id FROM artifact) ORDER BY id
"""


class Manifest(Frozen):
    """Describes a snapshot for transfer: its Raft index, its size, and the SHA-256 of each 1 MiB chunk."""

    index: int
    size: int
    sha256: tuple[str, ...]


class SnapshotProgress(Frozen):
    """The progress of a snapshot that is being created. `total_bytes` is an estimate."""

    done_bytes: int
    total_bytes: int


class _Copy(Mutable):
    """One snapshot, from the request to its deletion.

    It is requested, then `is_started`, and finally `has_ended` with either a `manifest` or an `error`.
    """

    source: Path
    users: set[str] = field(default_factory=set)
    last_used_s: float = field(default_factory=time.monotonic)
    is_started: bool = False
    done_bytes: int = 0
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    manifest: Manifest | None = None
    error: PistageError | None = None

    @property
    def has_ended(self) -> bool:
        return self.ended.is_set()

    @property
    def is_expired(self) -> bool:
        return time.monotonic() - self.last_used_s >= UNUSED_S

    @property
    def is_abandoned(self) -> bool:
        return not self.users or self.is_expired

    def manifest_including(self, index: int) -> Manifest | None:
        """Return the manifest if the snapshot is ready and includes the Raft log entry `index`, or else None."""
        if self.manifest is not None and self.manifest.index >= index:
            return self.manifest
        return None


class Snapshots:
    """Creates snapshots in the background, one at a time, and shares them between requests. Run `serve` meanwhile.

    A user is any string that identifies one transfer across its retries. A snapshot is deleted when all its users have
    called `release`, or after `UNUSED_S` without a call of `prepare` or `part`.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        shutil.rmtree(directory, ignore_errors=True)  # remove old snapshots, which may be from another cluster
        self._copies: list[_Copy] = []  # oldest first; only the last one can be unfinished
        self._changed = asyncio.Event()
        self._is_stopping = False

    async def prepare(
        self, state_path: Path, index: int, user: str, *, wait_s: float | None = None
    ) -> Manifest | SnapshotProgress:
        """Return the manifest of the oldest snapshot at the applied `index` or later, creating one if necessary.

        If the snapshot is not ready within `wait_s`, return the progress instead. The work continues, also if the
        caller is cancelled. Raise PistageError `storage` if it fails, or DamagedError if the state is corrupt.
        """
        copy = self._register_user(state_path, index, user)
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                while copy.manifest_including(index) is None:
                    await wait_at_most(copy.ended, UNUSED_S / 2)
                    # This keeps the snapshot from counting as unused. If it has turned out too old, another is started.
                    copy = self._register_user(state_path, index, user)
        if (manifest := copy.manifest_including(index)) is not None:
            return manifest
        return SnapshotProgress(
            done_bytes=copy.done_bytes, total_bytes=max(copy.done_bytes, page_copy.size_of(state_path))
        )

    def part(self, index: int, number: int) -> bytes:
        """Return a 1 MiB chunk of the snapshot at `index`. Call this in a thread.

        Raise PistageError `not_found` if the snapshot has been deleted.
        """
        for copy in tuple(self._copies):
            if copy.manifest is not None and copy.manifest.index == index:
                copy.last_used_s = time.monotonic()
                with suppress(FileNotFoundError), self.path_of(index).open("rb", buffering=0) as file:
                    return os.pread(file.fileno(), PART_BYTES, number * PART_BYTES)
        raise PistageError(Code.NOT_FOUND, f"no snapshot at {index}", hint="ask for the newest one")

    def expand(self, index: int, to: Path) -> bool:
        """Run `expand_in_batches` to its end, and return whether it has written `to`."""
        return sum(self.expand_in_batches(index, to)) > 0

    def expand_in_batches(self, index: int, to: Path) -> Generator[int]:
        """Copy the snapshot at `index` to `to`, and uncompact the runs with logs or artifacts. Iterate in a thread.

        The details of old runs are stored compressed ("compacted"), and clients of earlier releases cannot read them.

        Yield the size of each batch of runs. If no run needs this, nothing is copied. Raise PistageError `storage` if
        the disk has no room.
        """
        source = self.path_of(index)
        with closing(open_read_only(source)) as db:
            runs = db.execute(_RUNS_TO_EXPAND).fetchall()
            if not runs:
                return
        refuse_unless_copy_fits(source)
        try:
            shutil.copyfile(source, to)
            with closing(sqlite3.connect(to, check_same_thread=False)) as db:
                db.executescript("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF")
                for start in range(0, len(runs), _EXPANDED_AT_ONCE):
                    # Cap the file's size, so that SQLite fails with SQLITE_FULL before it uses the reserve.
                    room = to.stat().st_size + shutil.disk_usage(self._directory).free - RESERVE_BYTES
                    _auto_vacuum, _pages, _free_pages, page_bytes = page_copy.read_layout(db)
                    db.execute(f"PRAGMA max_page_count = {max(1, room // page_bytes)}")
                    batch = runs[start : start + _EXPANDED_AT_ONCE]
                    for (run_id,) in batch:
                        details.unpack(db, run_id)
                    db.commit()
                    yield len(batch)
        except (OSError, sqlite3.DatabaseError) as error:
            if getattr(error, "sqlite_errorcode", None) != sqlite3.SQLITE_FULL:
                raise _copy_error(source, error) from None
            raise PistageError(
                Code.STORAGE,
                "this client needs an uncompacted copy of the state, for which the master's disk has no room",
                hint="free some space there, or upgrade Pistage on this machine to the version of the masters",
            ) from None

    def path_of(self, index: int) -> Path:
        """Return the path of the snapshot at `index`."""
        return self._directory / f"{index}.db"

    def private_path(self, user: str) -> Path:
        """Return a path for a temporary file of `user`, which must delete it."""
        return self._directory / f"{user}.private"

    def release(self, user: str) -> None:
        """Note that `user` is done with its snapshot, if it has one."""
        for copy in self._copies:
            copy.users.discard(user)
        self._changed.set()

    async def serve(self) -> None:
        """Create the requested snapshots and delete the unused ones, until cancelled. Then delete all of them."""
        try:
            async with asyncio.TaskGroup() as group:
                try:
                    await self._create_and_delete(group)
                finally:
                    self._is_stopping = True  # interrupts the thread, which the group waits for
        finally:
            await run_in_thread(partial(shutil.rmtree, self._directory, ignore_errors=True))

    async def _create_and_delete(self, group: asyncio.TaskGroup) -> None:
        while True:
            self._changed.clear()
            await self._delete_abandoned()
            if self._copies and not self._copies[-1].is_started:
                newest = self._copies[-1]
                newest.is_started = True
                group.create_task(self._create(newest))
            timeout_s = UNUSED_S / 10 if self._copies else None  # without snapshots, nothing can expire
            await wait_at_most(self._changed, timeout_s)

    def _first_abandoned(self) -> _Copy | None:
        for copy in self._copies:
            if copy.has_ended and copy.is_abandoned:
                return copy
        return None

    async def _delete_abandoned(self) -> None:
        while copy := self._first_abandoned():
            self._copies.remove(copy)
            if copy.manifest is not None:
                await run_in_thread(partial(self.path_of(copy.manifest.index).unlink, missing_ok=True))

    def _register_user(self, state_path: Path, index: int, user: str) -> _Copy:
        """Register `user` with a snapshot for the entry `index`, and return that snapshot.

        If the snapshot that `user` was waiting for has failed, raise its error instead.
        """
        if self._is_stopping:
            raise PistageError(Code.UNAVAILABLE, "this master is stopping", hint="try another master")
        error = next((copy.error for copy in self._copies if copy.error and user in copy.users), None)
        self.release(user)  # also wakes `serve`, which starts the new snapshot if one is requested below
        if error is not None:
            raise error
        copy = self._find_or_request(state_path, index)
        copy.users.add(user)
        copy.last_used_s = time.monotonic()
        return copy

    def _find_or_request(self, state_path: Path, index: int) -> _Copy:
        """Return the first snapshot that includes the entry `index`, or may do so because it is unfinished."""
        for copy in self._copies:
            if not copy.has_ended or copy.manifest_including(index) is not None:
                return copy
        requested = _Copy(source=state_path)
        self._copies.append(requested)
        return requested

    async def _create(self, copy: _Copy) -> None:
        unfinished_path = self._directory / "new.db"
        try:
            manifest = await run_in_thread(self._write_file, copy, unfinished_path)
            unfinished_path.replace(self.path_of(manifest.index))
            copy.manifest = manifest
        except (PistageError, OSError, sqlite3.DatabaseError) as error:
            copy.error = _copy_error(copy.source, error)
            # An incomplete copy may have filled the disk.
            await run_in_thread(partial(unfinished_path.unlink, missing_ok=True))
        copy.ended.set()
        self._changed.set()

    def _write_file(self, copy: _Copy, to: Path) -> Manifest:
        progress = ProgressLog("creating a snapshot")
        size = page_copy.size_of(copy.source)

        def report(done_bytes: int) -> bool:
            """Record the progress, and return whether to abort the copy."""
            copy.done_bytes = done_bytes
            progress.report(done_bytes, size)
            return self._is_stopping or copy.is_expired

        self._directory.mkdir(parents=True, exist_ok=True)
        refuse_unless_copy_fits(copy.source)
        index, hashes = page_copy.copy_verified(copy.source, to, report)
        return Manifest(index=index, size=to.stat().st_size, sha256=hashes)


def refuse_unless_copy_fits(state_path: Path) -> None:
    """Raise PistageError `storage` if the state's disk has no room for a copy of it."""
    needed = page_copy.copy_bytes(state_path) + RESERVE_BYTES
    free = shutil.disk_usage(state_path.parent).free
    if free < needed:
        raise PistageError(
            Code.STORAGE,
            f"cannot create a snapshot: it needs {needed // limits.MIB:,} MiB, but {free // limits.MIB:,} MiB are free",
            hint="free some space on the master's disk",
        )


def _copy_error(state_path: Path, error: Exception) -> PistageError:
    if isinstance(error, PistageError):
        return error
    if getattr(error, "sqlite_errorcode", None) in {sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB}:
        return damaged(state_path, str(error))
    return PistageError(Code.STORAGE, f"cannot create a snapshot: {error}", hint="is the disk full?")


def copy_state(state_path: Path, to: Path, *, is_durable: bool = True) -> None:
    """Rebuild the last committed state in a single file, without blocking the writer."""
    page_copy.rebuild(state_path, to, report=lambda done_bytes: False)  # returning True would abort the copy
    if is_durable:
        with to.open("rb") as file:
            platforms.sync_file(file.fileno())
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


def check_part(manifest: Manifest, number: int, part: bytes) -> None:
    """Raise PistageError `storage` unless a snapshot chunk matches its checksum in the manifest."""
    if hashlib.sha256(part).hexdigest() != manifest.sha256[number]:
        raise PistageError(Code.STORAGE, f"part {number} of the snapshot is damaged", hint="it will be fetched again")


def write_part(manifest: Manifest, number: int, part: bytes, fd: int) -> None:
    """Verify a snapshot chunk like `check_part`, and write it to its place in the file `fd`."""
    check_part(manifest, number, part)
    written = 0
    while written < len(part):
        written += os.pwrite(fd, part[written:], number * PART_BYTES + written)


def has_part(manifest: Manifest, number: int, fd: int) -> bool:
    """Return whether the file `fd` already holds an intact chunk of the snapshot."""
    return hashlib.sha256(os.pread(fd, PART_BYTES, number * PART_BYTES)).hexdigest() == manifest.sha256[number]


def answer_from_json(text: bytes) -> Manifest | SnapshotProgress:
    """Parse another master's result of `Snapshots.prepare`. Raise PistageError if it is invalid."""
    with suppress(PistageError):
        progress: SnapshotProgress = codec.from_json(SnapshotProgress, text)
        return progress
    return manifest_from_json(text)


def manifest_from_json(text: bytes) -> Manifest:
    """Parse a snapshot manifest from JSON. Raise PistageError if it is invalid."""
    manifest: Manifest = codec.from_json(Manifest, text)
    return manifest
