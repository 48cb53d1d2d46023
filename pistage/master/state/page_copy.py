"""Copies the live state database into a single file that holds no deleted content.

There are two ways:

- Copy the pages as they are. This needs a state with incremental vacuum, which has always been written with
  `secure_delete`, and with recorded page checksums. `_PageCheck` then verifies the pages and erases their unused space.
- Rebuild the file with `VACUUM INTO`, which is much slower. The file of an earlier release needs this, because it may
  hold deleted rows anywhere.

Either way, the copy is then read in *parts* of `PART_BYTES`, and each part is hashed.
"""

from __future__ import annotations

import hashlib
import os
import sqlite3
import struct
import zlib
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from pistage.core import machine
from pistage.master.state.checksums import PageChecksums, damaged, open_read_only

PART_BYTES: Final = 1 << 20
INCREMENTAL: Final = 2  # a value of SQLite's `auto_vacuum`
_PAGE_BYTES = 4096
# Pointer map pages give the type of the pages that follow them: https://www.sqlite.org/fileformat2.html#ptrmap
_MAP_ENTRY_BYTES = 5
_BTREE_TYPES = (1, 5)  # the root page of a b-tree, and its other pages
_MAP_EVERY = _PAGE_BYTES // _MAP_ENTRY_BYTES + 1  # a pointer map page and the pages that it describes
_FIRST_MAP_PAGE = 2  # pages are numbered from 1
_BTREE_HEAD = struct.Struct(">BxxHH")  # flags, number of cells, start of their content
_LEAF_FLAG = 8
_LEAF_HEADER_BYTES = 8
_INTERIOR_HEADER_BYTES = 12
_CELL_POINTER_BYTES = 2
_ZEROS = bytes(_PAGE_BYTES)
_STEPS_PER_REPORT = 1_000_000

#: Receives the number of bytes that are finished. It stops the work by returning True.
Report = Callable[[int], bool]


def copy_verified(state_path: Path, to: Path, report: Report) -> tuple[int, tuple[str, ...]]:
    """Copy and verify the last committed state, without blocking the writer. The copy is not synced.

    Return its Raft log index and the SHA-256 of each part. Copying and verifying each count for half of the progress.
    Raise DamagedError or `sqlite3.DatabaseError` if the state is corrupt.
    """
    with closing(open_read_only(state_path)) as db:
        db.execute("BEGIN")
        index = machine.position(db).index
        page_check = _page_check_for(db, state_path)
        if page_check is not None:
            _copy_pages(db, to, report)
    if page_check is None:
        index = _rebuild_and_check(state_path, to, report)  # it reads the state again, so its copy may be newer
    return index, _hash_parts(to, page_check, report)


