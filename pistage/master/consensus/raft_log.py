"""The durable Raft log, `raft.db`: this master's identity, term, vote and entries, with one fsync per batch.

The file `raft.mark` counts the durable writes. SQLite silently drops its write-ahead log from the first corrupt byte
onward, and the count reveals whether a vote or an entry was lost that way.

The *base* is the last entry that compaction or a snapshot has removed. Each entry's CRC also covers the previous CRC,
starting from that of the base, so a missing or reordered entry is detected too.

The *generation* is the number of the directory under `state/` that belongs to this log. It increases whenever the state
is replaced.

`PageChecksums` keeps a checksum of each database page in `raft.db-sums`, so all SQLite checkpoints go through it.

Old entries may contain plaintext secrets that have since been redacted from the state. A *secure erase* overwrites such
entries when they are removed, because SQLite may otherwise leave their bytes in the file. Releases up to 0.6.0 erased
only free pages, so the first write to one of their logs erases all unused space once more.
"""

from __future__ import annotations

import json
import os
import sqlite3
import zlib
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

from pistage import raft
from pistage.errors import Code, PistageError
from pistage.file_status import exists
from pistage.master.state.checksums import (
    ChecksummedConnection,
    PageChecksums,
    damaged,
    is_disk_full,
    open_error,
    open_read_only,
)
from pistage.master.state.directories import disk_full, sync_directory
from pistage.value import Frozen

_SCHEMA = """
CREATE TABLE IF NOT EXISTS node (
  only INTEGER PRIMARY KEY CHECK (only = 1),
  node_id TEXT NOT NULL,
  group_id TEXT NOT NULL,
  founders TEXT NOT NULL, -- JSON: node id -> URL
  term INTEGER NOT NULL,
  vote TEXT,
  base_index INTEGER NOT NULL, -- the entry before the first one kept, the membership as of there
  base_term INTEGER NOT NULL,
  base_config TEXT NOT NULL,
  base_crc INTEGER NOT NULL, -- where the chain of CRCs begins
  generation INTEGER NOT NULL, -- which state/<generation> belongs to this log
  writes INTEGER NOT NULL -- how many transactions there have been
);
CREATE TABLE IF NOT EXISTS entries (
  idx INTEGER PRIMARY KEY,
  term INTEGER NOT NULL,
  kind TEXT NOT NULL,
  payload BLOB NOT NULL,
  crc INTEGER NOT NULL -- of the previous entry's crc, and of all of this one
);
"""
# The table `zeros` exists only while a secure erase is unfinished. See `RaftLog._begin_secure_erase`.
_CREATE_ZEROS = "CREATE TABLE IF NOT EXISTS zeros (filling BLOB NOT NULL)"
# SQLite's `user_version` is 0 in the log of a release whose secure erase was incomplete, and 1 in all others.
_SET_ERASES_COMPLETE = "PRAGMA user_version = 1"
# A dummy for the progress number that `PageChecksums` takes with each checkpoint. It is unrelated to `raft.mark`.
_NO_MARK = 0
_PAGES_FILLED = 4_000  # pages to fill with zeros between checkpoints
# Checkpoint when SQLite's write-ahead log reaches about this size. A frequently changed page is copied only once per
# checkpoint.
_CHECKPOINT_BYTES = 4 << 20
_WRITE_OVERHEAD_BYTES = 16384  # an estimate of what a transaction adds to the write-ahead log besides its payloads


class Identity(Frozen):
    """A master's node id, which is never reused, with the id of its Raft group and the founders' ids and URLs."""

    node_id: str
    group_id: str
    founders: dict[str, str]


