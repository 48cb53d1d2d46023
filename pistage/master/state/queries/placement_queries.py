"""Queries for attempts that cannot start on their assigned agent, and for agents that can be retired.

An attempt is "unplaced" while it waits for capacity on its assigned agent; `task.unplaced_at` says since when. It may
then move to another agent, unless its gang is tied to the present one. A "gang" is a group of tasks that must run on
one agent because they share networks or volumes. For example, if `build` and `test` share a volume, `test` is tied to
the agent on which `build` has run.
"""

from __future__ import annotations

import json
from collections.abc import Collection
from typing import Final

from pistage.core import demand as demands
from pistage.core.changes import AgentChanged
from pistage.core.features import Feature
from pistage.core.machine.cluster.agents import AGENTS, agent_in
from pistage.core.machine.placement.colocation import IS_IDLE, PINS_TASKS
from pistage.core.machine.placement.one_task_agents import ONCE
from pistage.core.machine.runs.queued_tasks import WAITING, waiting_task
from pistage.core.quotas import takes_tasks_of
from pistage.core.scheduler.demand import Shortage
from pistage.core.scheduler.recalls import UnplacedAttempt
from pistage.master.state.database import Snapshot
from pistage.value import replace

_MOVABLE_MAX: Final = 2_000  # attempts examined per round; newer ones follow once these have moved


async def has_unplaced(snapshot: Snapshot) -> bool:
    return await snapshot.row("SELECT 1 FROM task WHERE unplaced_at IS NOT NULL LIMIT 1") is not None


async def movable_attempts(snapshot: Snapshot) -> list[UnplacedAttempt]:
    """Return the attempts that could be moved to another agent, oldest run first.

    An attempt can be moved if it is still waiting for capacity on its assigned agent, and that agent supports handing
    attempts back to the leader.
    """
    found = []
    for attempt_id, agent_id, since, tried_on, *waiting_row in await snapshot.rows(_MOVABLE_ATTEMPTS):
        task = waiting_task(waiting_row, json.loads(tried_on))
        number = waiting_row[-1]  # the last column of `WAITING` is the task's count of attempts
        found.append(UnplacedAttempt(attempt_id=attempt_id, agent_id=agent_id, number=number, since=since, task=task))
    return found


async def fits_other_agent(snapshot: Snapshot, attempt_id: str) -> bool:
    """Return whether the task of an attempt could run on an agent other than the assigned one.

    Agents that are busy at the moment count, but agents that have rejected the task do not.
    """
    row = await snapshot.row(_TASK_OF_ATTEMPT, (attempt_id,))
    if row is None:  # the attempt is unknown, or its gang is tied to this agent
        return False
    task = waiting_task(tuple(row))
    demand = replace(demands.from_json(task.demand), is_untrusted=task.is_untrusted)
    uses_shared = await _uses_shared_agents(snapshot, task.project)
    for other in await snapshot.rows(_OTHER_AGENTS, (attempt_id,)):
        agent = agent_in(tuple(other))
        is_used_up = agent.once == "spent"  # a single-use agent that has already had its task
        if agent.info.id in task.refused_by or is_used_up:
            continue
        serves_project = takes_tasks_of(agent.projects, task.project, uses_shared_agents=uses_shared)
        if serves_project and not any(demands.mismatches(demand, agent.info)):
            return True
    return False


async def agents_of_project(snapshot: Snapshot, project: str) -> list[AgentChanged]:
    """Return the agents that are up and may take tasks of a project."""
    uses_shared = await _uses_shared_agents(snapshot, project)
    rows = await snapshot.rows(f"{AGENTS} WHERE state = 'up' AND json_valid(info) ORDER BY id")
    agents = (agent_in(tuple(row)) for row in rows)
    return [one for one in agents if takes_tasks_of(one.projects, project, uses_shared_agents=uses_shared)]


async def unplaced_work(snapshot: Snapshot) -> list[Shortage]:
    """Count the attempts that a new agent could take over, because their assigned agent has no capacity.

    The counts are grouped by project and by what the tasks require of an agent.
    """
    rows = await snapshot.rows(_UNPLACED_COUNTS)
    return [
        Shortage(project=project, demand=demands.from_json(demand), tasks=count, ready_at=since)
        for project, demand, count, since in rows
    ]


async def agents_to_retire(snapshot: Snapshot, idle: Collection[str]) -> list[tuple[str, int, bool]]:
    """Return the agents that are no longer needed and can be retired.

    The candidates are the agents whose ids are in `idle`, and single-use agents, which run only one task. Each item has
    the agent's id, its `epoch` column, and whether the agent is up.
    """
    rows = await snapshot.rows(_UNUSED, (json.dumps(sorted(idle)),))
    return [(agent_id, epoch, bool(is_up)) for agent_id, epoch, is_up in rows]


async def _uses_shared_agents(snapshot: Snapshot, project: str) -> bool:
    setting: int | None = await snapshot.value("SELECT uses_shared_agents FROM project WHERE name = ?", (project,))
    return setting != 0  # a project without a row uses them


