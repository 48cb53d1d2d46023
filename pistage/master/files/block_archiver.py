"""Copies artifact blocks to the archive, and deletes archived blocks that no artifact references.

The masters retain their own copies. Caches are not archived, because they can be rebuilt.

A *bundle* is the files of one artifact or cache, and is named by the hex digest of its *root* block, which lists its
other blocks. A block is *released* when no bundle references it any more. A *round* handles the queues of new bundles
and released blocks. The weekly *full check* finds what the rounds have missed, in small steps.

The queues are in `_index`, a local SQLite file. Its methods block, so `_blocks.run(method, *arguments)` calls them in a
thread. `due` returns a batch from a queue, and `settle` removes that batch, except for the postponed blocks. Rounds use
batches of `SAMPLE` items, and the full check uses larger batches of `PAGE` items.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from pistage.errors import Code, PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.files.archived_blocks import ArchivedBlocks, archived_blocks
from pistage.master.files.block_files import DIGEST
from pistage.master.files.bundle_tracker import PAGE, SAMPLE, BundleTracker, blocks_in
from pistage.master.files.store import BlockStore
from pistage.master.state.block_index import BlockQueue
from pistage.master.state.full_checks import FullCheck
from pistage.master.state.queries import file_queries
from pistage.master.state.queries.restore_queries import unconfirmed_restore

log = logging.getLogger(__name__)

_EVERY_S: Final = 60.0
_LOST_AGAIN_S: Final = 3_600.0  # retry delay for an artifact whose blocks are lost
_CHECK_EVERY_S: Final = 7 * 86_400.0
# Positions of the full check, which lists the archive and then checks the bundles in the order of their names. The
# position goes from `_IDLE` to `_LISTING`, to `_LISTED` (which sorts before every bundle name), to the name of the last
# bundle checked, and back to `_IDLE`.
_IDLE: Final = ""
_LISTING: Final = "listing"
_LISTED: Final = "0"


class BlockArchiver:
    """Copies artifact data to the archive (an object store), and deletes data there that nothing references.

    Run `lead` while this master is the leader. The progress of the full check is saved in the directory `checks`.

    Uploaded data stays in the archive for at least `kept_s` seconds.
    """

    def __init__(
        self, replica: Replica, blocks: BlockStore, *, tracker: BundleTracker, checks: Path, url: str, kept_s: float
    ) -> None:
        self._replica = replica
        self._blocks = blocks
        self._url = url
        self._kept_s = kept_s
        self._tracker = tracker
        self._index = tracker.index
        self._check = FullCheck(checks / "archived-blocks", interval_s=_CHECK_EVERY_S)
        self._listing: Iterator[tuple[bytes, float]] | None = None
        self._lock = asyncio.Lock()  # a deletion must not overlap the upload of a bundle with the same block
        self._uploads = 0  # blocks uploaded so far, by which callers of `_store` tell whether any were missing
        self.last_error = ""  # error of the last round, or "" if it succeeded

    async def lead(self) -> None:
        """Upload new artifacts and delete released blocks every minute, and advance the full check, until cancelled."""
        round_at_s = 0.0
        step_at_s = 0.0
        is_sampled = False
        while self._url:  # the URL never changes, and is empty if there is no archive
            try:
                if time.monotonic() >= round_at_s:
                    await self.store_new()
                    await self._delete_released()
                    round_at_s = time.monotonic() + _EVERY_S
                if not is_sampled:
                    await self._sample()
                    is_sampled = True
                if time.monotonic() >= step_at_s:
                    step_at_s = await self._advance() + time.monotonic()
                rest_s = min(round_at_s, step_at_s) - time.monotonic()
                self.last_error = ""
            except PistageError as refusal:
                if str(refusal) != self.last_error:
                    log.warning("artifacts are not archived; will retry: %s", refusal)
                rest_s = _EVERY_S
                self.last_error = str(refusal)
            await asyncio.sleep(rest_s)

    async def store_new(self) -> None:
        """Upload the artifacts that were stored recently."""
        await self._tracker.catch_up()
        async with self._lock:
            while due := await self._blocks.run(self._index.due, BlockQueue.ARCHIVE, time.time(), SAMPLE):
                lost = await self._store([digest.hex() for digest in due])
                postponed = dict.fromkeys(lost, time.time() + _LOST_AGAIN_S)
                await self._blocks.run(self._index.settle, BlockQueue.ARCHIVE, due, postponed)

    async def compare(self) -> None:
        """Run the full check without pauses: upload what the archive lacks, and delete old unreferenced blocks."""
        await self._tracker.catch_up()
        await self._tracker.compare_all()
        async with self._lock:
            position = await self._step(_IDLE)
            while position != _IDLE:
                position = await self._step(position)
        await self._delete_released()

    async def _sample(self) -> None:
        """Spot-check a few artifacts. If the archive lacks any, it may be a new one, so restart the full check."""
        async with self._replica.reader.single() as snapshot:
            names = await file_queries.bundle_names(snapshot, "", SAMPLE)
        async with self._lock:
            uploads = self._uploads
            await self._store(names)
            if self._uploads > uploads:
                self._check.position = _LISTING
                self._listing = None

    async def _advance(self) -> float:
        """Run one step of the full check if it is due, and return the seconds until the next."""
        is_index_incomplete = self._index.compared_to is not None
        if self._check.due_in_s > 0 or is_index_incomplete:
            return _EVERY_S
        async with self._lock:
            uploads = self._uploads
            pause_s = await self._check.advance(self._step)
            return 0.0 if self._uploads > uploads else pause_s  # do not pause while the archive lacks blocks

    async def _step(self, after: str) -> str:
        """Run the step of the full check that follows the position `after`, and return the new position."""
        if after == _IDLE:
            return await self._list(begun=None)
        if after == _LISTING:
            return await self._list(begun=self._listing)
        async with self._replica.reader.single() as snapshot:
            names = await file_queries.bundle_names(snapshot, after, PAGE)
        await self._store(await self._blocks.run(self._index.unlisted, names))
        return names[-1] if len(names) == PAGE else _IDLE

    async def _list(self, begun: Iterator[tuple[bytes, float]] | None) -> str:
        """Record the next page of the archive's listing, and queue its unreferenced blocks for deletion.

        `begun` is the listing to continue, or None to start one. Returns the new position of the full check.
        """
        self._listing = None  # a listing cannot continue after an error or a cancellation
        listing = begun or (await archived_blocks(self._replica, self._url)).listed()
        page = await asyncio.to_thread(lambda: dict(itertools.islice(listing, PAGE)))
        is_first_page = begun is None
        await self._blocks.run(self._index.note_listed, page, is_first_page)
        unreferenced = await self._blocks.run(self._index.unreferenced, page)
        # `page` has the time at which each block was stored. Its deletion is due `_kept_s` later.
        queued = {digest: page[digest] + self._kept_s for digest in unreferenced}
        await self._blocks.run(self._index.enqueue, BlockQueue.UNARCHIVE, queued)
        if len(page) < PAGE:
            return _LISTED
        self._listing = listing
        return _LISTING

    async def _delete_released(self) -> None:
        """Delete the queued blocks that nothing references, once they have been in the archive for long enough.

        Nothing is deleted while references may be missing. That is so after a restore from a backup, until an
        administrator confirms it, and while the index lacks the blocks of some bundle.
        """
        if await unconfirmed_restore(self._replica.reader):
            return
        deleted = 0
        now_s = time.time()
        async with self._lock:
            while due := await self._blocks.run(self._index.due, BlockQueue.UNARCHIVE, now_s, SAMPLE):
                await self._tracker.catch_up()
                if not await self._tracker.knows_all_blocks():
                    break
                archive = await archived_blocks(self._replica, self._url)
                postponed = {}
                for digest in await self._blocks.run(self._index.unreferenced, due):
                    stored_s = await asyncio.to_thread(archive.stored_s, digest)
                    if stored_s is None:
                        continue
                    if stored_s + self._kept_s < now_s:
                        await asyncio.to_thread(archive.delete, digest)
                        deleted += 1
                    else:
                        postponed[digest] = stored_s + self._kept_s
                await self._blocks.run(self._index.settle, BlockQueue.UNARCHIVE, due, postponed)
        if deleted:
            log.info("deleted %d unreferenced blocks from the archive", deleted)

    async def _store(self, names: Iterable[str]) -> list[bytes]:
        """Upload the named bundles, except those that only caches use.

        Returns the roots of the bundles with lost blocks, which the sweeper reports.
        """
        async with self._replica.reader.single() as snapshot:
            stored = await file_queries.stored_bundles(snapshot, list(filter(DIGEST.fullmatch, names)))
        roots = [bytes.fromhex(name) for name, artifact_at in stored.items() if artifact_at is not None]
        lost = []
        if roots:
            archive = await archived_blocks(self._replica, self._url)
            lost = [root for root in roots if not await self._store_bundle(archive, root)]
        return lost

    async def _store_bundle(self, archive: ArchivedBlocks, root: bytes) -> bool:
        """Upload the blocks of a bundle that the archive lacks, the root last. Return False if a block is lost."""
        try:
            for digest in blocks_in(root, await self._blocks.get(root)):
                if not await asyncio.to_thread(archive.has, digest):
                    await asyncio.to_thread(archive.put, digest, await self._blocks.get(digest))
                    self._uploads += 1
        except PistageError as error:
            if error.code not in {Code.NOT_FOUND, Code.INVALID}:
                raise
            return False
        return True
