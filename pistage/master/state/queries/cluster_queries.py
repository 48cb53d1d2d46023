"""Queries for the cluster as a whole: its id, its masters, and counts."""

from __future__ import annotations

import json
from collections.abc import Sequence
from sqlite3 import Row
from typing import Final, Literal

from pistage.master.state.database import Snapshot


async def cluster_id(snapshot: Snapshot) -> str:
    """The id of the cluster; "" before it is founded."""
    return str(await snapshot.value("SELECT value FROM meta WHERE key = 'cluster_id'") or "")


async def masters(snapshot: Snapshot) -> list[Row]:
    """URL, version and command version of each registered master."""
    return await snapshot.rows("SELECT id, url, version, command_version FROM master ORDER BY id")


async def losses_paused_until(snapshot: Snapshot) -> int:
    """Until when no agent may be declared lost, milliseconds UTC; 0 if that was never set."""
    return int(await snapshot.value("SELECT value FROM meta WHERE key = 'losses_paused_until'") or 0)


async def counts_by_state(snapshot: Snapshot, table: Literal["run", "task", "agent"]) -> dict[str, int]:
    """How many rows there are of each state that has any."""
    return {state: count for state, count in await snapshot.rows(_COUNTS[table]) if count}


_COUNTS: Final = {
    "run": "SELECT state, SUM(count) FROM run_count GROUP BY state",
    "task": "SELECT state, count FROM task_count",
    "agent": "SELECT state, COUNT(*) FROM agent GROUP BY state",
}


async def named(snapshot: Snapshot, table: Literal["agent", "schedule"], ids: Sequence[str]) -> dict[str, Row]:
    """`project` and `name` of those that exist, by id. The project of an agent is empty."""
    project = "''" if table == "agent" else "project"
    sql = f"SELECT id, {project} AS project, name FROM {table} WHERE id IN (SELECT value FROM json_each(?))"
    return {row["id"]: row for row in await snapshot.rows(sql, (json.dumps(ids),))}
