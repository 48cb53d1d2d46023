"""Queries of release 0.3.0 for the runs of a head, which `runs_of_head` has replaced."""

from __future__ import annotations

import json
from sqlite3 import Row

from pistage.master.state.database import Snapshot
from pistage.master.state.queries.repositories.head_queries import runs_of_head


async def newest_runs(snapshot: Snapshot, repository: Row, head: Row) -> dict[str, str]:
    """By file, the id of its newest run of the head's commit, else of the head."""
    return {run.file: run.id for run in await runs_of_head(snapshot, repository, head)}


async def states_of(snapshot: Snapshot, run_ids: list[str]) -> list[Row]:
    """The `state` of each of these runs, and its mark `debugged`."""
    sql = "SELECT state, debugged FROM run WHERE id IN (SELECT value FROM json_each(?))"
    return await snapshot.rows(sql, (json.dumps(run_ids),))
