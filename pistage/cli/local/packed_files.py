"""Compares working files with the blobs that Git has staged, and later reads exactly what was compared.

All functions block. They raise `TreeChangedError` if a file has changed, and `PistageError` if it cannot be read.
"""

from __future__ import annotations

import hashlib
import os
import zlib
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import contextmanager
from enum import Enum, auto
from functools import partial
from typing import Final

from pistage.core import limits
from pistage.core.paths.display import display_path
from pistage.errors import Code, PistageError
from pistage.git.objects import LFS_POINTER_START, object_id
from pistage.platforms import O_BINARY, O_NOFOLLOW
from pistage.value import Frozen

_PIECE_BYTES: Final = limits.MIB


class TreeChangedError(PistageError):
    """Raised if a file has changed while its tree was packed or read. Packing the tree again may succeed."""

    @staticmethod
    def of(path: str) -> TreeChangedError:
        message = f"{display_path(path)} changed while the working tree was being sent"
        return TreeChangedError(Code.CONFLICT, message, hint="wait until it is complete, or add it to .gitignore")


class BlobMatch(Enum):
    """How the content to send relates to the staged blob."""

    EQUAL = auto()
    # The blob is the content's LFS pointer. Or the blob has LF line endings, and the content has the CRLF endings that
    # `.gitattributes` asks for.
    CONVERTED = auto()
    UNKNOWN = auto()  # a filter other than LFS has produced the blob, or the index is outdated


class ScannedFile(Frozen, gc=False):
    """The size and checksum of what is sent for the file at the absolute `path`."""

    path: str
    size: int
    checksum: int
    match: BlobMatch = BlobMatch.UNKNOWN
    drops_cr: bool = False
    is_pointer: bool = False  # it begins like an LFS pointer

    def pieces(self) -> Generator[bytes]:
        """Yield the content. If the file has changed since the scan, raise TreeChangedError before the last piece."""
        left = self.size
        checksum = 0
        pieces = _read(self.path)
        for piece in _without_cr(pieces) if self.drops_cr else pieces:
            left -= len(piece)
            checksum = zlib.crc32(piece, checksum)
            has_other_content = left == 0 and checksum != self.checksum
            if left < 0 or has_other_content:
                break
            yield piece
            if not left:
                return
        raise TreeChangedError.of(self.path)


def size_of(path: str) -> int:
    with _reading(path):
        return os.lstat(path).st_size


def scan_file(path: str, size: int, blob: bytes, algorithm: str, *, is_lfs: bool, keeps_cr: bool) -> ScannedFile:
    """Compare the file of `size` bytes at `path` with the blob whose id is `blob`.

    Three contents are tried in turn: the file's LFS pointer, the file itself, and the file with CRLF converted to LF.
    If only the last matches, the file is sent with LF, unless `keeps_cr` is set.
    """
    read: Callable[[], Iterable[bytes]] = partial(_read, path)  # each call starts at the beginning of the file
    if size <= _PIECE_BYTES:
        read = partial(iter, list(read()))  # a small file is read from disk only once
    if is_lfs:
        plain = _Measure(read())
        if _pointer_id(algorithm, size, plain) == blob:
            return plain.scanned(path, BlobMatch.CONVERTED)
    plain = _Measure(read())
    if object_id(algorithm, b"blob", size, plain) == blob:
        return plain.scanned(path, BlobMatch.EQUAL)
    if plain.size != size:
        raise TreeChangedError.of(path)
    # Hashing `without_cr` reads through `with_cr`, so both describe the very bytes that are compared with the blob.
    # `plain` comes from an earlier read, and the file may have changed since.
    with_cr = _Measure(read())
    without_cr = _Measure(_without_cr(with_cr))
    size_without_cr = sum(map(len, _without_cr(read())))
    if object_id(algorithm, b"blob", size_without_cr, without_cr) != blob:
        return plain.scanned(path, BlobMatch.UNKNOWN)
    if keeps_cr:
        return with_cr.scanned(path, BlobMatch.CONVERTED)
    return without_cr.scanned(path, BlobMatch.EQUAL, drops_cr=True)


class _Measure:
    """Wraps the pieces of a file, and computes their size and checksum while a consumer iterates over them."""

    def __init__(self, pieces: Iterable[bytes]) -> None:
        self._pieces = pieces
        self._checksum = 0
        self._is_pointer = False
        self.size = 0

    def __iter__(self) -> Iterator[bytes]:
        for piece in self._pieces:
            if not self.size:
                self._is_pointer = piece.startswith(LFS_POINTER_START)
            self.size += len(piece)
            self._checksum = zlib.crc32(piece, self._checksum)
            yield piece

    def scanned(self, path: str, match: BlobMatch, *, drops_cr: bool = False) -> ScannedFile:
        return ScannedFile(
            path=path,
            size=self.size,
            checksum=self._checksum,
            match=match,
            drops_cr=drops_cr,
            is_pointer=self._is_pointer,
        )


def _pointer_id(algorithm: str, size: int, pieces: Iterable[bytes]) -> bytes:
    digest = hashlib.sha256()
    for piece in pieces:
        digest.update(piece)
    pointer = b"%s\noid sha256:%s\nsize %d\n" % (LFS_POINTER_START, digest.hexdigest().encode(), size)
    return object_id(algorithm, b"blob", len(pointer), [pointer])


def _read(path: str) -> Iterator[bytes]:
    with _reading(path):
        opened = os.open(path, os.O_RDONLY | O_BINARY | O_NOFOLLOW)
        try:
            while piece := os.read(opened, _PIECE_BYTES):
                yield piece
        finally:
            os.close(opened)


def _without_cr(pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the pieces with each CRLF replaced by LF."""
    held = b""
    for piece in pieces:
        joined = held + piece
        held = b"\r" if joined.endswith(b"\r") else b""  # its LF may begin the next piece
        yield joined.removesuffix(held).replace(b"\r\n", b"\n")
    yield held


@contextmanager
def _reading(path: str) -> Iterator[None]:
    try:
        yield
    except FileNotFoundError, NotADirectoryError, IsADirectoryError:
        raise TreeChangedError.of(path) from None
    except OSError as error:
        raise PistageError(Code.CONFLICT, f"cannot read {display_path(path)}: {error.strerror}") from None