class RaftLog:
    """The durable Raft log. It is not thread-safe: call it from one thread at a time.

    If the disk is full, a write raises `PistageError` (`storage`) and changes nothing. Any other disk failure raises
    `sqlite3.OperationalError`. The process must then exit, because it is unknown what the kernel has written (ATC '20,
    "Can Applications Recover from fsync Failures?").
    """

    def __init__(self, path: Path) -> None:
        """Open and verify an existing log, or raise `PistageError` (`storage`).

        The error is a `DamagedError` if the log is corrupt or has lost its last writes.
        """
        self._sums = PageChecksums(path)
        self._mark_path = path.with_suffix(".mark")
        self._sums.verify()
        try:
            with closing(open_read_only(path)) as db:
                self._load(db)
            self._db = _opened(self._sums)
        except sqlite3.DatabaseError as error:
            raise open_error(path, error) from None
        except ValueError as error:
            raise PistageError(
                Code.STORAGE,
                f"{path} contains data that this version cannot read: {error}",
                hint="start the version that wrote it, or a later one",
            ) from None
        self._mark_fd = os.open(self._mark_path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o640)
        # Entries up to this index may contain redacted secrets, and need a secure erase. `log_retention` sets it.
        self.forgotten_to = 0
        self._must_erase_free_pages = _has_unfinished_erase(self._db)
        (self._secure_delete,) = self._db.execute("PRAGMA secure_delete").fetchone()  # the default of this SQLite build
        # An estimate of the bytes in SQLite's write-ahead log that no checkpoint has moved to the database file. It is
        # unknown at first, so it starts at the limit, and the first write makes a checkpoint.
        self._unmoved_bytes = _CHECKPOINT_BYTES

    @staticmethod
    def create(path: Path, identity: Identity, base: raft.Base, *, term: int = 0, generation: int = 1) -> None:
        """Atomically create the log for a master that has none."""
        fresh = path.with_suffix(".new")
        for leftover in path.parent.glob(f"{fresh.name}*"):
            leftover.unlink()
        sums = PageChecksums(fresh)
        db = _opened(sums)
        db.executescript(_SCHEMA)
        db.execute(_SET_ERASES_COMPLETE)
        founders = json.dumps(identity.founders, sort_keys=True)
        config = base.config.encode().decode()  # `Membership.encode` returns bytes, and the column holds text
        db.execute(
            "INSERT INTO node (only, node_id, group_id, founders, term, vote, base_index, base_term, base_config,"
            " base_crc, generation, writes) VALUES (1, ?, ?, ?, ?, NULL, ?, ?, ?, 0, ?, 0)",
            (identity.node_id, identity.group_id, founders, term, base.index, base.term, config, generation),
        )
        sums.close(db, _NO_MARK)
        path.with_suffix(".mark").unlink(missing_ok=True)
        fresh.with_name(f"{fresh.name}-sums").replace(path.with_name(f"{path.name}-sums"))
        fresh.replace(path)
        sync_directory(path.parent)

    def _load(self, db: sqlite3.Connection) -> None:
        row = db.execute(
            "SELECT node_id, group_id, founders, term, vote, base_index, base_term, base_config, base_crc, generation,"
            " writes FROM node"
        ).fetchone()
        node_id, group_id, founders, term, vote, base_index, base_term, base_config, base_crc, generation, writes = row
        self.identity = Identity(node_id=node_id, group_id=group_id, founders=json.loads(founders))
        self.hard_state = raft.HardState(term=term, vote=vote)
        self.base = raft.Base(index=base_index, term=base_term, config=raft.Membership.decode(base_config.encode()))
        self._base_crc = base_crc
        self.generation = generation
        self._writes = writes
        self.entries = self._verified(db)
        self.last_index = self.entries[-1].index if self.entries else self.base.index
        if not exists(self._mark_path):
            return
        known = _number_in(self._mark_path)
        if self._writes < known:
            gone = known - self._writes
            raise damaged(self._path, f"its last {gone} writes are missing: {self._mark_path.name} counts {known}")

    @property
    def _path(self) -> Path:
        return self._sums.path

    def _verified(self, db: sqlite3.Connection) -> list[raft.Entry]:
        """Read all entries, check their indexes and CRCs, and set `_last_crc`."""
        index = self.base.index
        crc = self._base_crc
        entries = []
        rows = db.execute("SELECT idx, term, kind, payload, crc FROM entries ORDER BY idx")
        for stored_index, term, kind, payload, stored_crc in rows:
            entry = raft.Entry(index=stored_index, term=term, kind=raft.EntryKind(kind), payload=payload)
            crc = _chained_crc(crc, entry)
            if entry.index != index + 1 or crc != stored_crc:
                raise damaged(self._path, f"the checksum of its entry {entry.index} does not match")
            index = entry.index
            entries.append(entry)
        self._last_crc = crc
        return entries

    def release_entries(self) -> None:
        """Clear the in-memory list `entries` to save memory.

        Call this once the Raft node has taken over the entries that were read at startup.
        """
        self.entries = []

    def write(self, writes: Sequence[raft.Persist]) -> None:
        """Make all writes durable, in order, in one transaction with one fsync."""
        # `_execute` changes these attributes, so save them for a rollback.
        last_index = self.last_index
        last_crc = self._last_crc
        generation = self.generation
        try:
            self._db.execute("BEGIN IMMEDIATE")
            size = 0
            for write in writes:
                size += self._execute(write)
            self._db.execute("UPDATE node SET writes = writes + 1, generation = ?", (self.generation,))
            self._db.execute("COMMIT")
        except sqlite3.OperationalError as error:
            self.last_index = last_index
            self._last_crc = last_crc
            self.generation = generation
            if self._db.in_transaction:
                self._db.execute("ROLLBACK")
            if not is_disk_full(error, self._path):
                raise
            raise disk_full() from None
        self._writes += 1
        self._write_mark()
        if self._must_erase_free_pages:
            self._overwrite_free_pages()
        self._unmoved_bytes += size + _WRITE_OVERHEAD_BYTES
        if self._unmoved_bytes > _CHECKPOINT_BYTES:
            self._checkpoint()

    def use_next_generation(self) -> None:
        """Durably record that the state has been rebuilt in the next generation's directory."""
        self.generation += 1
        try:
            self.write(())
        except PistageError:
            self.generation -= 1
            raise

    def _overwrite_free_pages(self) -> None:
        """Overwrite the file's unused space with zeros, because it still contains removed entries.

        The remaining entries first move to clean pages. Rows of zeros are then inserted until no page is free, and
        their table is dropped.
        If the disk is full or the process exits, the next write resumes this work.
        """
        db = self._db
        (page_bytes,) = db.execute("PRAGMA page_size").fetchone()
        try:
            db.execute("PRAGMA secure_delete = ON")  # otherwise a row's last page would retain old data after its end
            db.execute(_CREATE_ZEROS)  # the log of an earlier release does not have it yet
            self._rewrite_entries()
            while free := db.execute("PRAGMA freelist_count").fetchone()[0]:
                db.execute("INSERT INTO zeros VALUES (zeroblob(?))", (min(free, _PAGES_FILLED) * page_bytes,))
                self._checkpoint()
            db.execute(_SET_ERASES_COMPLETE)
            db.execute("DROP TABLE zeros")
            db.execute(f"PRAGMA secure_delete = {self._secure_delete}")
        except sqlite3.OperationalError as error:
            if db.in_transaction:
                db.execute("ROLLBACK")
            if not is_disk_full(error, self._path):
                raise
            return
        self._must_erase_free_pages = False
        self._unmoved_bytes = _CHECKPOINT_BYTES  # makes `write` run a checkpoint next

    def _rewrite_entries(self) -> None:
        """Empty the table of entries and fill it again, in one transaction. `secure_delete` must be on.

        When SQLite splits a page, the page's unused space keeps copies of the rows that moved away. Deleting those rows
        does not erase the copies, but emptying the table overwrites all of its pages.
        """
        db = self._db
        db.execute("BEGIN IMMEDIATE")
        db.execute("CREATE TABLE entries_copy (idx INTEGER PRIMARY KEY, term, kind, payload, crc)")
        db.execute("INSERT INTO entries_copy SELECT idx, term, kind, payload, crc FROM entries")
        db.execute("DELETE FROM entries")
        db.execute(
            "INSERT INTO entries (idx, term, kind, payload, crc) SELECT idx, term, kind, payload, crc FROM entries_copy"
        )
        db.execute("DROP TABLE entries_copy")
        db.execute("COMMIT")

    def _begin_secure_erase(self) -> None:
        """Make sure that deleted Raft entries cannot be recovered from the database file.

        This makes SQLite overwrite whatever the current transaction deletes. The remains of earlier deletions are
        overwritten in a separate pass afterwards. The table `zeros` is created to mark that this pass is still
        outstanding.
        """
        self._db.execute("PRAGMA secure_delete = ON")
        self._db.execute(_CREATE_ZEROS)
        self._must_erase_free_pages = True

    def _write_mark(self) -> None:
        try:
            os.pwrite(self._mark_fd, self._writes.to_bytes(8, "little"), 0)
        except OSError as error:
            # A full disk is tolerated here, because the log write is already durable. An outdated count in `raft.mark`
            # may miss a lost write, but never reports a false loss.
            if not is_disk_full(error, self._path):
                raise

    def _execute(self, write: raft.Persist) -> int:
        """Perform one write in the open transaction, and return the payload bytes of the entries that it appends."""
        db = self._db
        if write.hard_state is not None:
            db.execute("UPDATE node SET term = ?, vote = ?", (write.hard_state.term, write.hard_state.vote))
        if write.install is not None:  # a snapshot replaces the whole log
            self._begin_secure_erase()  # the snapshot may have redacted secrets that these entries still contain
            db.execute("DELETE FROM entries")
            self._set_base(write.install, crc=0)  # the chain of CRCs starts anew
            self.last_index = write.install.index
            self._last_crc = 0
            self.generation += 1
        if write.base is not None:  # compaction removes the start of the log
            (old_base_index,) = db.execute("SELECT base_index FROM node").fetchone()
            if old_base_index < self.forgotten_to:
                self._begin_secure_erase()
            (base_crc,) = db.execute("SELECT crc FROM entries WHERE idx = ?", (write.base.index,)).fetchone()
            self._set_base(write.base, base_crc)
            db.execute("DELETE FROM entries WHERE idx <= ?", (write.base.index,))
        if write.truncate_from is not None:  # the end of the log conflicts with the leader's log
            db.execute("DELETE FROM entries WHERE idx >= ?", (write.truncate_from,))
            self.last_index = write.truncate_from - 1
            self._last_crc = self._crc_at(self.last_index)
        if write.entries:
            rows, last_crc = _rows_of(write.entries, previous_crc=self._last_crc)
            first_index = write.entries[0].index
            if first_index != self.last_index + 1:
                raise AssertionError(f"entry {first_index} does not follow {self.last_index}")
            db.executemany("INSERT INTO entries (idx, term, kind, payload, crc) VALUES (?, ?, ?, ?, ?)", rows)
            self.last_index = write.entries[-1].index
            self._last_crc = last_crc
        return sum(len(entry.payload) for entry in write.entries)

    def _set_base(self, base: raft.Base, crc: int) -> None:
        self._db.execute(
            "UPDATE node SET base_index = ?, base_term = ?, base_config = ?, base_crc = ?",
            (base.index, base.term, base.config.encode().decode(), crc),
        )

    def _crc_at(self, index: int) -> int:
        row = self._db.execute("SELECT crc FROM entries WHERE idx = ?", (index,)).fetchone()
        if row is None:
            row = self._db.execute("SELECT base_crc FROM node WHERE base_index = ?", (index,)).fetchone()
        return int(row[0])

    def _checkpoint(self) -> None:
        try:
            self._sums.checkpoint(self._db, _NO_MARK)
        except (OSError, sqlite3.OperationalError) as error:
            # Everything is already durable in the write-ahead log. The next write tries the checkpoint again.
            if not is_disk_full(error, self._path):
                raise
            return
        self._unmoved_bytes = 0

    def close(self) -> None:
        """Close the log. All writes are already durable."""
        self._sums.close(self._db, _NO_MARK)
        os.close(self._mark_fd)


