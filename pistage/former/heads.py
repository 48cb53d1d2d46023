"""Compatibility shims for the functions with which release 0.3.0 queried the runs of a Git ref.

Current code uses `runs_of_head` instead.
"""

from __future__ import annotations

import json
from sqlite3 import Row

from pistage.master.state.database import Snapshot
from pistage.master.state.queries.repositories.head_queries import runs_of_head


async def newest_runs(snapshot: Snapshot, repository: Row, head: Row) -> dict[str, str]:
    """Return the id of each pipeline file's newest run on one branch, tag or pull request (`head`).

    The result is keyed by pipeline file. Runs for the latest commit of `head` take precedence over other runs.
    """
    return {run.file: run.id for run in await runs_of_head(snapshot, repository, head)}


async def states_of(snapshot: Snapshot, run_ids: list[str]) -> list[Row]:
    """Return one database row for each run in `run_ids`, with the run's `state` and `debugged` columns.

    `debugged` records whether debug shells affected the run. This is a compatibility shim for code written against
    earlier releases.
    """
    sql = "SELECT state, debugged FROM run WHERE id IN (SELECT value FROM json_each(?))"
    return await snapshot.rows(sql, (json.dumps(run_ids),))
