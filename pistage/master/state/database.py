"""The SQLite database of the replicated state, `state.db`.

`StateDatabase` is the only writer. It applies committed Raft entries in batches, one transaction for each. `apply`
blocks, but `prepare` can first do most of its work in short slices on the event loop. Any asyncio task can read the
database through `Reader`, which lends out `Snapshot` views.

Two logs are involved: the Raft log, and SQLite's write-ahead log (WAL). `PageChecksums` keeps a checksum of every page
of the database file. A checkpoint changes that file, so the writer opens, checkpoints and closes the database through
`PageChecksums`. Its `log_bytes` is the size of the WAL.
"""

from __future__ import annotations

import asyncio
import copy
import json
import logging
import sqlite3
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, closing, contextmanager
from enum import Enum, auto
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from pistage import platforms, raft
from pistage.core import limits, machine
from pistage.core.commands import AuditEntry, Command, TurnBack
from pistage.core.machine import Outcome, Subject
from pistage.errors import Code, PistageError
from pistage.file_status import exists
from pistage.master.state import unpacked_runs
from pistage.master.state.checksums import PageChecksums, damaged, is_disk_full, open_error, open_read_only
from pistage.master.state.digests import next_digest
from pistage.master.state.directories import disk_full, sync_directory
from pistage.master.state.page_copy import INCREMENTAL, read_layout, size_of
from pistage.master.state.progress import ProgressLog
from pistage.master.state.read_connection import LoopTurn, ReadConnection
from pistage.master.state.step_budget import OverBudgetError, StepBudget
from pistage.value import Frozen, Mutable, field, replace
from pistage.wire.entries import unpack_entry

log = logging.getLogger(__name__)

_SQLITE_MIN = (3, 35)  # the first version with `RETURNING`
_CHECKPOINT_BYTES = 8 << 20  # WAL growth that triggers a checkpoint
_CHECKPOINT_ENTRIES = 2_000
_SPACE_RETRY_S = 1.0
_FREE_PAGES_MIN = 1_000  # fewer are not worth a vacuum
_VACUUM_STEP_PAGES = 1_000
_VACUUM_STEP_S = 0.02
_STEPS_PER_REPORT = 100_000  # instructions of SQLite's virtual machine between two progress reports
_SMALL_ENTRY_BYTES = 16 * limits.KIB
_UNWRITTEN_PAGES = 4_000  # dirty pages in a transaction before SQLite spills some ahead of the commit
_READERS = 4  # read connections, each with a thread for long queries; further reads wait


class AppliedBatch(Frozen, kw_only=False):
    """The result of applying a batch of Raft entries: each entry's outcome, and the state digest after it."""

    outcomes: list[Outcome]
    digests: tuple[bytes, ...]


class VacuumResult(Enum):
    """What remains to be done after a step of `StateDatabase.vacuum`."""

    DONE = auto()
    UNFINISHED = auto()
    BLOCKED = auto()  # by a reader or a full disk
    NEEDS_REBUILD = auto()  # the file of an earlier release is half empty, and cannot shrink in place


class _ClusterSettings(NamedTuple):
    """The values in the state that `StateDatabase` also keeps in attributes of the same names."""

    command_version: int
    log_forgotten_to: int


class _OpenBatch(Mutable, kw_only=False):
    """A batch of Raft entries whose transaction is not yet committed."""

    position: machine.Position  # in the Raft log, after the entries that have been applied so far
    outcomes: list[Outcome] = field(default_factory=list)  # one for each of these entries
    digests: list[bytes] = field(default_factory=list)
    final_settings: _ClusterSettings | None = None  # None until only the commit remains


