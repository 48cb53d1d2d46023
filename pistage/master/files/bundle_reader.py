"""Reads stored artifacts and caches.

Each is a bundle: a list of files and their concatenated content, split into blocks.

A reader can list the files of a bundle, and stream any byte range of their content.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left, bisect_right
from collections.abc import AsyncGenerator
from itertools import accumulate
from typing import Final

from pistage.core import limits
from pistage.core.bounded_cache import BoundedCache
from pistage.master.files.store import BlockStore
from pistage.value import Frozen
from pistage.wire.bundles import BundleEntry, BundleRoot, unpack_entries, unpack_outer_links, unpack_root

#: The size limit for the cached index of one bundle, which maps paths to offsets. Indexes are cached because a user who
#: browses an HTML report requests many files of the same artifact.
_INDEX_BYTES_MAX: Final = 16 * limits.MIB  # about 50,000 files; the cache holds twice as much
_ENTRY_BYTES: Final = 280  # memory for one file in an index, without its strings


class PlacedEntry(Frozen, kw_only=False):
    """The metadata of one file in an artifact or cache, with the offset of its data in the concatenated content of all
    the files.
    """

    entry: BundleEntry
    offset: int


class BundleReader:
    """Lists and reads the files in stored artifacts and caches, to serve them to users.

    Only a few blocks of data are in memory at a time, however large the files are.
    """

    def __init__(self, blocks: BlockStore) -> None:
        self._blocks = blocks
        self._slots = asyncio.Semaphore(limits.BLOCK_READERS_MAX)
        self._indexes = BoundedCache[dict[str, PlacedEntry]](2 * _INDEX_BYTES_MAX, entry_bytes_max=_INDEX_BYTES_MAX)

    async def root(self, bundle: str) -> BundleRoot:
        """Load the root block of an artifact or cache, which lists the blocks that hold its file entries and contents.

        `bundle` is the root block's hex digest. Raises PistageError `not_found` if no master has it.
        """
        return unpack_root(await self._blocks.get(bytes.fromhex(bundle)))

    async def entries(self, root: BundleRoot, number: int) -> list[BundleEntry]:
        """Load one page of the file list of an artifact or cache. `number` is the page's index in `root.entries`."""
        packed = await self._blocks.get(root.entries[number].digest)
        return await self._blocks.run(unpack_entries, (packed,))

    async def outer_links(self, root: BundleRoot) -> list[BundleEntry]:
        """Return the links that point outside an artifact, which no page of `entries` has."""
        return await self._blocks.run(unpack_outer_links, root) if root.outer_links else []

    async def find(self, bundle: str, root: BundleRoot, path: str) -> PlacedEntry | None:
        """Find a file by its path in a bundle (the files of one artifact or cache).

        Returns the file's metadata and the offset of its content in the bundle, or None if there is no such path.
        """
        if (known := self._indexes.get(bundle)) is not None:
            return known.get(path)
        index: dict[str, PlacedEntry] = {}
        found = None
        offset = 0
        size = 0
        for number in range(len(root.entries)):
            placed, offset = _placed(await self.entries(root, number), offset)
            found = found or placed.get(path)
            size += sum(_ENTRY_BYTES + len(name) + len(one.entry.target) for name, one in placed.items())
            if size <= _INDEX_BYTES_MAX:
                index |= placed
            elif found is not None:  # the index is too large to cache, so the remaining pages are not needed
                return found
        if size <= _INDEX_BYTES_MAX:
            self._indexes.keep(bundle, index, size)
        return found

    async def refuse_if_lost(self, root: BundleRoot, start: int, end: int) -> None:
        """Check that a byte range of an artifact or cache can still be read.

        Raises PistageError `not_found` if any of its data is lost.

        `start` and `end` are offsets into the concatenated content of all its files.
        """
        ends = list(accumulate(block.length for block in root.contents))
        first = bisect_right(ends, start)  # the block with the first byte of the range
        last = bisect_left(ends, end)  # the block with its last byte
        blocks = root.contents[first : last + 1] if start < end else ()
        await self._blocks.refuse_unless_there([block.digest for block in blocks])

    async def refuse_unless_whole(self, root: BundleRoot) -> None:
        """Check that an artifact or cache is still stored completely.

        Raises PistageError `not_found` if any of its data blocks is lost.
        """
        await self._blocks.refuse_unless_there([block.digest for block in (*root.contents, *root.entries)])

    async def contents(self, root: BundleRoot, start: int, end: int) -> AsyncGenerator[memoryview]:
        """Yield a byte range of the files in a bundle (one artifact or cache).

        `start` and `end` are offsets into the concatenated content of all its files. The caller must close the
        generator.
        """
        ends = list(accumulate(block.length for block in root.contents))  # the offset at which each block ends
        number = bisect_right(ends, start)  # the block with the first byte of the range
        while start < end:
            async with self._slots:
                data = await self._blocks.get(root.contents[number].digest)
                block_start = ends[number] - len(data)
                yield memoryview(data)[start - block_start : end - block_start]
            start = ends[number]
            number = number + 1


def _placed(entries: list[BundleEntry], offset: int) -> tuple[dict[str, PlacedEntry], int]:
    """Compute where each file's data starts in the concatenated content of an artifact or cache.

    The first of `entries` starts at `offset`.

    Returns a mapping from path to file entry and offset, and the offset just after the last file.
    """
    placed = {}
    for entry in entries:
        placed[entry.path] = PlacedEntry(entry, offset)
        offset += entry.size
    return placed, offset
