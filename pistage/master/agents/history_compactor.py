"""The leader's loop that compacts the details of finished runs."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Sequence
from itertools import accumulate
from sqlite3 import Row
from typing import Final

from pistage.core import limits
from pistage.core.commands import CompactRuns, versions
from pistage.errors import PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.state.queries import history_queries, trace_queries

log = logging.getLogger(__name__)

_PAUSE_MIN_S = 0.1
_PAUSE_MAX_S = 300.0
# The size of one command, during which masters apply nothing else. A larger run gets a command of its own.
_RUNS_AT_ONCE = 20
_BYTES_AT_ONCE = 512 * limits.KIB
# After a batch, rest three times as long as it took, so that a backlog takes at most a quarter of the masters' time.
_REST_FACTOR: Final = 3


class HistoryCompactor:
    """Compacts runs `after_s` seconds after they finish. Run `serve` while this master is the leader.

    If `is_traced`, a run is not compacted before its trace has been exported.
    """

    def __init__(self, replica: Replica, *, after_s: float, is_traced: bool) -> None:
        self._replica = replica
        self._after_s = after_s
        self._is_traced = is_traced

    async def serve(self) -> None:
        """Compact the runs that are due every few minutes, until cancelled."""
        while True:
            await asyncio.sleep(min(max(self._after_s / 2, _PAUSE_MIN_S), _PAUSE_MAX_S))
            if self._replica.command_version < versions.SINCE[CompactRuns]:
                continue
            try:
                await self.compact_due()
            except PistageError as refusal:
                log.info("history compaction failed; will retry: %s", refusal)

    async def compact_due(self) -> None:
        """Compact the runs that are due, a few at a time."""
        before = await self._due_before()
        while True:
            began_s = time.monotonic()
            async with self._replica.reader.single() as snapshot:
                due = await history_queries.runs_to_compact(snapshot, before, _RUNS_AT_ONCE)
            if not due:
                return
            await self._replica.propose(CompactRuns(run_ids=_first_batch(due)))
            await asyncio.sleep(_REST_FACTOR * (time.monotonic() - began_s))

    async def _due_before(self) -> int:
        """Return the time (ms UTC) before which a run must have finished to be compacted."""
        before = self._replica.now_ms() - round(self._after_s * 1000)
        if not self._is_traced:
            return before
        async with self._replica.reader.snapshot() as snapshot:
            unexported_at = await trace_queries.first_unexported_end(snapshot)
        return before if unexported_at is None else min(before, unexported_at)


def _first_batch(due: Sequence[Row]) -> tuple[str, ...]:
    """Return the ids of the first runs that together fit into `_BYTES_AT_ONCE`, and at least of the first run."""
    running_totals = accumulate(run["size"] for run in due)
    fitting = sum(total <= _BYTES_AT_ONCE for total in running_totals)
    batch = due[: max(1, fitting)]
    return tuple(run["id"] for run in batch)
