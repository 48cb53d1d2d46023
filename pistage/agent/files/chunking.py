"""Splits the file contents of an artifact or a cache into blocks, the units of upload and storage.

See `pistage.wire.bundles` for the format.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from pistage.wire.bundles import BLOCK_BYTES_MAX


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
