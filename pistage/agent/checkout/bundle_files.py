"""Downloads chosen files of a bundle, without the blocks that only other files need.

The contents of a bundle's files are concatenated in the order of its entries, and this stream is cut into blocks.
A block can therefore hold several files, and a file can span several blocks.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Sequence
from itertools import accumulate
from pathlib import Path

from pistage.agent.checkout.files import FilePart, refusal
from pistage.agent.files.transfers import FileTransfers
from pistage.background import run_in_thread
from pistage.wire.bundles import BundleEntry, BundleRoot


class BundleFiles:
    """The `entries` of one bundle. Its blocks stay in the agent's block cache. The methods raise ExecutionError."""

    def __init__(self, transfers: FileTransfers, root: BundleRoot, entries: Sequence[BundleEntry]) -> None:
        self.entries = {entry.path: entry for entry in entries}
        self._transfers = transfers
        self._root = root
        # Both are offsets in the stream. Files of 3 and 5 bytes start at 0 and 3; two blocks of 4 bytes end at 4 and 8.
        file_starts = accumulate((one.size for one in entries), initial=0)
        self._file_starts = dict(zip(self.entries, file_starts, strict=False))  # by path
        self._block_ends = list(accumulate(block.length for block in root.contents))

    @classmethod
    async def open(cls, transfers: FileTransfers, bundle: str) -> BundleFiles:
        root, entries = await transfers.read_placed(bundle, directory="", is_kept=True)
        return await run_in_thread(cls, transfers, root, entries)

    async def download(self, paths: Sequence[str], file: Path) -> dict[str, FilePart]:
        """Write the contents at `paths` into one new `file`, and return where each is."""
        parts, slices = await run_in_thread(self._plan, paths, str(file))
        blocks = [self._root.contents[number] for number in slices]
        expected = zip(blocks, slices.values(), strict=True)
        with file.open("xb") as opened:

            async def write(data: bytes) -> None:
                block, wanted = next(expected)
                if len(data) != block.length:
                    raise refusal("the stored files are damaged")
                await run_in_thread(opened.writelines, [memoryview(data)[one] for one in wanted])

            await self._transfers.copy_blocks(blocks, write, is_kept=self._transfers.could_keep(self._root))
        return parts

    def _plan(self, paths: Sequence[str], file: str) -> tuple[dict[str, FilePart], dict[int, list[slice]]]:
        """Work out which bytes to download, and where they will be in `file`.

        Return two mappings. The first gives each path's place in `file`. The second maps the number of each needed
        block to the slices of that block that are to be appended to `file`, in order.
        """
        parts = {}
        slices: defaultdict[int, list[slice]] = defaultdict(list)
        offset = 0
        for path in sorted(paths, key=self._file_starts.__getitem__):
            size = self.entries[path].size
            parts[path] = FilePart(file, offset, size)
            offset += size
            start = self._file_starts[path]
            end = start + size
            while start < end:
                number = bisect_right(self._block_ends, start)  # the block that contains the offset `start`
                block_start = self._block_ends[number] - self._root.contents[number].length
                # If the file continues in the next block, slicing stops at the end of this one.
                slices[number].append(slice(start - block_start, end - block_start))
                start = self._block_ends[number]
        return parts, slices