class StateDatabase:
    """Applies committed Raft entries to `state.db`. Not thread-safe: use it from one thread at a time."""

    def __init__(self, path: Path, *, membership: str = "") -> None:
        """Open the state database, or create it with the initial `membership`.

        Raise DamagedError if it is corrupt, or PistageError `storage` for other failures.
        """
        _require_recent_sqlite()
        self.path = path
        self._is_stopping = threading.Event()
        self._checksums = PageChecksums(path)
        damage_marker = _damage_marker_path(path)
        if exists(damage_marker):
            raise damaged(path, damage_marker.read_text(encoding="utf-8").strip())
        try:
            self._verify_files()
            # No timeout: there is no other writer, and a checkpoint must not wait for a reader.
            self._db = self._checksums.opened(timeout_s=0, cached_statements=512)
            self._configure()
            self._migrate()
            self.position = machine.position(self._db)
        except sqlite3.DatabaseError as error:
            raise open_error(path, error) from None
        self._budget = StepBudget(self._db)  # interrupts SQL in `prepare` that would block the event loop for too long
        self._prepared: _OpenBatch | None = None  # the transaction that `prepare` has left open for `apply`
        self.durable_index = 0  # Raft log entries up to this index are not needed for recovery
        if not self.position.membership:
            self.position = replace(self.position, membership=membership)
        self.command_version = machine.command_version(self._db)
        self.log_forgotten_to = machine.log_forgotten_to(self._db)  # older Raft log entries must be deleted
        # The next checkpoint is due at this size of the WAL (`_checksums.log_bytes`), or at this Raft log index.
        self._checkpoint_at_bytes = 0
        self._checkpoint_at_index = 0
        self._is_vacuuming = False
        self.checkpoint()

    @classmethod
    def open_fetched(cls, path: Path) -> StateDatabase:
        """Open a state that was fetched from another master.

        Raise DamagedError if the file is missing, instead of creating it.
        """
        if not exists(path):
            raise damaged(path, "it was fetched from another master, but the file is missing")
        return cls(path)

    def prepare(self, entries: Sequence[raft.Entry], slice_s: float) -> bool:
        """Apply Raft entries without committing, in slices that are short enough to run on the event loop.

        Each call works for about `slice_s` seconds, and returns True if another call is needed. After a call returns
        False, call `apply` with the same entries to commit the work.

        If an entry is large, is slow or hits a full disk, the work is rolled back, and `apply` redoes the whole batch.
        Other errors are raised as in `apply`.
        """
        if self._prepared is None and any(len(entry.payload) > _SMALL_ENTRY_BYTES for entry in entries):
            return False
        until_s = time.monotonic() + slice_s
        try:
            if self._prepared is None:
                self._prepared = self._begin_batch(temp_store="MEMORY")  # writing to a file could block the event loop
            batch = self._prepared
            for entry in entries[len(batch.outcomes) :]:  # continue after the entries of earlier calls
                with self._budget.enforced():
                    self._add_to_batch(batch, entry)
                if time.monotonic() > until_s and entry is not entries[-1]:
                    return True
            batch.final_settings = self._finish_batch(batch)
        except BaseException as error:
            self._roll_back()
            # Leave these cases to `apply`, which has no step budget and waits for free space.
            is_full = isinstance(error, sqlite3.OperationalError) and is_disk_full(error, self.path)
            if not (is_full or isinstance(error, OverBudgetError)):
                raise
        return False

    def apply(self, entries: Sequence[raft.Entry]) -> AppliedBatch:
        """Apply committed entries and store the new log position, in one transaction.

        This waits while the disk is full, because committed entries cannot be rejected. Raise PistageError `storage` if
        `stop_waiting_for_space` interrupts the wait.
        """
        while (applied := self._apply_unless_full(entries)) is None:
            log.error("the disk is full: state.db waits for free space at index=%d", entries[0].index)
            if self._is_stopping.wait(_SPACE_RETRY_S):
                raise disk_full()
        self._checkpoint_if_due()
        return applied

    def apply_or_fail(self, entries: Sequence[raft.Entry]) -> None:
        """Apply entries like `apply`, but raise PistageError `storage` at once if the disk is full."""
        if self._apply_unless_full(entries) is None:
            raise disk_full()
        self._checkpoint_if_due()

    def checkpoint(self) -> None:
        """Make the applied Raft entries durable on disk by running a SQLite checkpoint.

        On success, `durable_index` advances to the last applied entry. If an open read transaction blocks the
        checkpoint, `durable_index` stays unchanged.
        """
        try:
            if self._checksums.checkpoint(self._db, self.position.index):
                self.durable_index = self.position.index
        except (OSError, sqlite3.OperationalError) as error:
            if not is_disk_full(error, self.path):
                raise
            log.warning("the disk is full: the state checkpoint failed and will be retried")

    def vacuum(self) -> VacuumResult:
        """Return some free pages to the file system, in one short step, if the file has enough of them.

        Do not call this between `prepare` and `apply`.
        """
        mode, pages, free, _ = read_layout(self._db)
        if mode != INCREMENTAL:  # the file of an earlier release, which cannot shrink in place
            is_half_empty = free >= max(_FREE_PAGES_MIN, pages // 2)
            return VacuumResult.NEEDS_REBUILD if is_half_empty else VacuumResult.DONE
        # A few free pages are left alone, because new rows will soon fill them. Once there are enough, the vacuum
        # continues over several calls until none is left.
        if free >= max(_FREE_PAGES_MIN, pages // 20):
            self._is_vacuuming = True
        if not self._is_vacuuming:
            return VacuumResult.DONE
        # Checkpoint at the end of the vacuum, and whenever its steps have made the WAL large.
        if not free or self._checksums.log_bytes >= _CHECKPOINT_BYTES:
            self.checkpoint()  # shrinks the file
            if self._checksums.log_bytes:  # a reader or a full disk prevents it, and the WAL must not keep growing
                return VacuumResult.BLOCKED
        if not free:
            self._is_vacuuming = False
            return VacuumResult.DONE
        return self._free_some_pages(free)

    def verify(self, is_cancelled: Callable[[], bool]) -> None:
        """Raise DamagedError if a page of the file does not match its checksum. Thread-safe."""
        with closing(open_read_only(self.path)) as db:
            db.execute("BEGIN")
            _, pages, _, _ = read_layout(db)
            PageChecksums(self.path).verify_in_read(self._db.file, pages, is_cancelled)

    def mark_damaged(self, reason: str) -> None:
        """Mark this state as diverged from the other masters, so that no master opens it again."""
        try:
            with _damage_marker_path(self.path).open("w", encoding="utf-8") as file:
                file.write(reason + "\n")
                file.flush()
                platforms.sync_file(file.fileno())
            sync_directory(self.path.parent)
        except OSError as error:  # this master stops anyway, and the others will detect the divergence again
            log.error("%s is damaged, but the marker file for that could not be written: %s", self.path, error)

    def stop_waiting_for_space(self) -> None:
        """Interrupt an `apply` call that is waiting for disk space. Thread-safe."""
        self._is_stopping.set()

    def close(self) -> None:
        """Close the database. All readers must be closed first."""
        self._roll_back()
        self._checksums.close(self._db, self.position.index)

    def _verify_files(self) -> None:
        """Raise DamagedError if the state fails its checksums, or is older than its last checkpoint."""
        checkpointed_index = self._checksums.verify()
        if not checkpointed_index:
            return
        with closing(open_read_only(self.path)) as db:
            applied_index = machine.position(db).index
            if applied_index < checkpointed_index:
                wal = self.path.with_name(f"{self.path.name}-wal")
                raise damaged(wal, f"the entries after index {applied_index} are missing")

    def _configure(self) -> None:
        if not size_of(self.path):  # SQLite can enable this only in an empty file
            self._db.execute("PRAGMA auto_vacuum = INCREMENTAL")
        self._db.execute("PRAGMA secure_delete = ON")  # snapshots copy free pages too
        self._db.execute("PRAGMA journal_mode = WAL")
        # After a power loss, the latest changes are replayed from the Raft log.
        self._db.execute("PRAGMA synchronous = NORMAL")
        self._db.execute("PRAGMA wal_autocheckpoint = 0")
        self._db.execute(f"PRAGMA cache_spill = {_UNWRITTEN_PAGES}")

    def _migrate(self) -> None:
        progress = ProgressLog(f"migrating {self.path}")

        def report() -> None:
            progress.note(f"{self._checksums.log_bytes // limits.MIB:,} MiB written")

        self._db.set_progress_handler(report, _STEPS_PER_REPORT)
        self._db.execute("BEGIN IMMEDIATE")
        machine.create_tables(self._db)
        self._db.execute("COMMIT")
        self._db.set_progress_handler(None, 0)

    def _apply_unless_full(self, entries: Sequence[raft.Entry]) -> AppliedBatch | None:
        try:
            return self._apply(entries)
        except sqlite3.OperationalError as error:
            if not is_disk_full(error, self.path):
                raise
            return None

    def _apply(self, entries: Sequence[raft.Entry]) -> AppliedBatch:
        batch = self._prepared or self._begin_batch(temp_store="DEFAULT")
        try:
            for entry in entries[len(batch.outcomes) :]:
                self._add_to_batch(batch, entry)
            if batch.final_settings is None:
                batch.final_settings = self._finish_batch(batch)
            self._db.execute("COMMIT")
        finally:
            self._roll_back()  # after the commit, this only resets `_prepared`
        self.position = batch.position
        self.command_version, self.log_forgotten_to = batch.final_settings
        return AppliedBatch(batch.outcomes, tuple(batch.digests))

    def _begin_batch(self, *, temp_store: str) -> _OpenBatch:
        """Start the SQLite transaction in which a batch of Raft entries is applied.

        To roll back a single rejected command, SQLite writes an undo journal. The pragma `temp_store` selects where:
        with "DEFAULT", the journal moves from memory to a file above 64 KiB.
        """
        self._db.execute(f"PRAGMA temp_store = {temp_store}")
        self._db.execute("BEGIN IMMEDIATE")
        return _OpenBatch(self.position)

    def _add_to_batch(self, batch: _OpenBatch, entry: raft.Entry) -> None:
        if entry.index != batch.position.index + 1:
            raise AssertionError(f"entry {entry.index} is not the one after {batch.position.index}")
        batch.position, outcome = self._apply_entry(batch.position, entry)
        batch.outcomes.append(outcome)
        batch.digests.append(batch.position.digest)

    def _apply_entry(self, position: machine.Position, entry: raft.Entry) -> tuple[machine.Position, Outcome]:
        outcome = Outcome(index=entry.index)
        at = position.at
        membership = position.membership
        match entry.kind:
            case raft.EntryKind.NORMAL:
                command, audited = _command_in(entry)
                outcome = machine.apply(self._db, entry.index, command, audited)
                # `at` is the log's clock, which only `TurnBack` moves backwards.
                at = command.at if isinstance(command, TurnBack) else max(at, command.at)
            case raft.EntryKind.CONFIG:
                membership = entry.payload.decode()
                outcome = Outcome(index=entry.index, subjects=(Subject("master"),))
                machine.delete_former_masters(self._db, raft.Membership.decode(entry.payload).members)
            case raft.EntryKind.NOOP:
                pass
        digest = next_digest(self._db, position.digest, entry, outcome)
        position = machine.Position(index=entry.index, term=entry.term, digest=digest, at=at, membership=membership)
        return position, outcome

    def _finish_batch(self, batch: _OpenBatch) -> _ClusterSettings:
        """Store the batch's position in the Raft log, and read the settings that apply once it is committed."""
        machine.set_position(self._db, batch.position)
        return _ClusterSettings(machine.command_version(self._db), machine.log_forgotten_to(self._db))

    def _roll_back(self) -> None:
        """Discard any uncommitted changes."""
        self._prepared = None
        if self._db.in_transaction:
            self._db.execute("ROLLBACK")

    def _checkpoint_if_due(self) -> None:
        # Checkpoint early if Raft log entries are waiting to be deleted, which requires that the state is durable.
        awaits_log_deletion = self.log_forgotten_to > self.durable_index
        is_wal_large = self._checksums.log_bytes >= self._checkpoint_at_bytes
        if awaits_log_deletion or is_wal_large or self.position.index >= self._checkpoint_at_index:
            self.checkpoint()
            # Wait the full interval even if a reader blocked the checkpoint, instead of retrying with every batch.
            self._checkpoint_at_bytes = self._checksums.log_bytes + _CHECKPOINT_BYTES
            self._checkpoint_at_index = self.position.index + _CHECKPOINT_ENTRIES

    def _free_some_pages(self, free: int) -> VacuumResult:
        until_s = time.monotonic() + _VACUUM_STEP_S
        try:
            self._db.execute("BEGIN IMMEDIATE")
            for _ in range(min(free, _VACUUM_STEP_PAGES)):
                self._db.execute("PRAGMA incremental_vacuum(1)").fetchall()
                if time.monotonic() > until_s:
                    break
            self._db.execute("COMMIT")
        except sqlite3.OperationalError as error:
            if not is_disk_full(error, self.path):
                raise
            return VacuumResult.BLOCKED
        finally:
            self._roll_back()
        return VacuumResult.UNFINISHED


def connect_reader(path: Path) -> sqlite3.Connection:
    """Open a blocking read-only connection to the state database, for use in a thread.

    Automatic WAL checkpoints are turned off, as for the connections of `Reader`.
    """
    db = open_read_only(path)
    db.execute("PRAGMA wal_autocheckpoint = 0")
    return db


@contextmanager
def offline_transaction(path: Path) -> Iterator[sqlite3.Connection]:
    """Run a transaction on a state database that no master has open.

    The WAL is checkpointed afterwards, so the whole state is in one file.
    """
    with closing(sqlite3.connect(path, isolation_level=None)) as db:
        db.execute("PRAGMA secure_delete = ON")
        db.execute("BEGIN IMMEDIATE")
        yield db
        db.execute("COMMIT")
        db.execute("PRAGMA wal_checkpoint(TRUNCATE)")


class Snapshot:
    """A consistent read-only view of the state, valid inside its `async with` block.

    A short query may complete without yielding to the event loop.

    The details of an old run, such as its tasks and attempts, may be "compacted": compressed, and removed from the
    ordinary tables. To query them, get a view from `of_runs`. If one of those runs is compacted, the view unpacks
    their details into in-memory tables, and redirects its queries to these tables.
    """

    def __init__(self, db: ReadConnection) -> None:
        self._db = db
        self._unpacked = unpacked_runs.UnpackedRuns()
        self._runs_to_unpack: tuple[str, ...] = ()  # empty if this view reads the ordinary tables
        self._runs_to_unpack_cache: dict[tuple[str, ...], tuple[str, ...]] = {}  # by the argument of `of_runs`

    async def of_runs(self, run_ids: Iterable[str]) -> Snapshot:
        """Return a view that has the details of these runs, even if they are compacted.

        The view also has the runs whose tasks they carried over or reused. It may lack the details of any other run.
        """
        requested = tuple(run_ids)
        if requested not in self._runs_to_unpack_cache:
            self._db.begin()  # or a run could be compacted between two queries
            runs = await self.rows(unpacked_runs.SCOPE, (json.dumps(requested),))
            is_any_compacted = any(is_compacted for _, is_compacted in runs)
            self._runs_to_unpack_cache[requested] = tuple(run_id for run_id, _ in runs) if is_any_compacted else ()
        view = copy.copy(self)
        view._runs_to_unpack = self._runs_to_unpack_cache[requested]
        return view

    async def of_run_alone(self, run_id: str) -> Snapshot:
        """Return a view like `of_runs`, without the cost of unpacking the runs whose tasks this run reused."""
        self._db.begin()
        view = copy.copy(self)
        # Only a compacted run has `task_counts`.
        is_compacted = await self.value("SELECT task_counts FROM run WHERE id = ?", (run_id,))
        view._runs_to_unpack = (run_id,) if is_compacted else ()
        return view

    def note_unfinished(self, run_id: str) -> None:
        """Record that a run is unfinished in this snapshot, so that `of_runs` can skip its query for that run.

        Neither an unfinished run nor the runs whose tasks it reused are compacted.
        """
        self._runs_to_unpack_cache[(run_id,)] = ()

    async def rows(self, sql: str, parameters: Sequence[object] = ()) -> list[sqlite3.Row]:
        """Return all rows of a query. The query itself must limit their number."""
        if self._runs_to_unpack:
            if missing := self._unpacked.missing(sql, self._runs_to_unpack):
                await self._db.fill(partial(self._unpacked.fill, missing=missing))
            sql = unpacked_runs.redirected(sql)
        return list(await self._db.execute_fetchall(sql, parameters))

    async def row(self, sql: str, parameters: Sequence[object] = ()) -> sqlite3.Row | None:
        """Return the first row of a query, or None."""
        rows = await self.rows(sql, parameters)
        return rows[0] if rows else None

    async def value(self, sql: str, parameters: Sequence[object] = ()) -> Any:
        """Return the first column of a query's first row, or None."""
        row = await self.row(sql, parameters)
        return None if row is None else row[0]

    async def applied_index(self) -> int:
        """Return the index of the last Raft log entry that this view includes."""
        return int(await self.value("SELECT value FROM meta WHERE key = 'applied_index'") or 0)


class Reader:
    """A pool of read-only SQLite connections to the state database.

    These connections never run a WAL checkpoint, because that could lose data with SQLite versions before 3.51.3.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        # The most recently used connection has a warm cache.
        self._free: asyncio.LifoQueue[ReadConnection] = asyncio.LifoQueue()
        self._open_count = 0  # the number of open connections, whether free or in use
        self._turn = LoopTurn()  # limits the total time that queries take in one iteration of the event loop
        self._move_lock = asyncio.Lock()

    async def open(self) -> None:
        """Open the connections. Call this on the event loop that will use them."""
        for _ in range(_READERS):
            self._free.put_nowait(await ReadConnection.open(self.path, self._turn))
            self._open_count += 1

    @asynccontextmanager
    async def snapshot(self) -> AsyncIterator[Snapshot]:
        """Open a read transaction on the state database for the `async with` block.

        Its queries see one consistent state, which includes all Raft entries applied before this call.
        """
        db = await self._take()
        try:
            db.begin()
            yield Snapshot(db)
        finally:
            self._free.put_nowait(db)
            db.end()  # nothing is awaited in between, so the transaction ends before another task gets `db`

    @asynccontextmanager
    async def single(self) -> AsyncIterator[Snapshot]:
        """Lend a database connection for exactly one query.

        No transaction is started, because a single query already sees a consistent state.
        """
        db = await self._take()
        try:
            yield Snapshot(db)
        finally:
            self._free.put_nowait(db)
            db.end()  # `of_runs` starts a transaction

    async def move(self, path: Path) -> None:
        """Point this connection pool at another state database file. Queries in progress on the old file finish
        first.
        """
        async with self._move_lock:
            await self.close()
            self.path = path
            await self.open()

    async def close(self) -> None:
        """Close all connections of the pool, first waiting for any that are in use.

        This is safe even after a cancelled call of `move`, the method that switches the pool to another database file.
        """
        while self._open_count:
            db = await self._free.get()
            self._open_count -= 1
            await db.close()

    async def _take(self) -> ReadConnection:
        await self._turn.until_time_is_left()  # wait first, or waiting tasks would hold all the connections
        return await self._free.get()


def _require_recent_sqlite() -> None:
    if sqlite3.sqlite_version_info < _SQLITE_MIN:
        needed = ".".join(map(str, _SQLITE_MIN))
        message = f"Pistage needs SQLite {needed} or newer, but this Python has {sqlite3.sqlite_version}"
        hint = "install the single executable, which includes SQLite, or use a Python with a newer SQLite"
        raise PistageError(Code.STORAGE, message, hint=hint)


def _damage_marker_path(path: Path) -> Path:
    return path.with_name("refused")


def _command_in(entry: raft.Entry) -> tuple[Command, AuditEntry | None]:
    try:
        return unpack_entry(entry.payload)
    except PistageError as error:
        # Skipping the command would make this state diverge, so the master must stop and be upgraded.
        raise RuntimeError(f"entry {entry.index} holds a command that this version does not know: {error}") from None
