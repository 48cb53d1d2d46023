"""Splits the file contents of an artifact or a cache into blocks, the units of upload and storage.

See `pistage.wire.bundles` for the format.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterable, Iterator, Sequence
from contextlib import aclosing
from hashlib import blake2s
from typing import Final

from pistage.core import limits
from pistage.wire.bundles import BLOCK_BYTES_MAX, BundleEntry, pack_entries

# The possible average block lengths. Small blocks make a change cheap to upload, but each block costs a request, a disk
# sync and an entry in the bundle's list of blocks. A large cache therefore gets larger blocks.
_AVERAGES: Final = (256 * limits.KIB, limits.MIB, BLOCK_BYTES_MAX)
_BLOCKS_MAX: Final = 2_048  # with more blocks than this, the next average applies
_INDEX_ENTRIES: Final = 512  # the average number of entries in a block of a cache's index
_SPAN_BLOCKS_MAX: Final = 16


def block_lengths(sizes: Iterable[int], *, most: int = BLOCK_BYTES_MAX) -> Iterator[int]:
    """Decide how to split the concatenated contents of files into blocks for upload, and yield each block's length in
    order.

    `sizes` are the file sizes, and `most` is the maximum block size. Small files share a block. A file of at least
    `most` bytes gets blocks of its own.
    """
    length = 0
    for size in sizes:
        if size >= most:
            if length:
                yield length
            yield from [most] * (size // most)
            if size % most:
                yield size % most
            length = 0
        elif length + size > most:
            yield length
            length = size
        else:
            length += size
    if length:
        yield length


def lengths_by_path(entries: Sequence[BundleEntry], averages: Sequence[int] = _AVERAGES) -> list[int]:
    """Return block lengths like `block_lengths`, but let the paths of the files decide where a block ends.

    The same files then end blocks every time. Adding or removing a file therefore changes only the blocks around it,
    and the other blocks need not be uploaded again.

    A block first grows to half the average length. From then on, it ends after a file for which `_may_end_block`
    holds, which takes about another half.

    The average length is the first of `averages` that needs at most `_BLOCKS_MAX` blocks, or else the last.
    """
    total = sum(entry.size for entry in entries)
    average = next((one for one in averages if total <= one * _BLOCKS_MAX), averages[-1])
    half = average // 2
    groups: list[list[int]] = [[]]  # the file sizes between two block boundaries; the last group is still growing
    length = 0
    for entry in entries:
        if entry.size >= half:  # a large file often changes alone, so it gets a group of its own
            groups.append([entry.size])
            groups.append([])
            length = 0
        elif entry.size:
            groups[-1].append(entry.size)
            length += entry.size
            if length >= half and _may_end_block(entry, half):
                groups.append([])
                length = 0
    return [block_length for sizes in groups for block_length in block_lengths(sizes)]


def index_by_path(entries: Sequence[BundleEntry]) -> Iterator[bytes]:
    """Pack the file list like `pack_entries`, but let the paths decide where a block ends.

    Once a block has half the average number of entries, it ends after the next entry whose path hashes to 0.
    """
    half = _INDEX_ENTRIES // 2
    begin = 0
    for end, entry in enumerate(entries, 1):
        is_last = end == len(entries)
        if is_last or (end - begin >= half and _hash_below(entry.path, half) == 0):
            yield from pack_entries(entries[begin:end])
            begin = end


def spans_of(lengths: Iterable[int]) -> list[list[int]]:
    """Group block lengths into spans of at most `BLOCK_BYTES_MAX` bytes, which are read and hashed at once."""
    spans: list[list[int]] = []
    for length in lengths:
        if not spans or len(spans[-1]) == _SPAN_BLOCKS_MAX or sum(spans[-1]) + length > BLOCK_BYTES_MAX:
            spans.append([])
        spans[-1].append(length)
    return spans


async def regrouped(pieces: AsyncGenerator[bytes | bytearray], lengths: Sequence[int]) -> AsyncGenerator[bytearray]:
    """Yield the bytes of `pieces` in chunks of the given `lengths`."""
    rest = bytearray()
    async with aclosing(pieces):
        for length in lengths:
            while len(rest) < length:
                rest += await anext(pieces)
            yield rest[:length]
            del rest[:length]


def _may_end_block(entry: BundleEntry, interval_bytes: int) -> bool:
    """Choose about one file in every `interval_bytes` bytes of contents, and the same files every time.

    For example, with an interval of 128 KiB, a file of 32 KiB has a chance of one in four. A hash of the file's path
    takes the place of a random number.
    """
    return _hash_below(entry.path, interval_bytes) < entry.size


def _hash_below(path: str, count: int) -> int:
    """Return a number below `count` that looks random, but depends only on `path`."""
    return int.from_bytes(blake2s(path.encode("utf-8", "surrogateescape"), digest_size=4).digest()) % count
