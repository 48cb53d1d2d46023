"""Queries for registered agents, their state and their resource usage."""

from __future__ import annotations

from sqlite3 import Row

from pistage.core.features import Feature
from pistage.core.machine.cluster.agents import DUE_DRAINS, UNACCEPTED
from pistage.core.machine.placement.colocation import IS_IDLE
from pistage.core.machine.placement.one_task_agents import ONCE
from pistage.errors import Code, PistageError
from pistage.master.state.database import Snapshot
from pistage.value import Frozen


class AgentUp(Frozen, kw_only=False):
    """An agent that is up, meaning that it has not been declared lost."""

    agent_id: str
    epoch: int  # identifies the agent's current registration
    name: str
    lease_s: int = 0  # the lease duration that the agent requested; 0 if it requested none


async def agents_up(snapshot: Snapshot) -> list[AgentUp]:
    """Return all agents that have not been declared lost."""
    rows = await snapshot.rows(f"{_UP} ORDER BY id")
    return [AgentUp(*row) for row in rows]


async def agent_up(snapshot: Snapshot, agent_id: str) -> AgentUp | None:
    """Return an agent, or None if it is unknown or has been declared lost."""
    rows = await snapshot.rows(f"{_UP} AND id = ?", (agent_id,))
    return AgentUp(*rows[0]) if rows else None


_UP = """
SELECT id, epoch, name, COALESCE(CASE WHEN json_valid(info) THEN json_extract(info, '$.lease_s') END, 0)
FROM agent WHERE state = 'up'
"""


async def has_recallable_attempts(snapshot: Snapshot, agent: AgentUp) -> bool:
    """Return whether an agent has unaccepted attempts, and starts none before its acceptance is committed."""
    if not await snapshot.rows(UNACCEPTED, (agent.agent_id, agent.epoch)):
        return False
    return bool(await snapshot.rows(_HAS_FEATURE, (agent.agent_id, Feature.RELEASE_0_8)))


_HAS_FEATURE = """
SELECT 1 FROM agent, json_each(IIF(json_valid(info), info, '{}'), '$.features') AS feature
WHERE agent.id = ? AND feature.value = ?
"""


async def has_due_drains(snapshot: Snapshot, now: int) -> bool:
    """Return whether `AdvanceDrains` would have an effect."""
    return bool(await snapshot.rows(DUE_DRAINS, (now,)))


async def resolve_agent(snapshot: Snapshot, reference: str) -> tuple[str, str]:
    """Return the id and name of the agent with this id or name.

    Raise PistageError `not_found` if there is none, or `conflict` if the name is ambiguous.
    """
    # ?1 is `reference`. `id != ?1` is 0 for the agent with that id, so that agent comes first. Two rows are enough to
    # detect an ambiguous name.
    rows = await snapshot.rows(
        "SELECT id, name FROM agent WHERE ?1 IN (id, name) ORDER BY id != ?1, id LIMIT 2", (reference,)
    )
    if not rows:
        raise PistageError(Code.NOT_FOUND, f"no agent {reference!r}", hint="pistage agent ls lists the agents")
    if len(rows) > 1 and rows[0]["id"] != reference:  # an exact id takes precedence over other agents' names
        raise PistageError(Code.CONFLICT, f"several agents are called {reference!r}", hint="give the id")
    return str(rows[0]["id"]), str(rows[0]["name"])


async def agents(snapshot: Snapshot) -> list[Row]:
    """Return all agents, ordered by name, with the resources that their attempts use."""
    return await snapshot.rows(_AGENTS)


async def held_tasks(snapshot: Snapshot) -> list[Row]:
    """Return the tasks of all projects that occupy agent slots, oldest first."""
    return await snapshot.rows(_TASKS)


# - `is_invited`: the agent joined with a join token, and its credential is still valid.
# - `projects`: the JSON list of the projects to which the agent is dedicated, or NULL for a shared agent.
# - `once`: 'fresh' or 'spent' for an agent that takes only one task, and otherwise NULL.
_AGENTS = f"""
SELECT agent.id, agent.name, agent.state, agent.reason, agent.is_draining, agent.drain_until, agent.epoch, agent.info,
  COALESCE(SUM(task.cpus_milli), 0) AS used_cpus_milli, COALESCE(SUM(task.memory_bytes), 0) AS used_memory_bytes,
  COALESCE(SUM(task.gpus), 0) AS used_gpus, COUNT(task.run_id) AS used_slots,
  EXISTS (SELECT 1 FROM agent_credential WHERE agent_id = agent.id AND revoked_at IS NULL) AS is_invited,
  (SELECT projects FROM agent_projects WHERE agent_id = agent.id) AS projects, {ONCE} AS once, {IS_IDLE} AS is_idle
FROM agent
LEFT JOIN attempt ON attempt.agent_id = agent.id AND attempt.state IN ('queued', 'running')
LEFT JOIN task ON task.run_id = attempt.run_id AND task.position = attempt.position
GROUP BY agent.id ORDER BY agent.name, agent.id
"""
#: CROSS JOIN fixes the join order, so that attempts are found through each agent's index instead of a full scan.
_TASKS = """
SELECT attempt.agent_id, attempt.started_at, task.name AS task, run.project, run.id, run.name, run.number
FROM agent
CROSS JOIN attempt ON attempt.agent_id = agent.id AND attempt.state IN ('queued', 'running')
CROSS JOIN task ON task.run_id = attempt.run_id AND task.position = attempt.position
CROSS JOIN run ON run.id = attempt.run_id
ORDER BY attempt.assigned_at, attempt.id
"""


async def lost_since(snapshot: Snapshot, ephemeral: int, other: int) -> dict[str, int]:
    """Return the agents that were declared lost before a cutoff time and have not come back.

    The parameter `ephemeral` is the cutoff time for ephemeral agents, and `other` is the cutoff time for all other
    agents. Agents that are being drained are excluded.

    The result maps each agent's id to the agent's `epoch` column.
    """
    return {row["id"]: row["epoch"] for row in await snapshot.rows(_LOST, (ephemeral, other))}


async def all_have(snapshot: Snapshot, feature: Feature) -> bool:
    """Return whether every registered agent supports a feature."""
    # Look for an agent whose JSON description does not contain the feature's quoted name.
    return await snapshot.row("SELECT 1 FROM agent WHERE instr(info, ?) = 0 LIMIT 1", (f'"{feature}"',)) is None


# `at` is the time of the agent's last change. The parameters are the cutoff times for ephemeral and for other agents.
_LOST = """
SELECT id, epoch FROM agent WHERE state = 'lost' AND is_draining = 0
AND at <= CASE WHEN json_valid(info) AND json_extract(info, '$.is_ephemeral') THEN ? ELSE ? END ORDER BY id
"""
