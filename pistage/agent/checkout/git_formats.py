"""Writes a Git pack and a Git index from files and listings; see gitformat-pack(5) and gitformat-index(5).

Git would need the files on disk under their own names, and would compress each of them for every task.
"""

from __future__ import annotations

import hashlib
import struct
import zlib
from bisect import bisect_right
from collections.abc import Iterable
from pathlib import Path
from typing import BinaryIO, Final

from pistage.git.objects import Listing, id_in

_HEADER: Final = struct.Struct(">4sII")  # signature, version, entries
_TYPES: Final = {b"tree": 2, b"blob": 3}
_LARGE: Final = 1 << 31  # offsets from here on are in a table of their own
_INDEX_ENTRY: Final = struct.Struct(">24xI12x")  # only the mode; `refresh_indexes` adds the rest
_NAME_LENGTH_MAX: Final = 0xFFF


class GitPackWriter:
    """Writes uncompressed objects to the empty `file`, which is open for reading and writing. All methods block."""

    def __init__(self, file: BinaryIO, algorithm: str) -> None:
        self._file = file
        self._algorithm = algorithm
        self._places: dict[bytes, tuple[int, int]] = {}  # the offset and checksum of each object
        self._end = file.write(bytes(_HEADER.size))

    def add(self, name: bytes, kind: bytes, size: int, pieces: Iterable[bytes]) -> None:
        """Add an object, unless the pack has it or its content does not have the hexadecimal id `name`."""
        if (raw := bytes.fromhex(name.decode())) in self._places:
            return
        digest = hashlib.new(self._algorithm, b"%s %d\0" % (kind, size), usedforsecurity=False)
        stream = zlib.compressobj(0)
        checksum = self._write(_object_header(_TYPES[kind], size), 0)
        for piece in pieces:
            digest.update(piece)
            checksum = self._write(stream.compress(piece), checksum)
        checksum = self._write(stream.flush(), checksum)
        if digest.digest() == raw:
            self._places[raw] = (self._end, checksum)
            self._end = self._file.tell()
        else:
            self._file.seek(self._end)

    def finish(self) -> bytes:
        """Complete the pack, and return the content of its `.idx` file."""
        self._file.truncate(self._end)
        self._file.seek(0)
        self._file.write(_HEADER.pack(b"PACK", 2, len(self._places)))
        self._file.seek(0)
        digest = hashlib.new(self._algorithm, usedforsecurity=False)
        while piece := self._file.read(1 << 20):
            digest.update(piece)
        self._file.write(digest.digest())
        return _with_checksum(self._tables() + digest.digest(), self._algorithm)

    def _tables(self) -> bytes:
        names = sorted(self._places)
        fanout = [bisect_right(names, first, key=lambda name: name[0]) for first in range(256)]
        checksums = [self._places[name][1] for name in names]
        offsets: list[int] = []
        large: list[int] = []
        for name in names:
            offset = self._places[name][0]
            offsets.append(offset if offset < _LARGE else _LARGE + len(large))
            if offset >= _LARGE:
                large.append(offset)
        head = struct.pack(">4s257I", b"\xfftOc", 2, *fanout)
        return b"".join([head, *names, struct.pack(f">{2 * len(names)}I{len(large)}Q", *checksums, *offsets, *large)])

    def _write(self, data: bytes, checksum: int) -> int:
        self._file.write(data)
        return zlib.crc32(data, checksum)


def write_index(file: Path, listing: Listing, algorithm: str) -> None:
    """Write an index of version 2 that stages `listing`, without sizes and times."""
    parts = [_HEADER.pack(b"DIRC", 2, len(listing))]
    for path in sorted(listing):
        row = listing[path]
        name = bytes.fromhex(id_in(row).decode())
        entry = _INDEX_ENTRY.pack(int(row[:6], 8)) + name + min(len(path), _NAME_LENGTH_MAX).to_bytes(2) + path
        parts.append(entry + bytes(8 - len(entry) % 8))
    file.write_bytes(_with_checksum(b"".join(parts), algorithm))


def _object_header(kind: int, size: int) -> bytes:
    header = bytearray([kind << 4 | size & 0xF])
    size >>= 4
    while size:
        header[-1] |= 0x80
        header.append(size & 0x7F)
        size >>= 7
    return bytes(header)


def _with_checksum(content: bytes, algorithm: str) -> bytes:
    return content + hashlib.new(algorithm, content, usedforsecurity=False).digest()
