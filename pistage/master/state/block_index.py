"""This master's index of block references, and its queues of blocks that need attention.

The index is a local SQLite file that is derived from the state and the root blocks. It can be deleted while the master
is stopped, and is then rebuilt.

A bundle is the stored files of one artifact or cache. It consists of blocks, which other bundles may share. Its root
block refers to the others, and the root's digest in hexadecimal is the bundle's name.
"""

from __future__ import annotations

import sqlite3
import threading
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from enum import IntEnum
from pathlib import Path
from typing import Final

from pistage.errors import Code, PistageError

_DIGEST_BYTES: Final = 32
_NOTHING_COMPARED: Final = ""  # sorts before the name of every bundle
# With `synchronous = NORMAL`, a power failure may undo the last transactions. That is harmless, because the index is
# compared with the cluster's state at every startup, which restores what is missing.
_SCHEMA: Final = """
PRAGMA journal_mode = WAL;
PRAGMA synchronous = NORMAL;
CREATE TABLE IF NOT EXISTS bundle (
  name TEXT PRIMARY KEY,
  blocks BLOB NOT NULL, -- concatenated digests, including the root's; empty if the root was never read
  failed_s REAL -- when fetching its missing blocks last failed
) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS bundle_failed ON bundle (failed_s) WHERE failed_s IS NOT NULL;
CREATE INDEX IF NOT EXISTS bundle_unread ON bundle (failed_s) WHERE failed_s IS NOT NULL AND blocks = x'';
CREATE TABLE IF NOT EXISTS block (digest BLOB PRIMARY KEY, bundles INTEGER NOT NULL) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS queued (queue INTEGER, digest BLOB, since_s REAL, PRIMARY KEY (queue, digest)) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS queued_by_time ON queued (queue, since_s);
CREATE TABLE IF NOT EXISTS listed (digest BLOB PRIMARY KEY) WITHOUT ROWID; -- the latest listing of the archive
"""
# These two add and drop one reference to a block. The column `bundles` counts the references.
_REFER: Final = "INSERT INTO block VALUES (?, 1) ON CONFLICT (digest) DO UPDATE SET bundles = bundles + 1"
_RELEASE: Final = "UPDATE block SET bundles = bundles - 1 WHERE digest = ?"
_ENQUEUE: Final = "INSERT OR REPLACE INTO queued (queue, digest, since_s) VALUES (?, ?, ?)"
# Selects the incomplete bundles. `{}` is the place for a further condition.
_FAILED: Final = "SELECT name FROM bundle WHERE failed_s IS NOT NULL {} ORDER BY failed_s LIMIT ?"


class BlockQueue(IntEnum):
    """The work that is pending for a block. The values are stored."""

    DELETE = 1  # delete the local copy, if it turns out to be unneeded
    ARCHIVE = 2  # copy the bundle with this root to the archive
    UNARCHIVE = 3  # delete the archived copy, if it turns out to be unneeded


