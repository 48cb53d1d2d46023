"""Anti-entropy for logs: the leader periodically compares its logs with those of a follower, to find the differences.

A follower may have missed logs during an outage, or lost them with its disk. The two masters compare their inventories,
which list how much of each run's log they have. They do so a page at a time, newest run first. A `LogScan` chooses the
pages, and moves on to older pages at full speed for as long as many logs differ.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Final
from urllib.parse import quote

from pistage.errors import PistageError
from pistage.master.logs.follower_feed import FollowerFeed, ReplicatedRun, ReplicationTiming, ReplicationTransport
from pistage.master.logs.inventory import StateInventory, differing_runs
from pistage.master.logs.scans import LogScan, is_backlog
from pistage.master.logs.store import OutputStore
from pistage.value import Frozen
from pistage.wire.log_replication import Extents, Inventory

_INVENTORY_TIMEOUT_S: Final = 15.0
_NEVER: Final = float("-inf")  # a follower's `compared_at` if it was never compared, or has been unreachable since


class DifferingCopy(Frozen):
    """A follower's copy of a run's log that differs from the leader's."""

    run_id: str
    count: int  # the number of records that the follower has
    has_lost_records: bool  # it has fewer than it acknowledged in this term: its disk was replaced or damaged


class FollowerComparison(Frozen):
    """Compares the leader's logs with those of the follower of `feed`, and calls `repair` for each difference."""

    feed: FollowerFeed
    term: int
    store: OutputStore
    inventory: StateInventory | None  # lists the leader's logs; without it, `store` does
    transport: ReplicationTransport
    timing: ReplicationTiming
    runs: Mapping[str, ReplicatedRun]  # the leader's current replication state, by run id
    page_runs_max: int
    find_dropped: Callable[[Sequence[str]], Awaitable[Collection[str]]]  # selects the runs whose logs were deleted
    repair: Callable[[DifferingCopy], Awaitable[None]]

    async def serve_with_feed(self) -> None:
        """Run the follower's feed and the comparisons, until cancelled."""
        feed = self.feed
        name = f"logs-of-{quote(feed.node_id, safe='')}"
        # Repairs go from new runs to old ones, so an interrupted repair leaves the oldest runs undone. The scan
        # therefore also checks those once.
        find_oldest_page = self.inventory.after_oldest if self.inventory else None
        scan = LogScan(self.store.directory, name, self._compare_page, oldest=find_oldest_page)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(feed.serve())
            tasks.create_task(scan.check_all())
            while True:
                if time.monotonic() - feed.compared_at > self.timing.sweep_interval_s:
                    try:
                        await scan.check_recent()
                    except PistageError:  # the follower may return with fewer logs
                        feed.compared_at = _NEVER  # so the next round tries again
                    else:
                        feed.compared_at = time.monotonic()
                await asyncio.sleep(self.timing.sweep_check_s)

    async def _compare_page(self, before: str, limit: int) -> tuple[str, bool]:
        """Compare up to `limit` runs that are older than the run `before`, or the newest runs if that is "".

        Return the next page's `before`, or "" after the last page, and whether the next page probably differs too.
        """
        node_id = self.feed.node_id
        limit = min(limit, self.page_runs_max)
        # For each run that is open in this term, the number of records that the follower has acknowledged.
        acknowledged = {run.run_id: run.position_of(node_id).match for run in self.runs.values() if run.is_open}
        answer = await self.transport.ask(node_id, Inventory(self.term, before, limit), _INVENTORY_TIMEOUT_S)
        assert isinstance(answer, Extents)
        ours = await (self.inventory or self.store).inventory(before, limit)
        follower_counts, next_before = differing_runs(ours, answer.extents, limit)
        # Skip runs whose logs were dropped. One master may have deleted them already, and they must not be copied
        # back from the other.
        dropped = await self.find_dropped(list(follower_counts)) if follower_counts else ()
        follower_counts = {run_id: count for run_id, count in follower_counts.items() if run_id not in dropped}
        for run_id, count in follower_counts.items():
            has_lost_records = count < acknowledged.get(run_id, 0)
            await self.repair(DifferingCopy(run_id=run_id, count=count, has_lost_records=has_lost_records))
        # Run ids sort by age, so the ids below `next_before` belong to the next page.
        extents = (*ours, *answer.extents)
        runs_with_logs = {extent.run_id for extent in extents if extent.count and extent.run_id >= next_before}
        may_differ = self._older_logs_may_differ(
            runs_with_logs, differing=set(follower_counts), open_runs=set(acknowledged)
        )
        return next_before, may_differ

    def _older_logs_may_differ(self, runs_with_logs: set[str], *, differing: set[str], open_runs: set[str]) -> bool:
        """Guess from the runs of one page whether the follower lacks older logs too.

        Open runs are being sent anyway, so they say little about older logs. They count only if the page has no others.
        """
        if not runs_with_logs:
            return False
        other_runs = runs_with_logs - open_runs
        if other_runs:
            return is_backlog(len(other_runs & differing), len(other_runs))
        was_unreachable = self.feed.compared_at == _NEVER
        return was_unreachable or is_backlog(len(differing), len(runs_with_logs))
