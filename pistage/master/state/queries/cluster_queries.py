"""Queries for cluster-wide information: the cluster id, the masters, and the counts used for metrics."""

from __future__ import annotations

import json
from collections.abc import Sequence
from sqlite3 import Row
from typing import Final, Literal

from pistage.core.machine import meta
from pistage.core.machine.access.owners import DependentKind
from pistage.core.machine.placement.one_task_agents import ONCE
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.access.dependent_queries import stop_reason


async def cluster_id(snapshot: Snapshot) -> str:
    """Return the cluster id, or "" if the cluster is not yet initialized."""
    return str(await snapshot.value("SELECT value FROM meta WHERE key = 'cluster_id'") or "")


async def masters(snapshot: Snapshot) -> list[Row]:
    """Return each master's id, URL, Pistage version, and the version of the Raft commands that it supports."""
    return await snapshot.rows("SELECT id, url, version, command_version FROM master ORDER BY id")


async def losses_paused_until(snapshot: Snapshot) -> int:
    """Return the time (milliseconds UTC) until which no agent may be declared lost, or 0 if it was never set."""
    return int(await snapshot.value("SELECT value FROM meta WHERE key = 'losses_paused_until'") or 0)


async def counts_by_state(snapshot: Snapshot, table: Literal["run", "task", "agent"]) -> dict[str, int]:
    """Return the number of runs, tasks or agents in each state, omitting states with none."""
    return {state: count for state, count in await snapshot.rows(_COUNTS[table]) if count}


_COUNTS: Final = {
    "run": "SELECT state, count FROM run_total",
    # A task whose attempt waits for capacity on its agent ("unplaced") is stored as running, but counted as queued.
    # The query therefore adds the number of such tasks to 'queued', and subtracts it from 'running'.
    "task": """
        WITH unplaced AS (SELECT COUNT(*) AS count FROM task WHERE unplaced_at IS NOT NULL)
        SELECT state, SUM(count) FROM (
          SELECT state, count FROM task_count
          UNION ALL SELECT 'queued', count FROM unplaced UNION ALL SELECT 'running', -count FROM unplaced)
        GROUP BY state""",
    "agent": "SELECT state, COUNT(*) FROM agent GROUP BY state",
}


async def named(snapshot: Snapshot, table: Literal["agent", "schedule"], ids: Sequence[str]) -> dict[str, Row]:
    """Map the ids of agents or schedules to rows with their `name` and `project`.

    `table` selects which of the two to look up. Unknown ids are omitted. For agents, `project` is "".
    """
    project = "''" if table == "agent" else "project"
    sql = f"SELECT id, {project} AS project, name FROM {table} WHERE id IN (SELECT value FROM json_each(?))"
    return {row["id"]: row for row in await snapshot.rows(sql, (json.dumps(ids),))}


async def backup_at(snapshot: Snapshot) -> int:
    """Return the time (milliseconds UTC) at which the last complete backup finished, or 0 if none is recorded."""
    return int(await snapshot.value("SELECT value FROM meta WHERE key = ?", (meta.BACKUP_AT,)) or 0)


async def failing_repositories(snapshot: Snapshot) -> list[tuple[str, str, str]]:
    """Return the project, name and kind of fault of each repository whose pushes cannot start runs."""
    found = []
    # A repository is stopped if its owner, or a user in `known_by`, has lost their role. `stop_reasons` caches that
    # lookup, whose result is "" if the repository is not stopped. Repositories with the same project and users share
    # an entry. A repository of an organization must be checked on its own, so its id is part of the key.
    stop_reasons: dict[tuple[str, str, str | None, str], str] = {}
    for project, name, owner, known_by, id_if_of_organization, has_problem in await snapshot.rows(_REPOSITORIES):
        key = (project, owner, known_by, id_if_of_organization)
        if key not in stop_reasons:
            stop_reasons[key] = await stop_reason(snapshot, DependentKind.REPOSITORY, project, name, owner)
        if stop_reasons[key]:
            found.append((project, name, "stopped"))
        elif has_problem:
            found.append((project, name, "unreadable"))
    return found


async def offers(snapshot: Snapshot) -> list[Row]:
    """Return the capacity, labels and projects of each agent that is up."""
    return await snapshot.rows(_OFFERS)


async def reservations(snapshot: Snapshot) -> list[Row]:
    """Return the agent resources that unfinished attempts have reserved, for the Prometheus metrics.

    There is one row of totals for each combination of agent, queue, project and the task's requirements on agents.
    """
    return await snapshot.rows(_RESERVATIONS)


#: `known_by` lists the other users who created the owner's API token. The next column is the repository's id if it
#: belongs to an organization, and otherwise ''.
_REPOSITORIES: Final = """
SELECT project, name, owner, known_by, IIF(organization_id = '', '', id), problem != '' FROM repository
ORDER BY project, name
"""
#: `once` is 'fresh' or 'spent' for an agent that runs only one task, and NULL for any other.
_OFFERS: Final = f"""
SELECT id, is_draining, slots, cpus_milli, memory_bytes, projects, {ONCE} AS once,
  CASE WHEN json_valid(info) THEN json_extract(info, '$.labels') END AS labels
FROM agent LEFT JOIN agent_projects ON agent_id = id WHERE state = 'up' ORDER BY id
"""
#: CROSS JOIN fixes the join order, so that finished attempts are never read.
_RESERVATIONS: Final = """
SELECT attempt.agent_id, run.queue, run.project, task.demand,
  COUNT(*) AS slots, TOTAL(task.cpus_milli) AS cpus_milli, TOTAL(task.memory_bytes) AS memory_bytes
FROM agent
CROSS JOIN attempt ON attempt.agent_id = agent.id AND attempt.state IN ('queued', 'running')
CROSS JOIN task ON task.run_id = attempt.run_id AND task.position = attempt.position
CROSS JOIN run ON run.id = attempt.run_id
GROUP BY attempt.agent_id, run.queue, run.project, task.demand
"""