# Selects the agents that no run needs (`IS_IDLE`), and that meet one of these conditions:
#
# - The agent's id is in the parameter, a JSON list.
# - It is a single-use agent that has had its task (`ONCE` is 'spent').
# - It is a single-use agent that was lost before it got a task (`ONCE` is 'fresh'). For any agent that is not lost, the
#   `IIF` gives NULL, which matches nothing.
_UNUSED: Final = f"""
SELECT id, epoch, state = 'up' FROM agent
WHERE (id IN (SELECT value FROM json_each(?)) OR {ONCE} IN ('spent', IIF(state = 'lost', 'fresh', NULL)))
AND {IS_IDLE} ORDER BY id
"""


def _is_untied_sql(*, current_attempt_ties: str) -> str:
    """Return an SQL expression: whether `task` has no gang, or no attempt ties its gang to an agent.

    The subquery looks for an attempt `earlier` of a task `other` in the same gang. A past attempt of `other` ties the
    gang, and its current attempt does so if the condition `current_attempt_ties` holds. These never do:
    - the current attempt of `task` itself;
    - an attempt that the agent handed back before it started (`is_returned`);
    - an attempt on an agent that is not up, or whose drain has released its gangs (`PINS_TASKS`).
    """
    return f"""(task.gang IS NULL OR NOT EXISTS (
  SELECT 1 FROM attempt AS earlier JOIN task AS other USING (run_id, position)
  WHERE earlier.run_id = task.run_id AND other.gang = task.gang AND earlier.is_returned IS NULL
  AND earlier.id != task.attempt_id AND (earlier.id != other.attempt_id OR {current_attempt_ties})
  AND EXISTS (SELECT 1 FROM agent WHERE id = earlier.agent_id AND {PINS_TASKS})))
"""


# --- SQL for moving unplaced attempts. Here, an attempt ties its gang as soon as it has capacity on its agent. ---

_IS_UNTIED: Final = _is_untied_sql(current_attempt_ties="other.unplaced_at IS NULL")
# All unplaced tasks of a gang get the same answer, so `_IS_UNTIED` is evaluated for only one attempt of each gang.
_ONE_UNPLACED_PER_GANG: Final = """
    SELECT run_id, gang, MIN(attempt_id) AS attempt_id FROM task INDEXED BY task_unplaced
    WHERE unplaced_at IS NOT NULL AND gang IS NOT NULL GROUP BY 1, 2
"""
_UNTIED_GANGS: Final = f"SELECT run_id, gang FROM ({_ONE_UNPLACED_PER_GANG}) AS task WHERE {_IS_UNTIED}"
_MAY_MOVE: Final = f"(task.gang IS NULL OR (task.run_id, task.gang) IN ({_UNTIED_GANGS}))"
# Selects the attempt, its agent, the start of its wait, all agents that the task has had, and the columns of `WAITING`,
# which `waiting_task` converts.
# `instr` tests for the feature in the agent's JSON without parsing it. `CROSS JOIN` fixes the join order.
_MOVABLE_ATTEMPTS: Final = f"""
SELECT attempt.id, attempt.agent_id, task.unplaced_at,
  (SELECT json_group_array(agent_id) FROM attempt WHERE run_id = task.run_id AND position = task.position), waiting.*
FROM task INDEXED BY task_unplaced CROSS JOIN ({WAITING}) AS waiting USING (run_id, position)
CROSS JOIN attempt ON attempt.id = task.attempt_id CROSS JOIN agent ON agent.id = attempt.agent_id
WHERE task.unplaced_at IS NOT NULL AND instr(agent.info, '"{Feature.RECALLS}"') AND {_MAY_MOVE}
ORDER BY task.run_id, task.position LIMIT {_MOVABLE_MAX}
"""
# The query of `unplaced_work`. `GROUP BY 1, 2` refers to the first two columns, the project and the demand.
_UNPLACED_COUNTS: Final = f"""
SELECT run.project, task.demand, COUNT(*), MIN(task.unplaced_at)
FROM task INDEXED BY task_unplaced CROSS JOIN run ON run.id = task.run_id
WHERE task.unplaced_at IS NOT NULL AND {_MAY_MOVE} GROUP BY 1, 2 ORDER BY 1, 2
"""

# --- SQL for `fits_other_agent`. Here, an attempt ties its gang only once it has started a step or has finished. ---

# Attempts that are merely assigned do not count, because an agent rejects them one at a time. If one of them starts
# after all, `task` is sent to that agent again.
_GANG_HAS_NOT_BEGUN: Final = _is_untied_sql(
    current_attempt_ties="earlier.state NOT IN ('queued', 'running') "
    "OR EXISTS (SELECT 1 FROM step WHERE attempt_id = earlier.id AND started_at IS NOT NULL)"
)
# The task of an attempt, with the columns of `WAITING`. There is no row if its gang has begun on an agent.
_TASK_OF_ATTEMPT: Final = f"""{WAITING}
WHERE (task.run_id, task.position) = (SELECT run_id, position FROM attempt WHERE id = ?) AND {_GANG_HAS_NOT_BEGUN}
"""
# The agents, other than that of the given attempt, that are up and not draining.
_OTHER_AGENTS: Final = f"""{AGENTS}
WHERE state = 'up' AND NOT is_draining AND json_valid(info) AND id != (SELECT agent_id FROM attempt WHERE id = ?)
"""