def _opened(sums: PageChecksums) -> ChecksummedConnection:
    db = sums.opened()
    db.execute("PRAGMA locking_mode = EXCLUSIVE")
    db.execute("PRAGMA journal_mode = WAL")
    db.execute("PRAGMA synchronous = FULL")
    db.execute("PRAGMA wal_autocheckpoint = 0")
    db.execute("PRAGMA temp_store = MEMORY")  # a statement journal in the temporary directory would hold erased entries
    return db


def _has_unfinished_erase(db: sqlite3.Connection) -> bool:
    """Return whether a secure erase was interrupted, or may have been left incomplete by an earlier release."""
    if db.execute("SELECT 1 FROM sqlite_master WHERE name = 'zeros'").fetchone() is not None:
        return True
    (user_version,) = db.execute("PRAGMA user_version").fetchone()
    return bool(user_version == 0)


def _rows_of(entries: Sequence[raft.Entry], previous_crc: int) -> tuple[list[tuple[int, int, str, bytes, int]], int]:
    """Return the rows of the table `entries` for these entries, and the CRC of the last one."""
    crc = previous_crc
    rows: list[tuple[int, int, str, bytes, int]] = []
    for entry in entries:
        crc = _chained_crc(crc, entry)
        rows.append((entry.index, entry.term, entry.kind, entry.payload, crc))
    return rows, crc


def _chained_crc(previous: int, entry: raft.Entry) -> int:
    head = b"%d.%d.%d.%b." % (previous, entry.index, entry.term, entry.kind.encode())
    return zlib.crc32(entry.payload, zlib.crc32(head))


def _number_in(path: Path) -> int:
    return int.from_bytes(path.read_bytes()[:8], "little")