def rebuild(state_path: Path, to: Path, report: Report) -> None:
    """Write the rows of the last committed state into a new file that supports incremental vacuum."""
    with closing(open_read_only(state_path)) as db:
        if not db.execute("PRAGMA auto_vacuum").fetchone()[0]:
            db.execute("PRAGMA auto_vacuum = INCREMENTAL")  # affects only the copy
        db.set_progress_handler(lambda: report(size_of(to)), _STEPS_PER_REPORT // 10)
        db.execute("VACUUM INTO ?", (str(to),))


def copy_bytes(state_path: Path) -> int:
    """Estimate the size of a copy of the state. A rebuilt copy has no free pages."""
    with closing(open_read_only(state_path)) as db:
        mode, pages, free, page_bytes = read_layout(db)
    return (pages if mode == INCREMENTAL else pages - free) * page_bytes


def read_layout(db: sqlite3.Connection) -> tuple[int, ...]:
    """Return a database's `auto_vacuum` mode, its number of pages, how many of them are free, and their size."""
    names = ("auto_vacuum", "page_count", "freelist_count", "page_size")
    return tuple(db.execute(f"PRAGMA {name}").fetchone()[0] for name in names)


def size_of(path: Path) -> int:
    """Return the size of a file in bytes, or 0 if it does not exist."""
    with suppress(FileNotFoundError):
        return path.stat().st_size
    return 0


def _page_check_for(db: sqlite3.Connection, state_path: Path) -> _PageCheck | None:
    """Return the check for a copy of the pages in `db`'s open transaction, or None if the state must be rebuilt."""
    vacuum_mode, _pages, _free_pages, page_bytes = read_layout(db)
    if vacuum_mode != INCREMENTAL or page_bytes != _PAGE_BYTES:
        return None
    recorded = PageChecksums(state_path).of_open_read()
    if recorded is None:
        return None
    checksums, pages_in_wal = recorded
    return _PageCheck(state_path, checksums, pages_in_wal)


def _rebuild_and_check(state_path: Path, to: Path, report: Report) -> int:
    """Rebuild the state into `to`, verify it with SQLite's own check, and return its Raft log index."""
    rebuild(state_path, to, lambda done: report(done // 2))
    with closing(open_read_only(to)) as db:
        db.set_progress_handler(lambda: report(to.stat().st_size // 2), _STEPS_PER_REPORT)
        if db.execute("PRAGMA quick_check(1)").fetchone()[0] != "ok":
            raise damaged(state_path, "quick_check found a fault")
        return machine.position(db).index


def _copy_pages(db: sqlite3.Connection, to: Path, report: Report) -> None:
    def report_progress(status: int, left: int, total: int) -> None:
        if report((total - left) * _PAGE_BYTES // 2):
            raise InterruptedError

    with closing(sqlite3.connect(to, isolation_level=None)) as copy:
        copy.execute("PRAGMA journal_mode = OFF")
        copy.execute("PRAGMA synchronous = OFF")
        db.backup(copy, pages=4096, progress=report_progress)
    with closing(sqlite3.connect(to, isolation_level=None)) as copy:
        copy.execute("PRAGMA synchronous = OFF")
        copy.execute("PRAGMA journal_mode = DELETE")  # a reader of a file in WAL mode would create files beside it


def _hash_parts(path: Path, check: _PageCheck | None, report: Report) -> tuple[str, ...]:
    """Return the SHA-256 of each part of a copy. With `check`, first verify the part and erase its unused space."""
    hashes = []
    size = size_of(path)
    with path.open("r+b", buffering=0) as file:
        for offset in range(0, size, PART_BYTES):
            part = bytearray(min(PART_BYTES, size - offset))
            file.readinto(part)
            if check is not None:
                for erased in check.verify_and_erase(part, offset):
                    os.pwrite(file.fileno(), part[erased], offset + erased.start)
            hashes.append(hashlib.sha256(part).hexdigest())
            if report((size + offset) // 2):  # the second half of the progress
                raise InterruptedError
    return tuple(hashes)


class _PageCheck:
    """Verifies copied pages in order, and erases their unallocated space.

    SQLite may leave a stale copy of a row in that space when it rebalances a b-tree, even with `secure_delete`.

    `checksums` has the CRC-32 of each page of the database file. The pages that are in the write-ahead log (WAL) are
    not verified.
    """

    def __init__(self, state_path: Path, checksums: Sequence[int], pages_in_wal: set[int]) -> None:
        self._state_path = state_path
        self._checksums = checksums
        self._pages_in_wal = pages_in_wal
        self._page_types = b""  # one byte for each page after the latest pointer map page

    def verify_and_erase(self, part: bytearray, offset: int) -> list[slice]:
        """Process the part at `offset`, and return the ranges of it that were erased."""
        view = memoryview(part)
        erased = []
        # The first page is skipped: it holds only the schema, and the copy has a header of its own.
        first_page_at = _PAGE_BYTES if offset == 0 else 0
        for at in range(first_page_at, len(part), _PAGE_BYTES):
            number = (offset + at) // _PAGE_BYTES + 1  # pages are numbered from 1
            page = view[at : at + _PAGE_BYTES]
            self._verify(number, page)
            pages_after_map = (number - _FIRST_MAP_PAGE) % _MAP_EVERY
            if pages_after_map == 0:  # this page is a pointer map
                self._page_types = bytes(page[::_MAP_ENTRY_BYTES])  # the type is the first byte of each entry
                continue
            # The map's entry 0 describes the page right after the map.
            page_type = self._page_types[pages_after_map - 1]
            if page_type not in _BTREE_TYPES:
                continue
            start, end = _unallocated_range(page)
            if start < end and not _is_all_zeros(page[start:end]):
                page[start:end] = _ZEROS[start:end]
                erased.append(slice(at + start, at + end))
        return erased

    def _verify(self, number: int, page: memoryview) -> None:
        has_checksum = number <= len(self._checksums) and number not in self._pages_in_wal
        if has_checksum and zlib.crc32(page) != self._checksums[number - 1]:
            raise damaged(self._state_path, f"page {number} does not match its checksum")


def _unallocated_range(page: memoryview) -> tuple[int, int]:
    """Return the start and end of the unallocated space in a b-tree page.

    The page holds a header, one pointer per cell, the unallocated space, and then the cells.
    """
    flags, cells, cells_start = _BTREE_HEAD.unpack_from(page)
    header_bytes = _LEAF_HEADER_BYTES if flags & _LEAF_FLAG else _INTERIOR_HEADER_BYTES
    return header_bytes + _CELL_POINTER_BYTES * cells, cells_start


def _is_all_zeros(data: memoryview) -> bool:
    return _ZEROS.startswith(data)