class BlockIndex:
    """Counts the bundles that reference each block, in the file `path`. Call `close` on shutdown.

    Methods are blocking and thread-safe, and raise PistageError `storage` if the file cannot be used. A damaged file is
    deleted.
    """

    def __init__(self, path: Path, *, has_archive: bool) -> None:
        self._path = path
        self.has_archive = has_archive
        self._db: sqlite3.Connection | None = None
        self._lock = threading.Lock()
        #: The index is compared with the state in the order of bundle names. This is the last name compared so far, or
        #: None once the comparison is complete. Until then, the index may lack bundles.
        self.compared_to: str | None = _NOTHING_COMPARED
        self.invalidations = 0  # lets a comparison notice that it was restarted

    def invalidate(self) -> None:
        """Note that the index may lack bundles, until it has been compared with the state again. Does not block."""
        self.compared_to = _NOTHING_COMPARED
        self.invalidations += 1

    def close(self) -> None:
        if self._db is not None:
            self._db.close()
            self._db = None

    def record(self, bundles: Iterable[tuple[str, Sequence[bytes] | None]], has_failed: bool = False) -> None:
        """Store the blocks of each bundle, from pairs of a bundle's name and its distinct blocks.

        The blocks are an empty sequence if the bundle's root is unreadable, and None if the bundle is gone. Once a
        bundle's blocks are stored, they are never replaced or counted again.

        Blocks that lose their last reference are queued for deletion. `has_failed` marks the bundles as incomplete.
        """
        with self._transaction() as db:
            for name, blocks in bundles:
                known = _blocks_of(db, name)
                if blocks is None:
                    db.execute("DELETE FROM bundle WHERE name = ?", (name,))
                    self._release(db, known)
                    continue
                if not known:
                    db.executemany(_REFER, ((digest,) for digest in blocks))
                row = (name, b"".join(known or blocks), time.time() if has_failed else None)
                db.execute("INSERT OR REPLACE INTO bundle (name, blocks, failed_s) VALUES (?, ?, ?)", row)

    def _release(self, db: sqlite3.Connection, digests: Sequence[bytes]) -> None:
        """Drop one reference to each block, and queue a block for deletion if that was its last."""
        queues = (BlockQueue.DELETE, BlockQueue.UNARCHIVE) if self.has_archive else (BlockQueue.DELETE,)
        for digest in digests:
            db.execute(_RELEASE, (digest,))
            if db.execute("DELETE FROM block WHERE digest = ? AND bundles = 0", (digest,)).rowcount:
                db.executemany(_ENQUEUE, [(queue, digest, time.time()) for queue in queues])

    def names(self, after: str, count: int) -> list[str]:
        """Return the next bundles in the order of their names."""
        with self._transaction() as db:
            rows = db.execute("SELECT name FROM bundle WHERE name > ? ORDER BY name LIMIT ?", (after, count))
            return [name for (name,) in rows]

    def failed(self, count: int, *, is_unread: bool = False) -> list[str]:
        """Return up to `count` bundles that lack blocks, starting with the one whose repair failed longest ago.

        With `is_unread`, return only bundles whose root was never read, so that their list of blocks is empty.
        """
        with self._transaction() as db:
            sql = _FAILED.format("AND blocks = x''" if is_unread else "")
            return [name for (name,) in db.execute(sql, (count,))]

    def unreferenced(self, digests: Iterable[bytes]) -> set[bytes]:
        """Return the blocks that no bundle references. Raise PistageError if the index may lack bundles."""
        with self._transaction() as db:
            if self.compared_to is not None:
                raise PistageError(Code.UNAVAILABLE, "the block index is being compared with the state")
            return {one for one in digests if not db.execute("SELECT 1 FROM block WHERE digest = ?", (one,)).fetchone()}

    def roots(self, digests: Iterable[bytes]) -> set[bytes]:
        """Return the blocks that are the root of a bundle."""
        with self._transaction() as db:
            return {one for one in digests if _blocks_of(db, one.hex())}

    def enqueue(self, queue: BlockQueue, since_s: Mapping[bytes, float], *, replaces: bool = True) -> None:
        """Queue blocks, each with a Unix time. Unless `replaces` is set, a block that is queued keeps its time."""
        sql = _ENQUEUE if replaces else _ENQUEUE.replace("REPLACE", "IGNORE")
        with self._transaction() as db:
            db.executemany(sql, [(queue, digest, at_s) for digest, at_s in since_s.items()])

    def due(self, queue: BlockQueue, before_s: float, count: int) -> list[bytes]:
        """Return the queued blocks whose time is before `before_s`, oldest first."""
        sql = "SELECT digest FROM queued WHERE queue = ? AND since_s < ? ORDER BY since_s LIMIT ?"
        with self._transaction() as db:
            return [digest for (digest,) in db.execute(sql, (queue, before_s, count))]

    def settle(self, queue: BlockQueue, digests: Iterable[bytes], postponed: Mapping[bytes, float]) -> None:
        """Remove blocks from a queue, except that those in `postponed` stay with a new time."""
        with self._transaction() as db:
            db.executemany("DELETE FROM queued WHERE queue = ? AND digest = ?", [(queue, one) for one in digests])
            db.executemany(_ENQUEUE, [(queue, digest, at_s) for digest, at_s in postponed.items()])

    def drop_archive_work(self, before_s: float) -> None:
        """Empty the archive's queues up to the time `before_s`."""
        with self._transaction() as db:
            queues = (BlockQueue.ARCHIVE, BlockQueue.UNARCHIVE)
            db.execute("DELETE FROM queued WHERE queue IN (?, ?) AND since_s < ?", (*queues, before_s))

    def note_listed(self, digests: Iterable[bytes], is_first: bool) -> None:
        """Record a page of the archive's listing. The first page replaces the previous listing."""
        with self._transaction() as db:
            if is_first:
                db.execute("DELETE FROM listed")
            db.executemany("INSERT OR IGNORE INTO listed (digest) VALUES (?)", ((digest,) for digest in digests))

    def unlisted(self, names: Iterable[str]) -> list[str]:
        """Return the bundles with a block that the archive's listing lacks."""
        sql = "SELECT 1 FROM listed WHERE digest = ?"
        with self._transaction() as db:
            unlisted = []
            for name in names:
                if not all(db.execute(sql, (digest,)).fetchone() for digest in _blocks_of(db, name)):
                    unlisted.append(name)
            return unlisted

    @contextmanager
    def _transaction(self) -> Iterator[sqlite3.Connection]:
        with self._lock:
            try:
                self._db = self._db or _connect(self._path)
                with self._db:
                    yield self._db
            except (sqlite3.DatabaseError, OSError) as error:
                # A full disk or a lock is an OperationalError or OSError. Any other error counts as damage.
                if not isinstance(error, sqlite3.OperationalError | OSError):
                    self.invalidate()
                    self.close()
                    for path in self._path.parent.glob(f"{self._path.name}*"):  # includes its -wal and -shm files
                        path.unlink()
                raise PistageError(Code.STORAGE, f"the block index {self._path} cannot be used: {error}") from None


def _connect(path: Path) -> sqlite3.Connection:
    path.parent.mkdir(exist_ok=True)
    db = sqlite3.connect(path, check_same_thread=False)
    try:
        db.executescript(_SCHEMA)
    except sqlite3.DatabaseError:
        db.close()
        raise
    return db


def _blocks_of(db: sqlite3.Connection, name: str) -> list[bytes]:
    """Return the digests of a bundle's blocks, or [] if the bundle or its blocks are unknown."""
    row = db.execute("SELECT blocks FROM bundle WHERE name = ?", (name,)).fetchone()
    packed = b"" if row is None else row[0]
    return [packed[begin : begin + _DIGEST_BYTES] for begin in range(0, len(packed), _DIGEST_BYTES)]
