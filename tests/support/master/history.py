"""Compacts the history of a running master."""

from __future__ import annotations

from pistage.core.commands import CompactRuns
from pistage.core.model import INSTANT_MAX
from pistage.master.consensus.replica import Replica
from pistage.master.state.queries import history_queries


async def compact_history(replica: Replica) -> int:
    """Compact the finished runs at once, and return how many were compacted."""
    async with replica.reader.single() as snapshot:
        due = await history_queries.runs_to_compact(snapshot, INSTANT_MAX, 1_000)
    outcome = await replica.propose(CompactRuns(run_ids=tuple(run["id"] for run in due)))
    return int(str(outcome.value["compacted"]))
