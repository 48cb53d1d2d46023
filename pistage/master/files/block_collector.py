"""Finds and deletes the artifact and cache blocks that this master does not need. `BlockSweeper` decides when.

A block is unneeded if no bundle references it, or if it is surplus: referenced, but placed on other masters.

The candidates wait in the deletion queue of the block index, each with a Unix time. A block is queued when it is
stored, when it loses its last reference, and when a scan finds it unneeded. Whether it is needed is decided only when
it is taken off the queue.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Final

from pistage.master.consensus.replica import Replica
from pistage.master.files.block_files import BlockFiles
from pistage.master.files.bundle_tracker import PAGE
from pistage.master.files.placement import belongs_to
from pistage.master.files.store import BlockStore
from pistage.master.state.block_index import BlockIndex, BlockQueue

_LONG_AGO_S: Final = 0.0  # a block that is queued with this Unix time is due at once


class BlockCollector:
    """Fills and empties the deletion queue of `index`. Disk I/O runs on a worker thread, through `blocks.run`."""

    def __init__(self, replica: Replica, blocks: BlockStore, files: BlockFiles, index: BlockIndex) -> None:
        self._replica = replica
        self._blocks = blocks
        self._files = files
        self._index = index

    async def scan(self, after: str, *, expedites_queued: bool = False) -> str:
        """Queue the unneeded blocks of the directories that follow `after` for immediate deletion.

        Return the position at which to continue, or "" at the end. Blocks that are already queued keep their time,
        unless `expedites_queued` is set.
        """

        def scan_page() -> str:
            digests, position = self._files.listed(after, PAGE)
            unreferenced, surplus = self._find_unneeded(digests)
            queue_times = dict.fromkeys((*unreferenced, *surplus), _LONG_AGO_S)
            self._index.enqueue(BlockQueue.DELETE, queue_times, replaces=expedites_queued)
            return position

        return await self._blocks.run(scan_page)

    async def remove_due(self, queued_before_s: float, uploaded_before_s: float) -> int:
        """Delete the unneeded blocks that were queued, and last uploaded, before these Unix times. Return how many.

        A surplus block is retained until all the masters on which it belongs have it.
        """
        total = 0
        while due := await self._blocks.run(self._index.due, BlockQueue.DELETE, queued_before_s, PAGE):
            unreferenced, surplus = await self._blocks.run(self._find_unneeded, due)
            surplus_here = await self._blocks.present_here(surplus)
            safe_elsewhere = await self._blocks.in_place(surplus_here) if surplus_here else set()
            deletable = unreferenced | safe_elsewhere
            removed_count, last_needed_s = await self._blocks.run(self._files.remove, deletable, uploaded_before_s)
            last_needed_s |= dict.fromkeys(set(surplus_here) - safe_elsewhere, time.time())
            # The blocks in `last_needed_s` stay queued, with a time that keeps them out of this loop's next page.
            postponed = {digest: max(at_s, queued_before_s) for digest, at_s in last_needed_s.items()}
            await self._blocks.run(self._index.settle, BlockQueue.DELETE, due, postponed)
            total += removed_count
        return total

    def _find_unneeded(self, digests: Sequence[bytes]) -> tuple[set[bytes], list[bytes]]:
        """Return the unreferenced blocks and the surplus blocks. A bundle's root is never surplus. Does disk I/O."""
        node_id = self._replica.node_id
        members = self._replica.membership.members
        unreferenced = self._index.unreferenced(digests)
        if node_id in members:
            placed_elsewhere = {digest for digest in digests if not belongs_to(node_id, digest, members)} - unreferenced
        else:
            placed_elsewhere = set()
        return unreferenced, sorted(placed_elsewhere - self._index.roots(placed_elsewhere))
