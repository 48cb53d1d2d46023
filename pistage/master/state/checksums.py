"""Detects disk corruption in a SQLite database at the next start, with page checksums in a separate file.

SQLite verifies its write-ahead log (WAL), but not the database file. That file changes only during a checkpoint, so all
checkpoints run through `PageChecksums.checkpoint`, which does three things in this order:

1. It copies the pages in the WAL into the database file.
2. It writes their new checksums to `NAME-sums`.
3. It empties the WAL.

At any moment, each page therefore either has a valid checksum or is still in the WAL. Pages are numbered from 1.

The checksum file also holds a "mark": a number that records the database's progress, such as a Raft log index. A
database that is behind its mark at the next start has lost data.

The functions at the end of the module tell corruption from other storage errors, such as a full disk.
"""

from __future__ import annotations

import errno
import os
import sqlite3
import struct
import zlib
from array import array
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from tempfile import TemporaryFile

from pistage import platforms
from pistage.errors import Code, PistageError
from pistage.file_status import exists
from pistage.master.state.directories import sync_directory
from pistage.master.state.progress import ProgressLog
from pistage.master.state.wal_pages import WalPages, scan_committed_frames, scan_frame_headers

# The header of the checksum file: magic bytes, page size, mark and page count. It is
# followed by one checksum per page and a checksum of the whole file.
_HEAD = struct.Struct("<8sIQI")
_MAGIC = b"pistage1"
_CRC_BYTES = 4
_NO_FILE = -1  # not a file descriptor
_PAGES_PER_READ = 256
_ERRORS_WITHOUT_DAMAGE = {
    sqlite3.SQLITE_CANTOPEN,
    sqlite3.SQLITE_READONLY,
    sqlite3.SQLITE_PERM,
    sqlite3.SQLITE_BUSY,
    sqlite3.SQLITE_LOCKED,
    sqlite3.SQLITE_NOMEM,
}
_NO_SHARED_MEMORY = {sqlite3.SQLITE_IOERR_SHMOPEN, sqlite3.SQLITE_IOERR_SHMSIZE, sqlite3.SQLITE_IOERR_SHMMAP}
_NO_SPACE = {errno.ENOSPC, errno.EDQUOT}
#: Errors of writes that had no effect. After a failed sync, in contrast, it is unknown what was written.
_REFUSED_WRITES = {sqlite3.SQLITE_IOERR_WRITE, *_NO_SHARED_MEMORY}
# How much space `_has_no_space` tries to allocate. This is larger than any write, so that a little space freed by other
# processes does not hide a full disk.
_PROBE_BYTES = 16 << 20
REPLACE_HINT = (
    "this master cannot vote with damaged data; the others continue. `pistage cluster join` with "
    "this master's configuration moves the damaged files aside and adds it as a new member; a "
    "single master needs a backup and `pistage cluster restore`"
)


class ChecksummedConnection(sqlite3.Connection):
    """A SQLite connection that deletes the database's checksum file if closing would make the file stale.

    When the last connection closes, SQLite copies its write-ahead log into the database file. The old page checksums
    would then report every updated page as corrupt. Only `PageChecksums.close` updates the checksums, so closing the
    connection in any other way deletes them.

    The next start then computes new checksums. That is safe because the database was intact when it was opened.
    """

    sums_path: Path | None = None  # checksum file to delete on close; None if it is up to date
    file = _NO_FILE  # descriptor for reading the database file directly; see `PageChecksums.opened`

    def close(self) -> None:
        self._drop_sums()
        super().close()
        self._close_file()

    def __del__(self) -> None:
        self._drop_sums()
        self._close_file()

    def _close_file(self) -> None:
        if self.file != _NO_FILE:
            os.close(self.file)
            self.file = _NO_FILE

    def _drop_sums(self) -> None:
        if self.sums_path is not None:
            self.sums_path.unlink(missing_ok=True)
            self.sums_path = None  # a later file at that path would belong to another connection


def open_read_only(path: Path) -> sqlite3.Connection:
    """Open a connection that never modifies the file, not even on close.

    Use it to check a database before opening it for writing.
    """
    return sqlite3.connect(f"{path.absolute().as_uri()}?mode=ro", uri=True, isolation_level=None)


