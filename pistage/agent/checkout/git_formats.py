"""Writes a Git pack and a Git index from files and listings; see gitformat-pack(5) and gitformat-index(5).

Running Git for this would need the files on disk under their own names, and would compress each of them for every task.
"""

from __future__ import annotations

import hashlib
import struct
import zlib
from bisect import bisect_right
from collections.abc import Iterable
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

from pistage.git.objects import Listing, id_in

_HEADER: Final = struct.Struct(">4sII")  # signature, version, entries
_TYPES: Final = {b"tree": 2, b"blob": 3}
_LARGE: Final = 1 << 31  # a `.idx` file keeps offsets of this size or more in a separate table, with 8 bytes each
# The stat data of an index entry: zeros, except for the file mode. `refresh_indexes` fills in the rest later.
_INDEX_ENTRY: Final = struct.Struct(">24xI12x")
_NAME_LENGTH_MAX: Final = 0xFFF


class _PackedObject(NamedTuple):
    offset: int  # where the object starts in the pack
    checksum: int  # the CRC-32 of the object's bytes in the pack


class GitPackWriter:
    """Writes uncompressed objects to the empty `file`, which is open for reading and writing. All methods block."""

    def __init__(self, file: BinaryIO, algorithm: str) -> None:
        self._file = file
        self._algorithm = algorithm
        self._objects: dict[bytes, _PackedObject] = {}  # by binary object id
        self._end = file.write(bytes(_HEADER.size))  # reserves room for the header, which `finish` writes

    def add(self, name: bytes, kind: bytes, size: int, pieces: Iterable[bytes]) -> None:
        """Add the object that has the hexadecimal id `name` and the content `pieces`.

        The object is skipped if the pack already has it, or if its content does not hash to `name`.
        """
        raw = bytes.fromhex(name.decode())
        if raw in self._objects:
            return
        digest = hashlib.new(self._algorithm, b"%s %d\0" % (kind, size), usedforsecurity=False)
        stream = zlib.compressobj(0)
        checksum = self._write(_object_header(_TYPES[kind], size), 0)
        for piece in pieces:
            digest.update(piece)
            checksum = self._write(stream.compress(piece), checksum)
        checksum = self._write(stream.flush(), checksum)
        if digest.digest() == raw:
            self._objects[raw] = _PackedObject(offset=self._end, checksum=checksum)
            self._end = self._file.tell()
        else:
            self._file.seek(self._end)  # the next object overwrites this one, or `finish` cuts it off

    def finish(self) -> bytes:
        """Complete the pack, and return the content of its `.idx` file."""
        self._file.truncate(self._end)
        self._file.seek(0)
        self._file.write(_HEADER.pack(b"PACK", 2, len(self._objects)))
        self._file.seek(0)
        digest = hashlib.new(self._algorithm, usedforsecurity=False)
        while piece := self._file.read(1 << 20):
            digest.update(piece)
        self._file.write(digest.digest())
        return _with_checksum(self._tables() + digest.digest(), self._algorithm)

    def _tables(self) -> bytes:
        """Return the `.idx` file of version 2, up to its two final checksums.

        After the header come the fan-out table, the sorted object ids, their CRC-32s, their 4-byte offsets, and the
        8-byte offsets. Item N of the fan-out table counts the ids whose first byte is at most N. A 4-byte offset with
        its highest bit set is a position in the table of 8-byte offsets.
        """
        names = sorted(self._objects)
        fanout = [bisect_right(names, first, key=lambda name: name[0]) for first in range(256)]
        checksums = [self._objects[name].checksum for name in names]
        offsets: list[int] = []
        large: list[int] = []
        for name in names:
            offset = self._objects[name].offset
            if offset < _LARGE:
                offsets.append(offset)
            else:
                offsets.append(_LARGE + len(large))
                large.append(offset)
        head = struct.pack(">4s257I", b"\xfftOc", 2, *fanout)  # signature, version, and the 256 fan-out counts
        checksum_table = struct.pack(f">{len(checksums)}I", *checksums)
        offset_table = struct.pack(f">{len(offsets)}I", *offsets)
        large_offset_table = struct.pack(f">{len(large)}Q", *large)
        return b"".join([head, *names, checksum_table, offset_table, large_offset_table])

    def _write(self, data: bytes, checksum: int) -> int:
        self._file.write(data)
        return zlib.crc32(data, checksum)


def write_index(file: Path, listing: Listing, algorithm: str) -> None:
    """Write an index of version 2 that stages `listing`, without sizes and times."""
    parts = [_HEADER.pack(b"DIRC", 2, len(listing))]
    for path in sorted(listing):
        row = listing[path]
        object_id = bytes.fromhex(id_in(row).decode())
        mode = int(row[:6], 8)  # a row starts with an octal mode, such as 100644
        flags = min(len(path), _NAME_LENGTH_MAX).to_bytes(2)  # the low 12 bits are the path's length
        entry = _INDEX_ENTRY.pack(mode) + object_id + flags + path
        parts.append(entry + bytes(8 - len(entry) % 8))  # 1 to 8 NUL bytes pad it to a multiple of 8
    file.write_bytes(_with_checksum(b"".join(parts), algorithm))


def _object_header(kind: int, size: int) -> bytes:
    """Encode an object's type and size.

    The first byte holds the type and the size's low 4 bits, and each further byte holds the next 7 bits. A byte's
    highest bit is set if another byte follows.
    """
    header = bytearray([kind << 4 | size & 0xF])
    size >>= 4
    while size:
        header[-1] |= 0x80
        header.append(size & 0x7F)
        size >>= 7
    return bytes(header)


def _with_checksum(content: bytes, algorithm: str) -> bytes:
    return content + hashlib.new(algorithm, content, usedforsecurity=False).digest()
