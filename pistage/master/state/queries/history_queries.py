"""Queries for history compaction, and the decorator for queries that read the details of a finished run.

Compaction compresses the details of an old run, such as its tasks and steps. `Snapshot.of_runs` unpacks them again.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Coroutine
from sqlite3 import Row
from typing import Any, Concatenate, Final

from pistage.core.machine.history.compaction import DETAILS_BYTES
from pistage.master.state.database import Snapshot

# `task_counts` is NULL until a run is compacted. A run's age counts from `postponed_to` if that is set, and otherwise
# from its end.
_DUE: Final = f"""
SELECT id, {DETAILS_BYTES} AS size FROM run INDEXED BY run_to_compact
WHERE finished_at IS NOT NULL AND task_counts IS NULL AND COALESCE(postponed_to, finished_at) < ?
ORDER BY COALESCE(postponed_to, finished_at) LIMIT ?
"""


def reads_details[**P, T](
    query: Callable[Concatenate[Snapshot, str, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Snapshot, str, P], Coroutine[Any, Any, T]]:
    """Make a query function also work for a compacted run. Its first arguments must be `snapshot` and `run_id`."""

    @functools.wraps(query)
    async def with_details(snapshot: Snapshot, run_id: str, /, *arguments: P.args, **keywords: P.kwargs) -> T:
        return await query(await snapshot.of_runs([run_id]), run_id, *arguments, **keywords)

    return with_details


async def runs_to_compact(snapshot: Snapshot, before: int, count: int) -> list[Row]:
    """Return the `id` and the `size` in bytes of the oldest uncompacted runs that finished before a time."""
    return await snapshot.rows(_DUE, (before, count))


async def compaction_backlog(snapshot: Snapshot) -> int:
    """Return the number of finished runs that are still to be compacted."""
    return int(await snapshot.value("SELECT count FROM compaction_backlog"))