class PageChecksums:
    """The page checksums of one database file. Not thread-safe: use it from the thread that owns the connection."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._sums_path = path.with_name(f"{path.name}-sums")
        self._wal_path = path.with_name(f"{path.name}-wal")
        self._sums: array[int] = array("I")
        self._page_size = 0

    def verify(self) -> int:
        """Verify every page, and return the stored mark, or 0 if there are no checksums yet.

        Call this before the database is opened. Raise DamagedError if a page is corrupt.
        """
        if not exists(self._sums_path):
            return 0
        mark = self._read()
        wal = scan_committed_frames(self._wal_path)
        sum_count = len(self._sums)
        progress = ProgressLog(f"verifying {self.path}")
        with self.path.open("rb", buffering=0) as file:
            file_bytes = os.fstat(file.fileno()).st_size
            file_pages = (file_bytes + self._page_size - 1) // self._page_size  # rounded up
            # Skip the pages that a vacuum has freed. If one is in use again, its current content is in the WAL.
            last_page = min(max(sum_count, file_pages), wal.min_page_count)
            for number, actual in self._compute_sums(file.fileno(), 1, last_page, progress):
                is_mismatch = number > sum_count or actual != self._sums[number - 1]
                if is_mismatch and number not in wal.numbers:
                    raise damaged(self.path, f"page {number} does not match its checksum")
        return mark

    def of_open_read(self) -> tuple[Sequence[int], set[int]] | None:
        """Return the checksums that a read transaction's pages must match, and the pages that are exempt.

        The exempt pages are those in the WAL. Return None if there are no checksums.

        Call this while the read transaction is open. A checkpoint may run meanwhile, but cannot copy anything newer
        than that transaction. The checkpoint writes the checksums, and then empties the WAL. This method reads the two
        in the opposite order. So a copied page is either still found in the WAL, or already has its new checksum.
        """
        wal = scan_frame_headers(self._wal_path, self._page_size)
        try:
            self._read()
        except FileNotFoundError:
            return None
        return self._sums, wal.numbers

    def verify_in_read(self, fd: int, pages: int, is_cancelled: Callable[[], bool]) -> None:
        """Verify the first `pages` of the open database file `fd` like `verify`, during a read transaction."""
        sums, in_wal = self.of_open_read() or ((), set())
        progress = ProgressLog(f"verifying {self.path}")
        for number, actual in self._compute_sums(fd, 1, min(pages, len(sums)), progress):
            if is_cancelled():
                raise InterruptedError
            if actual != sums[number - 1] and number not in in_wal:
                raise damaged(self.path, f"page {number} does not match its checksum")

    def opened(self, *, timeout_s: float = 5.0, cached_statements: int = 128) -> ChecksummedConnection:
        """Open a writable SQLite connection to the checksummed database.

        Call `verify` first, and close the connection with `close`.

        The connection uses SQLite's `unix-excl` VFS for two reasons. It locks out other processes, which could empty
        the write-ahead log (WAL) when they close the file. It also keeps the WAL index in memory: as a memory-mapped
        file, the index would crash this process with SIGBUS when the disk is full.
        """
        db = sqlite3.connect(
            f"{self.path.absolute().as_uri()}?vfs=unix-excl",
            uri=True,
            timeout=timeout_s,
            isolation_level=None,
            check_same_thread=False,
            cached_statements=cached_statements,
            factory=ChecksummedConnection,
        )
        db.execute("PRAGMA fullfsync = ON")  # see `platforms.sync_file`
        db.sums_path = self._sums_path
        # Closing any descriptor of a file releases the process's locks on it, so this one stays open as long as the
        # connection.
        db.file = os.open(self.path, os.O_RDONLY | os.O_CLOEXEC)
        return db

    def checkpoint(self, db: ChecksummedConnection, mark: int) -> bool:
        """Copy SQLite's write-ahead log into the database file, and update the checksums of the changed pages.

        `mark` is stored with the checksums. Return False if an open read transaction prevents the copy.
        """
        self._page_size = self._page_size or int(db.execute("PRAGMA page_size").fetchone()[0])
        wal = scan_frame_headers(self._wal_path, self._page_size)
        if self._sums:  # there are no checksums before the first checkpoint
            # Store the new mark with the old checksums now, so that it is recorded even if the copy is prevented. The
            # mark must not become durable before the data that it covers, and SQLite syncs the WAL only later.
            self._sync_wal()
            self._write(mark)
        is_busy, wal_frames, copied_frames = db.execute("PRAGMA wal_checkpoint(FULL)").fetchone()
        if is_busy or wal_frames != copied_frames:
            return False
        self._update_sums(db.file, wal)
        try:
            self._write(mark)
            sync_directory(self.path.parent)  # some file systems make later writes durable before an earlier rename
        except OSError:
            # Delete the old checksums. They are stale for the pages that were just checkpointed, and the next write
            # will remove these pages from the WAL.
            self._sums_path.unlink(missing_ok=True)
            raise
        db.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        return True

    @property
    def log_bytes(self) -> int:
        """Return the size of the WAL in bytes."""
        try:
            return self._wal_path.stat().st_size
        except FileNotFoundError:
            return 0

    def close(self, db: ChecksummedConnection, mark: int) -> None:
        """Close the database's last connection without invalidating the page checksums.

        On close, SQLite copies its write-ahead log into the database file, which would modify pages without updating
        their checksums. This method therefore calls `checkpoint` first, so that SQLite has nothing left to copy.
        """
        try:
            is_done = self.checkpoint(db, mark)
        except OSError, sqlite3.OperationalError:  # a full disk
            is_done = False
        if is_done:
            db.sums_path = None
        db.close()

    def _update_sums(self, fd: int, wal: WalPages) -> None:
        """Update the checksums in memory, after a checkpoint has copied the pages in `wal` into the file `fd`."""
        size = self._page_size
        page_count = os.fstat(fd).st_size // size
        # The pages up to `last_old_page` existed throughout, so only those in the WAL have changed. The WAL may also
        # name a page that never reached the file, in a frame that SQLite discarded after a power loss.
        last_old_page = min(len(self._sums), page_count, wal.min_page_count)
        del self._sums[last_old_page:]
        for number in wal.numbers:
            if 0 < number <= last_old_page:
                self._sums[number - 1] = zlib.crc32(os.pread(fd, size, (number - 1) * size))
        # All later pages are new, or were cut off at some point.
        progress = ProgressLog(f"computing the checksums of {self.path}")
        self._sums.extend(checksum for _, checksum in self._compute_sums(fd, last_old_page + 1, page_count, progress))

    def _compute_sums(self, fd: int, first: int, last: int, progress: ProgressLog) -> Iterator[tuple[int, int]]:
        """Yield the number and the actual checksum of each page from `first` to `last`."""
        size = self._page_size
        for start in range(first, last + 1, _PAGES_PER_READ):
            count = min(_PAGES_PER_READ, last + 1 - start)
            view = memoryview(os.pread(fd, count * size, (start - 1) * size))
            sums = [zlib.crc32(view[at : at + size]) for at in range(0, count * size, size)]
            yield from enumerate(sums, start)
            progress.report(start * size, last * size)

    def _sync_wal(self) -> None:
        try:
            with self._wal_path.open("rb", buffering=0) as file:
                platforms.sync_file(file.fileno())
        except FileNotFoundError:
            pass

    def _read(self) -> int:
        """Load the checksum file, and return its mark."""
        raw = self._sums_path.read_bytes()
        body = raw[:-_CRC_BYTES]
        check = raw[-_CRC_BYTES:]
        if len(body) < _HEAD.size or _crc_of(body) != check or not body.startswith(_MAGIC):
            raise damaged(self._sums_path, "its header or checksum is invalid")
        _, self._page_size, mark, pages = _HEAD.unpack_from(body)
        self._sums = array("I")
        self._sums.frombytes(body[_HEAD.size :])
        if len(self._sums) != pages:
            raise damaged(self._sums_path, "it is truncated")
        return int(mark)

    def _write(self, mark: int) -> None:
        body = _HEAD.pack(_MAGIC, self._page_size, mark, len(self._sums)) + self._sums.tobytes()
        fresh = self._sums_path.with_name(f"{self._sums_path.name}.new")
        with fresh.open("wb") as file:
            file.write(body + _crc_of(body))
            file.flush()
            platforms.sync_file(file.fileno())
        fresh.replace(self._sums_path)


def _crc_of(body: bytes) -> bytes:
    return zlib.crc32(body).to_bytes(_CRC_BYTES, "little")


class DamagedError(PistageError):
    """A master's data files are corrupt. The master must not start or continue with any of them."""


