"""Compares the log inventories of two masters, one page at a time, to find the runs whose logs differ.

An inventory has one `Extent` per run: the number of records in the run's log index, and the Raft term of the last
record. Two masters have the same logs of a run if its `rank`, the pair (term, record count), is equal on both.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path

from pistage.master.consensus.freshness import until_fresh
from pistage.master.consensus.replica import Replica
from pistage.master.logs import run_index
from pistage.master.state.queries import log_scan_queries
from pistage.wire.log_replication import Extent

_NO_LOGS = (0, 0)  # the rank of a run that a master does not list


class StateInventory:
    """The inventory of the logs in `directory`. It takes the runs from the state, so each page has a fixed cost."""

    def __init__(self, replica: Replica, directory: Path) -> None:
        self._replica = replica
        self._directory = directory

    async def inventory(self, before: str, limit: int) -> tuple[Extent, ...]:
        """Return how much this master has of up to `limit` runs that are older than `before`, newest first.

        Raises PistageError while this master's state is behind, because logs of unknown runs would seem to be missing.
        """
        await until_fresh(self._replica)
        async with self._replica.reader.single() as snapshot:
            run_ids, _ = await log_scan_queries.retained_runs(snapshot, before, limit)
        return await asyncio.to_thread(extents_in, self._directory, run_ids)

    async def after_oldest(self, count: int) -> str:
        """Return the value of `before` that selects the `count` oldest runs, or "" if there are no other runs."""
        async with self._replica.reader.single() as snapshot:
            return await log_scan_queries.after_oldest(snapshot, count)


def extents_in(directory: Path, run_ids: Sequence[str]) -> tuple[Extent, ...]:
    """Read the length and the last term of each run's log index, without validating it."""
    return tuple(Extent(run_id, *run_index.extent(directory / run_id / "index")) for run_id in run_ids)


def differing_runs(ours: Sequence[Extent], theirs: Sequence[Extent], page_runs: int) -> tuple[dict[str, int], str]:
    """Compare one page of this master's log inventory with the same page from another master, and find the runs whose
    logs differ.

    `ours` and `theirs` each list up to `page_runs` runs, newest first. Returns two values. The first maps each
    differing run, newest first, to its record count on the other master. The second is the run id before which the next
    page starts, or "" if this was the last page.
    """
    our_ranks = {extent.run_id: extent.rank for extent in ours}
    their_ranks = {extent.run_id: extent.rank for extent in theirs}
    # A full page gives no information about runs older than its last entry. Run ids sort by age, so only the ids from
    # `bound` on can be compared. If neither page is full, `bound` is "", which sorts before every id.
    full_pages = [page for page in (our_ranks, their_ranks) if len(page) == page_runs]
    bound = max((min(page) for page in full_pages), default="")
    differing = {}
    for run_id in sorted(our_ranks.keys() | their_ranks.keys(), reverse=True):
        their_rank = their_ranks.get(run_id, _NO_LOGS)
        if run_id >= bound and their_rank != our_ranks.get(run_id, _NO_LOGS):
            _, their_count = their_rank
            differing[run_id] = their_count
    return differing, bound
