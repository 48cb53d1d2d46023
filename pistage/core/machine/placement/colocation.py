"""Finds the agent of co-located tasks (a "gang"): tasks of a run that share networks or volumes, and so must share an
agent.
"""

from __future__ import annotations

import sqlite3
from typing import Final

from pistage.core.machine.placement.one_task_agents import ONCE

#: SQL expression: the agent that has the networks and volumes of `task` and its co-located tasks. This is the agent of
#: their latest attempt, ignoring attempts that an agent gave back unstarted.
COLOCATION_AGENT: Final = """(
SELECT attempt.agent_id FROM attempt
JOIN task AS other ON other.run_id = attempt.run_id AND other.position = attempt.position
WHERE attempt.run_id = task.run_id AND other.gang = task.gang AND attempt.is_returned IS NULL
ORDER BY attempt.fence DESC, attempt.id DESC LIMIT 1)
"""
#: SQL expression: whether co-located tasks stay with the agent in an `agent` row.
PINS_TASKS: Final = "(agent.state = 'up' AND agent.drain_phase IS NOT 'released')"
#: SQL expression: whether unfinished tasks need networks or volumes on the agent in an `agent` row. It has two forms,
#: for speed. For a one-task agent it reads that agent's few attempts, since such agents are removed very often. For
#: other agents, which may have a long history of attempts, it reads the running runs instead.
#:
#: - First form, for an ordinary agent: take each gang of a running run that has an unfinished task, and test whether
#:   this is the agent of one of them.
#: - Second form, for a one-task agent: take each gang for which this agent has had an attempt, and test whether one of
#:   them is still on this agent and has an unfinished task.
#:
#: Both name their gangs `task`, because `COLOCATION_AGENT` reads `task.run_id` and `task.gang`.
IS_NEEDED: Final = f"""IIF({ONCE} IS NULL,
agent.id IN (SELECT COALESCE({COLOCATION_AGENT}, '') FROM (
  SELECT DISTINCT task.run_id, task.gang FROM run CROSS JOIN task ON task.run_id = run.id
  WHERE run.state = 'running' AND task.gang IS NOT NULL AND task.finished_at IS NULL) AS task),
EXISTS (SELECT 1 FROM (
  SELECT DISTINCT run_id, gang FROM attempt CROSS JOIN task USING (run_id, position)
  WHERE attempt.agent_id = agent.id AND gang IS NOT NULL) AS task
  WHERE agent.id = {COLOCATION_AGENT} AND EXISTS (
    SELECT 1 FROM task AS member
    WHERE member.run_id = task.run_id AND member.gang = task.gang AND member.finished_at IS NULL)))
"""
#: SQL expression: whether the agent in an `agent` row has unfinished attempts.
IS_BUSY: Final = "EXISTS (SELECT 1 FROM attempt WHERE agent_id = agent.id AND state IN ('queued', 'running'))"
#: SQL expression: whether stopping the agent in an `agent` row would affect no run.
IS_IDLE: Final = f"(NOT {IS_BUSY} AND NOT ({PINS_TASKS} AND {IS_NEEDED}))"
#: SQL expression: the loss of volumes that keeps `task` from running, or NULL. Cleanup runs anyway, unless it deploys.
FATAL_VOLUME_LOSS: Final = """CASE WHEN task.volume_loss IS NOT NULL AND (task.run_when = 'success' OR EXISTS (
  SELECT 1 FROM deployment WHERE run_id = task.run_id AND position = COALESCE(task.leg_of, task.position)))
THEN task.volume_loss END"""
_AGENT_OF: Final = f"SELECT {COLOCATION_AGENT} FROM (SELECT ? AS run_id, ? AS gang) AS task"


def agent_of(db: sqlite3.Connection, run_id: str, gang: str) -> str | None:
    """Return the id of the agent that was chosen for `gang`, a group of a run's tasks that must share an agent.

    Return None if none has been chosen yet. The returned agent may have been lost since.
    """
    agent_id: str | None = db.execute(_AGENT_OF, (run_id, gang)).fetchone()[0]
    return agent_id