def damaged(path: Path, what: str) -> DamagedError:
    """Return the error for a corrupt file, with a hint on how to recover."""
    return DamagedError(Code.STORAGE, f"{path} is damaged: {what}", hint=REPLACE_HINT)


def open_error(path: Path, error: sqlite3.DatabaseError) -> PistageError:
    """Return the error for a file that SQLite cannot open.

    It distinguishes a full disk, wrong permissions or a lock, and corruption.
    """
    if is_disk_full(error, path):
        return PistageError(Code.STORAGE, f"{path} cannot be opened: its disk is full", hint="free some space on it")
    code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_ERROR)
    primary_code = code & 0xFF  # the low byte of an extended result code
    if primary_code in _ERRORS_WITHOUT_DAMAGE or code in _NO_SHARED_MEMORY:
        hint = "check the owner and permissions of the data directory, and whether another process has the file open"
        return PistageError(Code.STORAGE, f"{path} cannot be opened: {error}", hint=hint)
    return damaged(path, str(error))


def is_disk_full(error: Exception, path: Path) -> bool:
    """Return whether an error means that the disk is full. A master cannot continue after any other disk error."""
    if isinstance(error, sqlite3.OperationalError):
        code = error.sqlite_errorcode
        return code == sqlite3.SQLITE_FULL or (code in _REFUSED_WRITES and _has_no_space(path))
    return isinstance(error, OSError) and error.errno in _NO_SPACE


def _has_no_space(beside: Path) -> bool:
    """Check for a full disk by trying to allocate space.

    SQLite reports an exhausted quota as a generic I/O error, without the errno.
    """
    try:
        # If the file system does not support unnamed files, a killed process may leave this file behind. Name it after
        # the database, so that it can be recognized.
        with TemporaryFile(dir=beside.parent, prefix=f"{beside.name}-probe-") as file:
            platforms.allocate(file.fileno(), _PROBE_BYTES)
    except OSError as error:
        return error.errno in _NO_SPACE
    return False
