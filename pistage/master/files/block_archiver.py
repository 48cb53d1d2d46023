"""Copies artifact blocks to the archive, and deletes archived blocks that no artifact references.

The masters retain their own copies. Caches are not archived, because they can be rebuilt.

A *bundle* is the files of one artifact or cache. It is named by the hex digest of its *root* block, which lists its
other blocks. The leader keeps the archive up to date in two ways:

- Every minute, a *round* works through two queues: the bundles to upload, and the blocks to delete.
- Every week, a *full check* finds what the rounds have missed. It first lists the archive, and queues unreferenced
  blocks for deletion. It then goes through all bundles, and uploads the blocks that the listing lacks.

The queues and the listing are in the block index, a local SQLite file. Its methods block, so `BlockStore.run` calls
them in a thread.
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
# The position of the full check is saved as a string. It is one of these three, or the name of the last checked bundle.
_IDLE: Final = ""
_LISTING_ARCHIVE: Final = "listing"
_BEFORE_FIRST_BUNDLE: Final = "0"  # sorts before every bundle name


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
        self._full_check = FullCheck(checks / "archived-blocks", interval_s=_CHECK_EVERY_S)
        # The rest of the archive's listing: the digest of each block, and the Unix time at which it was stored.
        self._listing: Iterator[tuple[bytes, float]] | None = None
        self._lock = asyncio.Lock()  # a deletion must not overlap the upload of a bundle with the same block
        self._uploaded_count = 0  # the blocks uploaded so far
        self.last_error = ""  # error of the last round, or "" if it succeeded

    async def lead(self) -> None:
        """Run a round every minute and advance the full check, until cancelled."""
        next_round_s = 0.0
        next_check_step_s = 0.0
        has_spot_checked = False
        while self._url:  # the URL never changes, and is empty if there is no archive
            try:
                if time.monotonic() >= next_round_s:
                    await self.store_new()
                    await self._delete_released()
                    next_round_s = time.monotonic() + _EVERY_S
                if not has_spot_checked:
                    await self._spot_check()
                    has_spot_checked = True
                if time.monotonic() >= next_check_step_s:
                    pause_s = await self._advance_full_check()
                    next_check_step_s = time.monotonic() + pause_s
                sleep_s = min(next_round_s, next_check_step_s) - time.monotonic()
                self.last_error = ""
            except PistageError as refusal:
                if str(refusal) != self.last_error:
                    log.warning("artifacts are not archived; will retry: %s", refusal)
                sleep_s = _EVERY_S
                self.last_error = str(refusal)
            await asyncio.sleep(sleep_s)

    async def store_new(self) -> None:
        """Upload the artifacts that were stored recently."""
        await self._tracker.catch_up()
        async with self._lock:
            while roots := await self._read_batch(BlockQueue.ARCHIVE, due_at_s=time.time()):
                lost_roots = await self._upload_bundles([root.hex() for root in roots])
                postponed = dict.fromkeys(lost_roots, time.time() + _LOST_AGAIN_S)
                await self._remove_batch(BlockQueue.ARCHIVE, roots, postponed)

    async def compare(self) -> None:
        """Run the full check without pauses: upload what the archive lacks, and delete old unreferenced blocks."""
        await self._tracker.catch_up()
        await self._tracker.compare_all()
        async with self._lock:
            position = await self._run_check_step(_IDLE)
            while position != _IDLE:
                position = await self._run_check_step(position)
        await self._delete_released()

    # --- the queues ------------------------------------------------------------------------------------------------

    async def _read_batch(self, queue: BlockQueue, *, due_at_s: float) -> list[bytes]:
        return await self._blocks.run(self._index.due, queue, due_at_s, SAMPLE)

    async def _remove_batch(self, queue: BlockQueue, batch: list[bytes], postponed: dict[bytes, float]) -> None:
        """Remove a batch from its queue, except that the blocks in `postponed` stay until the given Unix times."""
        await self._blocks.run(self._index.settle, queue, batch, postponed)

    # --- the full check --------------------------------------------------------------------------------------------

    async def _spot_check(self) -> None:
        """Check a few artifacts. If the archive lacks any, it may be a new one, so restart the full check."""
        async with self._replica.reader.single() as snapshot:
            names = await file_queries.bundle_names(snapshot, "", SAMPLE)
        async with self._lock:
            count_before = self._uploaded_count
            await self._upload_bundles(names)
            were_blocks_missing = self._uploaded_count > count_before
            if were_blocks_missing:
                self._full_check.position = _LISTING_ARCHIVE
                self._listing = None

    async def _advance_full_check(self) -> float:
        """Run one step of the full check if it is due, and return the seconds until the next."""
        is_index_incomplete = self._index.compared_to is not None
        if self._full_check.due_in_s > 0 or is_index_incomplete:
            return _EVERY_S
        async with self._lock:
            count_before = self._uploaded_count
            pause_s = await self._full_check.advance(self._run_check_step)
            were_blocks_missing = self._uploaded_count > count_before
            return 0.0 if were_blocks_missing else pause_s

    async def _run_check_step(self, position: str) -> str:
        """Run the step of the full check that follows `position`, and return the new position."""
        if position == _IDLE:
            self._listing = None  # a new check starts a new listing
        if position in {_IDLE, _LISTING_ARCHIVE}:
            has_more = await self._list_next_page()
            return _LISTING_ARCHIVE if has_more else _BEFORE_FIRST_BUNDLE
        async with self._replica.reader.single() as snapshot:
            names = await file_queries.bundle_names(snapshot, position, PAGE)
        incomplete_bundles = await self._blocks.run(self._index.unlisted, names)
        await self._upload_bundles(incomplete_bundles)
        return names[-1] if len(names) == PAGE else _IDLE

    async def _list_next_page(self) -> bool:
        """Record a page of the archive's listing and queue its unreferenced blocks. Return whether more may follow."""
        is_first_page = self._listing is None
        unfinished = self._listing
        self._listing = None  # a listing cannot continue after an error or a cancellation
        listing = unfinished or (await archived_blocks(self._replica, self._url)).listed()
        stored_at_s = await asyncio.to_thread(lambda: dict(itertools.islice(listing, PAGE)))
        await self._blocks.run(self._index.note_listed, stored_at_s, is_first_page)
        unreferenced = await self._blocks.run(self._index.unreferenced, stored_at_s)
        delete_at_s = {digest: stored_at_s[digest] + self._kept_s for digest in unreferenced}
        await self._blocks.run(self._index.enqueue, BlockQueue.UNARCHIVE, delete_at_s)
        if len(stored_at_s) < PAGE:
            return False
        self._listing = listing
        return True

    # --- deleting --------------------------------------------------------------------------------------------------

    async def _delete_released(self) -> None:
        """Delete the queued blocks that nothing references, once they have been in the archive for long enough.

        Nothing is deleted while references may be missing. That is so after a restore from a backup, until an
        administrator confirms it, and while the index lacks the blocks of some bundle.
        """
        if await unconfirmed_restore(self._replica.reader):
            return
        deleted_count = 0
        now_s = time.time()
        async with self._lock:
            while batch := await self._read_batch(BlockQueue.UNARCHIVE, due_at_s=now_s):
                await self._tracker.catch_up()
                if not await self._tracker.knows_all_blocks():
                    break
                deleted_count += await self._delete_batch(batch, now_s)
        if deleted_count:
            log.info("deleted %d unreferenced blocks from the archive", deleted_count)

    async def _delete_batch(self, batch: list[bytes], now_s: float) -> int:
        """Delete the unreferenced blocks of a batch, or postpone those that are too new. Return the number deleted."""
        archive = await archived_blocks(self._replica, self._url)
        deleted_count = 0
        postponed = {}
        for digest in await self._blocks.run(self._index.unreferenced, batch):
            stored_at_s = await asyncio.to_thread(archive.stored_s, digest)
            if stored_at_s is None:  # the archive does not have it
                continue
            delete_at_s = stored_at_s + self._kept_s
            if delete_at_s < now_s:
                await asyncio.to_thread(archive.delete, digest)
                deleted_count += 1
            else:
                postponed[digest] = delete_at_s
        await self._remove_batch(BlockQueue.UNARCHIVE, batch, postponed)
        return deleted_count

    # --- uploading -------------------------------------------------------------------------------------------------

    async def _upload_bundles(self, names: Iterable[str]) -> list[bytes]:
        """Upload the named bundles, except those that only caches use.

        Returns the roots of the bundles with lost blocks, which the sweeper reports.
        """
        async with self._replica.reader.single() as snapshot:
            stored = await file_queries.stored_bundles(snapshot, list(filter(DIGEST.fullmatch, names)))
        roots = [bytes.fromhex(name) for name, artifact_at in stored.items() if artifact_at is not None]
        if not roots:
            return []
        archive = await archived_blocks(self._replica, self._url)
        return [root for root in roots if not await self._upload_bundle(archive, root)]

    async def _upload_bundle(self, archive: ArchivedBlocks, root: bytes) -> bool:
        """Upload the blocks of a bundle that the archive lacks, the root last. Return False if a block is lost."""
        try:
            for digest in blocks_in(root, await self._blocks.get(root)):
                if not await asyncio.to_thread(archive.has, digest):
                    await asyncio.to_thread(archive.put, digest, await self._blocks.get(digest))
                    self._uploaded_count += 1
        except PistageError as error:
            if error.code not in {Code.NOT_FOUND, Code.INVALID}:
                raise
            return False
        return True
