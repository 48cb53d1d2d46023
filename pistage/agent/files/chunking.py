"""Cutting: how the contents of files, one after the other, become blocks; see `pistage.wire.bundles`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from pistage.wire.bundles import BLOCK_BYTES_MAX


def block_lengths(sizes: Iterable[int], *, most: int = BLOCK_BYTES_MAX) -> Iterator[int]:
    """The lengths of the blocks for files of these sizes. Files that fill a block share none with others."""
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
