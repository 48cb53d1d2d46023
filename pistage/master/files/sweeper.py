"""Garbage collection and repair of the artifact and cache blocks on this master's disk.

A block is queued for deletion when it is stored, and when it loses its last reference. After `grace_s` seconds, which
is the time that an upload has to finish, the block is deleted unless the block index shows that it is needed. While
disk space is low, an unreferenced block is retained only as long as an attempt that could have uploaded it is still
running.

A bundle is the set of blocks of one artifact or cache, and its root block lists the others. The state, which all
masters share, says which bundles exist. The block index is this master's own database of their blocks, and also holds
the queues. The `BundleTracker` updates that index from the state, and repairs a bundle by fetching its missing blocks.

In identifiers, "short" means short of disk space. `_blocks.run(work, …)` calls `work(…)` on a worker thread.

The sweeper alternates between two kinds of work:

- A round retries the failed repairs, and deletes the queued blocks that are due. It runs about once a minute.
- A step advances one of three slow passes by a page, and is followed by a pause.

The three passes are below. The last two are the "full checks", which find what the queue misses.

- The comparison brings the block index in line with the state, after a restart or a snapshot.
- The block scan finds blocks that no bundle references.
- The bundle check finds bundles that lack blocks.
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
from pistage.master.files.block_files import BlockFiles
from pistage.master.files.bundle_tracker import ARCHIVE_WORK_KEPT_S, PAGE, SAMPLE, BundleTracker
from pistage.master.files.placement import belongs_to
from pistage.master.files.store import BlockStore
from pistage.master.state.block_index import BlockQueue
from pistage.master.state.full_checks import SHARE, FullCheck
from pistage.master.state.queries import file_queries
from pistage.master.state.queries.restore_queries import CONFIRM, unconfirmed_restore

log = logging.getLogger(__name__)

_EVERY_S: Final = 60.0
_SOON_S: Final = 2.0  # interval between checks of free disk space, and between rounds while it is low
_REST: Final = 4  # while disk space is low, pause for this multiple of the time spent working
_CHECK_EVERY_S: Final = 7 * 86_400.0
_SHORT_SCAN_EVERY_S: Final = 86_400.0  # interval between block scans while disk space is low
# The fraction of the time that steps may take when nothing is urgent: a tenth of the default for a full check, `SHARE`.
# All other work of an idle master takes only about twice this much, so more would dominate its CPU usage.
_IDLE_SHARE: Final = SHARE / 10
_PAUSE_MAX_S: Final = 600.0
_HURRY_S: Final = 60.0  # how long checks run without pauses after a sign that this master lacks blocks
# A position before every digest and block directory. Setting it starts a full check; the position "" means that the
# check is not under way.
_RESTART: Final = "0"
_AT_ONCE: Final = 0.0  # a time that has always passed, on the monotonic clock and on the wall clock alike
_CLOCK_SET_S: Final = 60.0  # a larger jump of the wall clock means that it was set
_COARSE_S: Final = 2.0  # timestamp resolution of some file systems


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
        self._members: Sequence[str] = ()
        self._wake_up = asyncio.Event()
        self._work_lock = asyncio.Lock()
        # The monotonic times at which work is next due.
        self._round_at_s = _AT_ONCE
        self._step_at_s = _AT_ONCE
        self._short_round_at_s = _AT_ONCE  # an extra round of deletions, while disk space is low
        self._short_scan_at_s = _AT_ONCE  # an extra block scan, while disk space is low
        self._hurry_until_s = 0.0  # until this monotonic time, steps run without pauses
        self._clock = _WallClock()
        self._has_warned_of_restore = False
        replica.on_applied(self._on_applied)
        replica.on_installed(self._hurry)  # a snapshot has replaced the state, so the index may be out of date

    def _on_applied(self, outcome: Outcome) -> None:
        if self._replica.membership.members != self._members:
            self._wake_up.set()

    def _hurry(self) -> None:
        self._hurry_until_s = time.monotonic() + _HURRY_S
        self._step_at_s = _AT_ONCE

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
                rest_s = min(self._grace_s, _EVERY_S)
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
            position = _RESTART
            while is_mending and position:
                position = await self._tracker.check(position)
            await self._blocks.run(self.queue_written)
            position = _RESTART
            ignores_queued_times = True  # even the blocks that are already queued are deleted now
            while position:
                position = await self._blocks.run(self._scan, position, ignores_queued_times)
            await self._remove_unneeded()
            incomplete_bundles = await self._blocks.run(self._index.failed, 1)  # at most one
            return not incomplete_bundles

    def queue_written(self) -> None:
        """Queue the newly stored blocks for deletion, in case nothing comes to reference them. Does disk I/O."""
        if written := self._files.take_written():
            self._index.enqueue(BlockQueue.DELETE, dict.fromkeys(written, time.time()))

    def _start_block_scan(self) -> None:
        """Start the block scan, unless it is already under way."""
        if not self._block_scan.position:
            self._block_scan.position = _RESTART

    async def _work(self) -> None:
        """Run a step and then a round, each only if it is due."""
        if self._replica.membership.members != self._members:
            await self._note_members()
        now_s = time.monotonic()
        is_short = self._is_short()
        if is_short and now_s >= self._short_scan_at_s:  # a crash may have left blocks that are not queued
            self._short_scan_at_s = now_s + _SHORT_SCAN_EVERY_S
            self._step_at_s = _AT_ONCE
            self._start_block_scan()
        if now_s >= self._step_at_s:
            self._step_at_s = await self._step(is_short=is_short)
        await self._round(is_short=is_short)

    async def _round(self, *, is_short: bool) -> None:
        """Run a round if one is due. While disk space is low, also delete blocks between the regular rounds."""
        began_s = time.monotonic()
        is_due = began_s >= self._round_at_s
        if is_due:
            # While disk space is low, retry only the bundles whose root block could not be read.
            await self._tracker.retry(is_unread=is_short)
            # The index also queues blocks to be copied to or removed from the archive. A follower drops old entries.
            if self._index.has_archive and not self._replica.is_leading:
                await self._blocks.run(self._index.drop_archive_work, time.time() - ARCHIVE_WORK_KEPT_S)
            self._round_at_s = began_s + min(self._grace_s, _EVERY_S)
        if is_due or (is_short and began_s >= self._short_round_at_s):
            await self._remove_unneeded()
            worked_s = time.monotonic() - began_s
            self._short_round_at_s = began_s + (1 + _REST) * worked_s  # after the work itself, and the pause

    # --- full checks ---

    async def _note_members(self) -> None:
        """Decide which full checks to run, at startup and whenever the members change.

        The first `SAMPLE` bundles are checked at once. Then the first of these rules applies:

        - If the members have changed or the sample needed repairs, both checks restart, without pauses.
        - If the sample covered every bundle, only the block scan is left to do, and it starts.
        - If a bundle check was interrupted, a second sample is taken at its saved position. If that one needs repairs,
          the check continues without pauses.
        """
        await self._tracker.catch_up()
        members = self._replica.membership.members
        have_members_changed = bool(self._members)  # it is empty at startup
        repairs_before = self._tracker.repairs  # counts the repairs that were made or deferred
        next_position = await self._tracker.check(after="", count=SAMPLE)
        has_first_sample_found_damage = self._tracker.repairs > repairs_before
        if have_members_changed or has_first_sample_found_damage:
            self._bundle_check.position = self._block_scan.position = _RESTART
        elif not next_position:
            self._start_block_scan()
        elif self._bundle_check.position:
            await self._tracker.check(self._bundle_check.position, SAMPLE)
        has_any_sample_found_damage = self._tracker.repairs > repairs_before
        if have_members_changed or has_any_sample_found_damage:
            self._hurry()
        self._members = members

    async def _step(self, *, is_short: bool) -> float:
        """Advance the most urgent check by one step, and return the monotonic time at which the next step is due."""
        began_s = time.monotonic()
        blocks_fetched_before = self._tracker.fetched
        if self._is_comparing():
            await self._tracker.compare()
            has_more = self._is_comparing()
            pause_factor = await self._pause_factor_of_comparison(is_short=is_short)
        elif self._is_block_scan_next(is_short=is_short):
            await self._block_scan.advance(lambda after: self._blocks.run(self._scan, after))
            has_more = bool(self._block_scan.position)
            pause_factor = _REST if is_short else 1 / _IDLE_SHARE
        elif self._bundle_check.due_in_s == 0:
            await self._bundle_check.advance(self._tracker.check)
            has_more = bool(self._bundle_check.position)
            pause_factor = 1 / _IDLE_SHARE
        else:  # no pass is due
            return began_s + _EVERY_S
        if self._tracker.fetched > blocks_fetched_before:  # this master lacked blocks, and may lack more
            self._hurry()
        if not has_more:  # the pass has ended, so a round acts on what it found
            self._round_at_s = _AT_ONCE
            return _AT_ONCE
        now_s = time.monotonic()
        if now_s < self._hurry_until_s:
            return _AT_ONCE
        worked_s = now_s - began_s
        return now_s + min(_PAUSE_MAX_S, pause_factor * worked_s)

    def _is_comparing(self) -> bool:
        """Return whether the comparison of the block index with the state is under way."""
        return self._index.compared_to is not None

    async def _pause_factor_of_comparison(self, *, is_short: bool) -> float:
        """Return the pause after a step of the comparison, as a multiple of the time that the step took."""
        if is_short:
            return _REST
        # No block is deleted before the comparison ends, so it runs faster if even one block is due for deletion.
        due_blocks = await self._blocks.run(self._index.due, BlockQueue.DELETE, time.time() - self._grace_s, 1)
        return 1 / SHARE if due_blocks else 1 / _IDLE_SHARE

    def _is_block_scan_next(self, *, is_short: bool) -> bool:
        """Return whether to advance the block scan. A due bundle check goes first, unless disk space is low."""
        return self._block_scan.due_in_s == 0 and (is_short or self._bundle_check.due_in_s > 0)

    def _scan(self, after: str, ignores_queued_times: bool = False) -> str:
        """Queue the unneeded blocks of the next directories for immediate deletion, and return the new position.

        Blocks that are already queued keep their time, unless `ignores_queued_times` is set. Does disk I/O.
        """
        digests, last = self._files.listed(after, PAGE)
        unreferenced, surplus = self._unneeded(digests)
        queue_times = dict.fromkeys((*unreferenced, *surplus), _AT_ONCE)
        self._index.enqueue(BlockQueue.DELETE, queue_times, replaces=ignores_queued_times)
        return last

    # --- deletion ---

    async def _remove_unneeded(self) -> None:
        """Delete the queued blocks that are due.

        Nothing is deleted while the index is incomplete, for `grace_s` after a jump of the clock, or while a restore of
        the cluster is unconfirmed.
        """
        began_s = time.time() - _COARSE_S  # a file that is written from now on may get a timestamp this early
        await until_fresh(self._replica)
        # Read this first: an attempt may finish, and reference its blocks, before the blocks are deleted.
        upload_age_s = await self._oldest_upload_age_s()
        await self._tracker.catch_up()
        with suppress(PistageError):  # a full disk must not prevent deletions, and the scan finds these blocks
            await self._blocks.run(self.queue_written)
        if not await self._tracker.knows_all_blocks() or self._clock.steady_s() < self._grace_s:
            return
        if await unconfirmed_restore(self._replica.reader):
            if self._is_short() and not self._has_warned_of_restore:
                self._has_warned_of_restore = True
                log.warning("disk space is low, but this cluster was restored: %s", CONFIRM)
        elif self._is_short():
            shortened_grace_s = min(upload_age_s, self._grace_s)
            await self._remove_due(queued_before_s=began_s, uploaded_before_s=began_s - shortened_grace_s)
        else:
            grace_began_s = began_s - self._grace_s
            await self._remove_due(queued_before_s=grace_began_s, uploaded_before_s=grace_began_s)

    async def _oldest_upload_age_s(self) -> float:
        """Return how many seconds ago, at most, any unfinished artifact or cache upload has started.

        Newer data may belong to such an upload, and must not be garbage collected. The bound is the age of the oldest
        running attempt that stores artifacts or caches, plus a margin for a clock jump that is too small to detect.
        """
        async with self._replica.reader.single() as snapshot:
            first_ms = await file_queries.storing_since(snapshot)
        return 0.0 if first_ms is None else (self._replica.now_ms() - first_ms) / 1000 + _CLOCK_SET_S

    async def _remove_due(self, queued_before_s: float, uploaded_before_s: float) -> None:
        """Delete the unneeded blocks that were queued, and last uploaded, before the given Unix times.

        A block that belongs on other masters is retained until all of them have it.
        """
        total = 0
        while due := await self._blocks.run(self._index.due, BlockQueue.DELETE, queued_before_s, PAGE):
            unreferenced, surplus = await self._blocks.run(self._unneeded, due)
            surplus_here = await self._blocks.present_here(surplus)
            safe_elsewhere = await self._blocks.in_place(surplus_here) if surplus_here else set()
            deletable = unreferenced | safe_elsewhere
            # `kept` maps each block that must stay for now to the time when it was last needed.
            removed_count, kept = await self._blocks.run(self._files.remove, deletable, uploaded_before_s)
            kept |= dict.fromkeys(set(surplus_here) - safe_elsewhere, time.time())
            # `settle` takes the due blocks off the queue. The kept ones go back on it, with a time that keeps them out
            # of the next page of this loop.
            postponed = {digest: max(since_s, queued_before_s) for digest, since_s in kept.items()}
            await self._blocks.run(self._index.settle, BlockQueue.DELETE, due, postponed)
            total += removed_count
        if total:
            log.info("removed %d unreferenced blocks", total)

    def _unneeded(self, digests: Sequence[bytes]) -> tuple[set[bytes], list[bytes]]:
        """Return the blocks that nothing references, and the surplus blocks. Does disk I/O.

        A surplus block is referenced, but belongs on other masters. The root block of a bundle is never surplus.
        """
        node_id = self._replica.node_id
        members = self._replica.membership.members
        unreferenced = self._index.unreferenced(digests)
        if node_id in members:
            others = {one for one in digests if not belongs_to(node_id, one, members)} - unreferenced
        else:
            others = set()
        return unreferenced, sorted(others - self._index.roots(others))


class _WallClock:
    """Detects jumps of the wall clock, after which existing file timestamps are no reliable measure of age."""

    def __init__(self) -> None:
        self._offset_s = time.time() - time.monotonic()
        self._set_at_s = float("-inf")

    def steady_s(self) -> float:
        """Return the seconds since this process last saw the wall clock jump; infinity if it never did."""
        offset_s = time.time() - time.monotonic()
        now_s = time.monotonic()
        if abs(offset_s - self._offset_s) > _CLOCK_SET_S:
            self._offset_s = offset_s
            self._set_at_s = now_s
        return now_s - self._set_at_s
