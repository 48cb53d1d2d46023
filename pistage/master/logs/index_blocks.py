"""Summaries of a run's log index, one per 1,024 records, for seeking in the logs without reading every record.

The `blocks` file that stores them is only a cache: missing or damaged summaries are recomputed from the index.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterable, Iterator
from functools import lru_cache
from pathlib import Path
from typing import Final

from pistage.core import ids
from pistage.master.logs.run_index import FrameRecord, StreamKey
from pistage.value import Mutable, field

BLOCK_RECORDS: Final = 1024
# CRC32 of the rest of the block, CRC32 of all records up to its last, gaps, streams, at_min, at_max.
_HEAD = struct.Struct("<IIIIQQ")
_CRC_BYTES: Final = 4  # the size of the first field of `_HEAD`
_STREAM = struct.Struct("<16sHBxIQ")  # attempt, step, stream, lines, bytes


class StreamAmount(Mutable, kw_only=False):
    """A number of stored log bytes, and the number of newlines in them."""

    size: int = 0
    lines: int = 0


class IndexBlock(Mutable, kw_only=False):
    """A summary of a group of consecutive log index records, which lets readers skip the group without reading it.

    It holds the byte and line counts of each log stream, and the earliest and latest timestamp (ms UTC).
    """

    at_min: int = 1 << 63  # later than any timestamp, so that the first record replaces it
    at_max: int = 0
    streams: dict[StreamKey, StreamAmount] = field(default_factory=dict)
    gaps: int = 0  # the number of records that only mark missing output

    def add(self, record: FrameRecord) -> None:
        """Include one more log index record in this summary's byte counts, line counts and time range."""
        if record.is_barrier:  # it only marks the start of a leader's term
            return
        self.at_min = min(self.at_min, record.at)
        self.at_max = max(self.at_max, record.at)
        amount = self.streams.get(record.key)
        if amount is None:
            amount = self.streams[record.key] = StreamAmount()
        amount.size += record.kept  # the bytes that are stored, so 0 for a gap
        amount.lines += record.lines
        if record.gap is not None:
            self.gaps += 1


def block_of(records: Iterable[FrameRecord]) -> IndexBlock:
    """Summarize log index records: their byte and line counts per stream, and their time range."""
    block = IndexBlock()
    for record in records:
        block.add(record)
    return block


def pack(block: IndexBlock, check: int) -> bytes:
    """Encode the summary of a group of log index records, for storage in the run's `blocks` file.

    `check` is the CRC32 of the log index from its start to the end of this group.
    """
    streams = b"".join(
        _STREAM.pack(_bytes_of(attempt_id), int(step), stream, amount.lines, amount.size)
        for (attempt_id, step, stream), amount in block.streams.items()
    )
    # The first four bytes are the CRC32 of all that follows them. Pack a placeholder for it, and cut that off.
    head = _HEAD.pack(0, check, block.gaps, len(block.streams), block.at_min, block.at_max)
    body = head[_CRC_BYTES:] + streams
    return zlib.crc32(body).to_bytes(_CRC_BYTES, "little") + body


def each(path: Path) -> Iterator[IndexBlock]:
    """Read a file of log index summaries, each of which describes one group of index records, and yield them one at a
    time.

    This saves memory: in a run with thousands of streams, a summary can be as large as the records that it describes.
    """
    return (block for block, _, _ in each_checked(path))


def each_checked(path: Path) -> Iterator[tuple[IndexBlock, int, bytes]]:
    """Read a file of log index summaries, each of which describes one fixed-size group of index records.

    Yields `(summary, checksum, encoded summary)` for each. The checksum is the CRC32 of the log index from its start to
    the end of that group. Reading stops at the first summary that is incomplete or damaged.
    """
    try:
        with path.open("rb") as file:
            while len(head := file.read(_HEAD.size)) == _HEAD.size:
                stored_crc, index_crc, gaps, count, at_min, at_max = _HEAD.unpack(head)
                # A group cannot have more streams than records, so a larger count is damage.
                if count > BLOCK_RECORDS:
                    return
                body = file.read(count * _STREAM.size)
                is_complete = len(body) == count * _STREAM.size
                actual_crc = zlib.crc32(body, zlib.crc32(head[_CRC_BYTES:]))  # of all that follows `stored_crc`
                if not is_complete or actual_crc != stored_crc:
                    return
                streams = {
                    (_id_of(attempt), str(step), stream): StreamAmount(size, lines)
                    for attempt, step, stream, lines, size in _STREAM.iter_unpack(body)
                }
                yield IndexBlock(at_min, at_max, streams, gaps), index_crc, head + body
    except FileNotFoundError:
        return


_id_of = lru_cache(maxsize=4096)(ids.from_bytes)
_bytes_of = lru_cache(maxsize=4096)(ids.to_bytes)
