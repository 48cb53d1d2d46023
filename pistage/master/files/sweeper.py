"""Schedules the garbage collection and repair of the artifact and cache blocks on this master's disk.

A bundle is the set of blocks of one artifact or cache. The replicated state says which bundles exist. The block index
is this master's own database of their blocks. `BundleTracker` updates that index from the state, and repairs a bundle
by fetching its missing blocks. `BlockCollector` deletes the blocks that the index shows to be unneeded.

The sweeper decides when they work. There are two kinds of work:

- A cleanup, about once a minute, retries the failed repairs and deletes the queued blocks that are due.
- Three slow passes read everything, and find what the cleanups miss. A pass advances in steps, with a pause after each.
  The comparison brings the index in line with the state, after a restart or a snapshot. The block scan finds unneeded
  blocks, and the bundle check finds bundles that lack blocks. These last two are the full checks, and run weekly.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from pistage.background import wait_at_most
from pistage.core.machine import Outcome
from pistage.errors import PistageError
from pistage.master.consensus.freshness import until_fresh
from pistage.master.consensus.replica import Replica
from pistage.master.files.block_collector import BlockCollector
from pistage.master.files.block_files import BlockFiles
from pistage.master.files.bundle_tracker import ARCHIVE_WORK_KEPT_S, SAMPLE, BundleTracker
from pistage.master.files.store import BlockStore
from pistage.master.state.block_index import BlockQueue
from pistage.master.state.full_checks import SHARE, FullCheck
from pistage.master.state.queries import file_queries
from pistage.master.state.queries.restore_queries import CONFIRM, unconfirmed_restore

log = logging.getLogger(__name__)

_CLEANUP_EVERY_S: Final = 60.0
_SOON_S: Final = 2.0  # interval between checks of free disk space, and between cleanups while it is low
_LOW_DISK_PAUSE_FACTOR: Final = 4  # while disk space is low, pause for this multiple of the time spent working
_CHECK_EVERY_S: Final = 7 * 86_400.0
_LOW_DISK_SCAN_EVERY_S: Final = 86_400.0
# The fraction of the time that steps may take when nothing is urgent: a tenth of the default for a full check, `SHARE`.
# All other work of an idle master takes only about twice this much, so more would dominate its CPU usage.
_IDLE_SHARE: Final = SHARE / 10
_PAUSE_MAX_S: Final = 600.0
_HURRY_S: Final = 60.0
# A position before every digest and block directory. Setting it starts a full check; the position "" means that the
# check is not under way.
_FIRST_POSITION: Final = "0"
_AT_ONCE: Final = 0.0  # a monotonic time that has always passed
_CLOCK_JUMP_S: Final = 60.0  # a larger jump of the wall clock means that it was set
_TIMESTAMP_RESOLUTION_S: Final = 2.0  # that of the coarsest file systems


class BlockSweeper:
    """Deletes unused artifact and cache data from this master, and fetches missing data.

    Run `serve` on every master. The callback `is_short` returns whether disk space is low. The progress of the full
    checks is saved in the directory `checks`.
    """

    def __init__(
        self,
        replica: Replica,
        blocks: BlockStore,
        *,
        files: BlockFiles,
        tracker: BundleTracker,
        checks: Path,
        grace_s: float,
        is_short: Callable[[], bool] = lambda: False,
    ) -> None:
        self._replica = replica
        self._blocks = blocks
        self._grace_s = grace_s
        self._is_short = is_short
        self._files = files
        self._tracker = tracker
        self._index = tracker.index
        self._bundle_check = FullCheck(checks / "bundles", interval_s=_CHECK_EVERY_S)
        self._block_scan = FullCheck(checks / "blocks", interval_s=_CHECK_EVERY_S)
        self._collector = BlockCollector(replica, blocks, files, self._index)
        self._members: Sequence[str] = ()  # the cluster's members, as last seen; empty at startup
        self._wake_up = asyncio.Event()
        self._work_lock = asyncio.Lock()
        # The monotonic times at which work is next due.
        self._cleanup_at_s = _AT_ONCE
        self._step_at_s = _AT_ONCE
        self._low_disk_cleanup_at_s = _AT_ONCE
        self._low_disk_scan_at_s = _AT_ONCE
        self._hurry_until_s = 0.0  # until this monotonic time, steps run without pauses
        self._clock = _WallClock()
        self._has_warned_of_restore = False
        replica.on_applied(self._on_applied)
        replica.on_installed(self._hurry)  # a snapshot has replaced the state, so the index may be out of date

    async def serve(self) -> None:
        """Handle the changed bundles and due blocks once a minute, and advance the full checks, until cancelled.

        The interval is never longer than the grace period for uploads, and is short while disk space is low. Nothing is
        done while this master is not a cluster member, because all its blocks would appear to belong to other masters.
        """
        while True:
            self._wake_up.clear()
            rest_s = _SOON_S
            try:
                if self._replica.node_id in self._replica.membership.members:
                    async with self._work_lock:
                        await self._work()
                    rest_s = min(rest_s, self._step_at_s - time.monotonic())
            except (PistageError, OSError) as error:  # no quorum, or a disk failure
                log.warning("artifact and cache cleanup failed; will retry: %s", error)
                rest_s = min(self._grace_s, _CLEANUP_EVERY_S)
            await wait_at_most(self._wake_up, rest_s)

    async def sweep(self, *, is_mending: bool = True) -> bool:
        """Run both full checks without pauses, and delete unreferenced blocks. Return whether no artifact lacks blocks.

        The comparison runs first. If `is_mending` is False, the bundle check is left out. Raises PistageError
        `unavailable` without a quorum, because recently stored files might then appear unreferenced.
        """
        if self._replica.node_id not in self._replica.membership.members:
            return False
        async with self._work_lock:
            await self._tracker.catch_up()
            await self._tracker.compare_all()
            position = _FIRST_POSITION
            while is_mending and position:
                position = await self._tracker.check(position)
            await self._blocks.run(self.queue_written)
            position = _FIRST_POSITION
            while position:
                position = await self._collector.scan(position, expedites_queued=True)
            await self._remove_unneeded()
            incomplete_bundles = await self._blocks.run(self._index.failed, 1)  # at most one
            return not incomplete_bundles

    def queue_written(self) -> None:
        """Queue the newly stored blocks for deletion, in case nothing comes to reference them. Does disk I/O."""
        if written := self._files.take_written():
            self._index.enqueue(BlockQueue.DELETE, dict.fromkeys(written, time.time()))

    async def _work(self) -> None:
        """Run a step of a slow pass and then a cleanup, each only if it is due."""
        if self._replica.membership.members != self._members:
            await self._plan_full_checks()
        now_s = time.monotonic()
        is_disk_low = self._is_short()
        if is_disk_low and now_s >= self._low_disk_scan_at_s:  # a crash may have left blocks that are not queued
            self._low_disk_scan_at_s = now_s + _LOW_DISK_SCAN_EVERY_S
            self._step_at_s = _AT_ONCE
            self._start_block_scan()
        if now_s >= self._step_at_s:
            self._step_at_s = await self._step_slow_pass(is_disk_low=is_disk_low)
        await self._clean_up(is_disk_low=is_disk_low)

    def _on_applied(self, outcome: Outcome) -> None:
        if self._replica.membership.members != self._members:
            self._wake_up.set()

    # --- slow passes ---

    async def _plan_full_checks(self) -> None:
        """Decide which full checks to run, at startup and whenever the members change.

        The first `SAMPLE` bundles are checked at once. Then the first of these rules applies:

        - If the members have changed or the sample needed repairs, both checks restart, without pauses.
        - If the sample covered every bundle, only the block scan is left to do, and it starts.
        - If a bundle check was interrupted, a second sample is taken at its saved position. If that one needs repairs,
          the check continues without pauses.
        """
        await self._tracker.catch_up()
        members = self._replica.membership.members
        have_members_changed = bool(self._members)
        repairs_before = self._tracker.repairs  # counts the repairs that were made or deferred
        next_position = await self._tracker.check(after="", count=SAMPLE)
        has_first_sample_found_damage = self._tracker.repairs > repairs_before
        if have_members_changed or has_first_sample_found_damage:
            self._bundle_check.position = self._block_scan.position = _FIRST_POSITION
        elif not next_position:
            self._start_block_scan()
        elif self._bundle_check.position:
            await self._tracker.check(self._bundle_check.position, SAMPLE)
        has_any_sample_found_damage = self._tracker.repairs > repairs_before
        if have_members_changed or has_any_sample_found_damage:
            self._hurry()
        self._members = members

    async def _step_slow_pass(self, *, is_disk_low: bool) -> float:
        """Advance the most urgent pass by one step, and return the monotonic time at which the next step is due."""
        began_s = time.monotonic()
        blocks_fetched_before = self._tracker.fetched
        if self._is_comparing():
            await self._tracker.compare()
            has_more = self._is_comparing()
            pause_factor = await self._pause_factor_of_comparison(is_disk_low=is_disk_low)
        elif self._is_block_scan_next(is_disk_low=is_disk_low):
            await self._block_scan.advance(self._collector.scan)
            has_more = bool(self._block_scan.position)
            pause_factor = _LOW_DISK_PAUSE_FACTOR if is_disk_low else 1 / _IDLE_SHARE
        elif self._bundle_check.due_in_s == 0:
            await self._bundle_check.advance(self._tracker.check)
            has_more = bool(self._bundle_check.position)
            pause_factor = 1 / _IDLE_SHARE
        else:  # no pass is due
            return began_s + _CLEANUP_EVERY_S
        if self._tracker.fetched > blocks_fetched_before:  # this master lacked blocks, and may lack more
            self._hurry()
        if not has_more:  # the pass has ended, so a cleanup acts on what it found
            self._cleanup_at_s = _AT_ONCE
            return _AT_ONCE
        now_s = time.monotonic()
        if now_s < self._hurry_until_s:
            return _AT_ONCE
        worked_s = now_s - began_s
        return now_s + min(_PAUSE_MAX_S, pause_factor * worked_s)

    def _is_comparing(self) -> bool:
        """Return whether the comparison of the block index with the state is under way."""
        return self._index.compared_to is not None

    async def _pause_factor_of_comparison(self, *, is_disk_low: bool) -> float:
        """Return the pause after a step of the comparison, as a multiple of the time that the step took."""
        if is_disk_low:
            return _LOW_DISK_PAUSE_FACTOR
        # No block is deleted before the comparison ends, so it runs faster if even one block is due for deletion.
        due_blocks = await self._blocks.run(self._index.due, BlockQueue.DELETE, time.time() - self._grace_s, 1)
        return 1 / SHARE if due_blocks else 1 / _IDLE_SHARE

    def _is_block_scan_next(self, *, is_disk_low: bool) -> bool:
        """Return whether to advance the block scan. A due bundle check goes first, unless disk space is low."""
        return self._block_scan.due_in_s == 0 and (is_disk_low or self._bundle_check.due_in_s > 0)

    def _start_block_scan(self) -> None:
        """Start the block scan, unless it is already under way."""
        if not self._block_scan.position:
            self._block_scan.position = _FIRST_POSITION

    def _hurry(self) -> None:
        """Run the steps without pauses for a while, because this master may lack blocks."""
        self._hurry_until_s = time.monotonic() + _HURRY_S
        self._step_at_s = _AT_ONCE

    # --- cleanups ---

    async def _clean_up(self, *, is_disk_low: bool) -> None:
        """Run a cleanup if one is due. While disk space is low, also delete blocks between the regular cleanups."""
        began_s = time.monotonic()
        is_due = began_s >= self._cleanup_at_s
        if is_due:
            # While disk space is low, retry only the bundles whose root block could not be read.
            await self._tracker.retry(is_unread=is_disk_low)
            # The index also queues blocks to be copied to or removed from the archive. A follower drops old entries.
            if self._index.has_archive and not self._replica.is_leading:
                await self._blocks.run(self._index.drop_archive_work, time.time() - ARCHIVE_WORK_KEPT_S)
            self._cleanup_at_s = began_s + min(self._grace_s, _CLEANUP_EVERY_S)
        if is_due or (is_disk_low and began_s >= self._low_disk_cleanup_at_s):
            await self._remove_unneeded()
            worked_s = time.monotonic() - began_s
            self._low_disk_cleanup_at_s = began_s + (1 + _LOW_DISK_PAUSE_FACTOR) * worked_s  # work plus pause

    async def _remove_unneeded(self) -> None:
        """Delete the queued blocks whose grace period has passed, unless deleting is unsafe at the moment.

        The grace period is the time that an upload has to finish. While disk space is low, it is shortened: a block is
        retained only as long as an attempt that could have uploaded it is still running.
        """
        began_s = time.time() - _TIMESTAMP_RESOLUTION_S  # a file written from now on may get a timestamp this early
        await until_fresh(self._replica)
        # Read this first: an attempt may finish, and reference its blocks, before the blocks are deleted.
        upload_age_s = await self._oldest_upload_age_s()
        await self._tracker.catch_up()
        with suppress(PistageError):  # a full disk must not prevent deletions, and the scan finds these blocks
            await self._blocks.run(self.queue_written)
        if not await self._may_delete():
            return
        if self._is_short():
            queued_before_s = began_s
            uploaded_before_s = began_s - min(upload_age_s, self._grace_s)
        else:
            queued_before_s = uploaded_before_s = began_s - self._grace_s
        if count := await self._collector.remove_due(queued_before_s, uploaded_before_s):
            log.info("removed %d unreferenced blocks", count)

    async def _may_delete(self) -> bool:
        """Return False while the index is incomplete, soon after a clock jump, or while a restore is unconfirmed."""
        if not await self._tracker.knows_all_blocks():
            return False
        if self._clock.steady_s() < self._grace_s:
            return False
        if await unconfirmed_restore(self._replica.reader):
            if self._is_short() and not self._has_warned_of_restore:
                self._has_warned_of_restore = True
                log.warning("disk space is low, but this cluster was restored: %s", CONFIRM)
            return False
        return True

    async def _oldest_upload_age_s(self) -> float:
        """Return how many seconds ago, at most, any unfinished artifact or cache upload has started.

        Newer data may belong to such an upload, and must not be garbage collected. The bound is the age of the oldest
        running attempt that stores artifacts or caches, plus a margin for a clock jump that is too small to detect.
        """
        async with self._replica.reader.single() as snapshot:
            first_ms = await file_queries.storing_since(snapshot)
        return 0.0 if first_ms is None else (self._replica.now_ms() - first_ms) / 1000 + _CLOCK_JUMP_S


class _WallClock:
    """Detects jumps of the wall clock, after which existing file timestamps are no reliable measure of age."""

    def __init__(self) -> None:
        self._offset_s = time.time() - time.monotonic()
        self._set_at_s = float("-inf")

    def steady_s(self) -> float:
        """Return the seconds since this process last saw the wall clock jump; infinity if it never did."""
        offset_s = time.time() - time.monotonic()
        now_s = time.monotonic()
        if abs(offset_s - self._offset_s) > _CLOCK_JUMP_S:
            self._offset_s = offset_s
            self._set_at_s = now_s
        return now_s - self._set_at_s
