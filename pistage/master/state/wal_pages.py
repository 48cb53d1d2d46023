"""Reads SQLite's write-ahead log (WAL) to find out which database pages it holds.

The WAL is a header followed by frames, each with the new content of one page. The last frame of a transaction also has
the database's new size in pages. The format is described at https://www.sqlite.org/fileformat2.html#walformat.
"""

from __future__ import annotations

import os
import struct
import sys
from array import array
from pathlib import Path

from pistage.value import Frozen

_WAL_MAGIC = 0x377F0682  # with the lowest bit set, the checksums read big-endian words
# The size and the fields of the WAL's header.
_WAL_HEAD = 32
_WAL_MAGIC_FIELD = slice(0, 4)
_WAL_PAGE_SIZE = slice(8, 12)
_WAL_SALT = slice(16, 24)
_WAL_CHECKSUM = slice(24, 32)  # of all the bytes before it
# A frame is a header and one page. The header starts with two numbers. The first is the page's number. The second is
# the database's size in pages if this is the last frame of a transaction, and otherwise 0.
_FRAME_HEAD = 24
_FRAME_NUMBERS = slice(0, 8)
_FRAME_SALT = slice(8, 16)  # equals the WAL's salt, unless the frame is left over from earlier
_FRAME_CHECKSUM = slice(16, 24)  # continues the previous checksum over the frame's two numbers and its page


class WalPages(Frozen, kw_only=False):
    """The pages in a WAL, and how far its transactions have shrunk the database."""

    numbers: set[int]
    #: The database's smallest size in pages after any transaction in the WAL, or `sys.maxsize` if there is none. A
    #: vacuum has freed the pages beyond it, so a checkpoint may have cut them off the file.
    min_page_count: int


def scan_frame_headers(wal_path: Path, page_size: int) -> WalPages:
    """Return the pages of all frames. `page_size` is 0 if it is not known yet.

    This is cheap, but includes leftover frames that SQLite itself ignores.
    """
    pages: set[int] = set()
    min_page_count = sys.maxsize
    try:
        with wal_path.open("rb", buffering=0) as file:
            fd = file.fileno()
            at = _WAL_HEAD
            end = os.fstat(fd).st_size
            page_size = page_size or int.from_bytes(os.pread(fd, 4, _WAL_PAGE_SIZE.start), "big")
            while at + _FRAME_HEAD <= end:
                head = os.pread(fd, 8, at)  # `_FRAME_NUMBERS`: two numbers of 4 bytes each
                pages.add(int.from_bytes(head[:4], "big"))
                pages_after_commit = int.from_bytes(head[4:], "big")
                if pages_after_commit:
                    min_page_count = min(min_page_count, pages_after_commit)
                at += _FRAME_HEAD + page_size
    except FileNotFoundError:
        pass
    return WalPages(pages, min_page_count)


def scan_committed_frames(wal_path: Path) -> WalPages:
    """Return exactly the pages that SQLite will read from the WAL after a crash, by verifying every frame.

    Only complete transactions before the first corrupt frame count.
    """
    try:
        raw = wal_path.read_bytes()
    except FileNotFoundError:
        return WalPages(set(), sys.maxsize)
    magic = int.from_bytes(raw[_WAL_MAGIC_FIELD], "big")
    page_size = int.from_bytes(raw[_WAL_PAGE_SIZE], "big")
    if magic not in {_WAL_MAGIC, _WAL_MAGIC | 1} or len(raw) < _WAL_HEAD:
        return WalPages(set(), sys.maxsize)
    is_big_endian = bool(magic & 1)
    checksum = _wal_checksum((0, 0), raw[: _WAL_CHECKSUM.start], is_big_endian)
    pages: set[int] = set()
    pending: set[int] = set()  # the pages of a transaction whose last frame has not been seen yet
    min_page_count = sys.maxsize
    if raw[_WAL_CHECKSUM] != struct.pack(">II", *checksum):  # the header is corrupt, so SQLite ignores the whole WAL
        return WalPages(pages, min_page_count)
    frame_size = _FRAME_HEAD + page_size
    for at in range(_WAL_HEAD, len(raw) - frame_size + 1, frame_size):  # the offset of each complete frame
        head = raw[at : at + _FRAME_HEAD]
        page = raw[at + _FRAME_HEAD : at + frame_size]
        number, pages_after_commit = struct.unpack(">II", head[_FRAME_NUMBERS])
        checksum = _wal_checksum(checksum, head[_FRAME_NUMBERS] + page, is_big_endian)
        has_same_salt = head[_FRAME_SALT] == raw[_WAL_SALT]
        has_valid_checksum = head[_FRAME_CHECKSUM] == struct.pack(">II", *checksum)
        if not has_same_salt or not has_valid_checksum:
            break
        pending.add(number)
        if pages_after_commit:
            pages |= pending
            pending.clear()
            min_page_count = min(min_page_count, pages_after_commit)
    return WalPages(pages, min_page_count)


def _wal_checksum(before: tuple[int, int], data: bytes, is_big_endian: bool) -> tuple[int, int]:
    """Continue SQLite's running WAL checksum over `data`, read as pairs of 32-bit words."""
    words = array("I", data)
    if is_big_endian is not (sys.byteorder == "big"):
        words.byteswap()
    first, second = before
    pairs = iter(words)
    for even, odd in zip(pairs, pairs, strict=True):
        first = (first + even + second) & 0xFFFFFFFF
        second = (second + odd + first) & 0xFFFFFFFF
    return first, second
