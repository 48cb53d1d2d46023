"""Finds the agent of a "gang": the co-located tasks of a run, which share networks or volumes and thus an agent.

For example, `build` and `test` mount the same volume. Once `build` has run on an agent, `test` must run there too, and
that agent is needed until `test` has finished.

The `gang` column of a task names its gang, and is NULL for a task that shares nothing. Other modules embed the SQL
expressions below in queries that provide a row named `task` or `agent`.
"""

from __future__ import annotations

import sqlite3
from typing import Final

from pistage.core.machine.placement.one_task_agents import ONCE

#: SQL expression: the agent that has the networks and volumes of `task` and its co-located tasks. This is the agent of
#: their latest attempt, ignoring attempts that an agent gave back unstarted (`is_returned`). An attempt's `fence` is
#: the Raft log index of its assignment, so the latest attempt has the highest one.
COLOCATION_AGENT: Final = """(
SELECT attempt.agent_id FROM attempt
JOIN task AS other ON other.run_id = attempt.run_id AND other.position = attempt.position
WHERE attempt.run_id = task.run_id AND other.gang = task.gang AND attempt.is_returned IS NULL
ORDER BY attempt.fence DESC, attempt.id DESC LIMIT 1)
"""
#: SQL expression: whether co-located tasks stay with the agent in an `agent` row.
PINS_TASKS: Final = "(agent.state = 'up' AND agent.drain_phase IS NOT 'released')"

# The next two expressions answer the same question, and `IS_NEEDED` chooses the faster one. Both name their list of
# gangs `task`, because `COLOCATION_AGENT` reads that alias. `CROSS JOIN` makes SQLite read the left table first.

# Starts from the unfinished gangs of all running runs, because an ordinary agent may have very many past attempts.
# A gang without an agent gives '', because a NULL in the list would turn the result false into NULL.
_IS_NEEDED_BY_RUNS: Final = f"""agent.id IN (SELECT COALESCE({COLOCATION_AGENT}, '') FROM (
  SELECT DISTINCT task.run_id, task.gang FROM run CROSS JOIN task ON task.run_id = run.id
  WHERE run.state = 'running' AND task.gang IS NOT NULL AND task.finished_at IS NULL) AS task)"""

# Starts from the gangs of the agent's own attempts, because a one-task agent has few, and is checked very often.
_IS_NEEDED_BY_OWN_ATTEMPTS: Final = f"""EXISTS (SELECT 1 FROM (
  SELECT DISTINCT run_id, gang FROM attempt CROSS JOIN task USING (run_id, position)
  WHERE attempt.agent_id = agent.id AND gang IS NOT NULL) AS task
  WHERE agent.id = {COLOCATION_AGENT} AND EXISTS (
    SELECT 1 FROM task AS member
    WHERE member.run_id = task.run_id AND member.gang = task.gang AND member.finished_at IS NULL))"""

_IS_ORDINARY_AGENT: Final = f"{ONCE} IS NULL"  # as opposed to a one-task agent

#: SQL expression: whether unfinished tasks need networks or volumes on the agent in an `agent` row.
IS_NEEDED: Final = f"""IIF({_IS_ORDINARY_AGENT},
{_IS_NEEDED_BY_RUNS},
{_IS_NEEDED_BY_OWN_ATTEMPTS})
"""

#: SQL expression: whether the agent in an `agent` row has unfinished attempts.
IS_BUSY: Final = "EXISTS (SELECT 1 FROM attempt WHERE agent_id = agent.id AND state IN ('queued', 'running'))"
#: SQL expression: whether stopping the agent in an `agent` row would affect no run.
IS_IDLE: Final = f"(NOT {IS_BUSY} AND NOT ({PINS_TASKS} AND {IS_NEEDED}))"
#: SQL expression: the reason why `task` cannot run because its shared volumes were lost, or NULL if it can run.
#: A cleanup task, whose `run_when` is 'failure' or 'always', runs without the volumes. A task that deploys never does.
#: A matrix job has no `deployment` row of its own, so the query uses the position of its matrix, `leg_of`.
FATAL_VOLUME_LOSS: Final = """CASE WHEN task.volume_loss IS NOT NULL AND (task.run_when = 'success' OR EXISTS (
  SELECT 1 FROM deployment WHERE run_id = task.run_id AND position = COALESCE(task.leg_of, task.position)))
THEN task.volume_loss END"""
# The subquery presents the two parameters as the `task` row that `COLOCATION_AGENT` reads.
_AGENT_OF: Final = f"SELECT {COLOCATION_AGENT} FROM (SELECT ? AS run_id, ? AS gang) AS task"


def agent_of(db: sqlite3.Connection, run_id: str, gang: str) -> str | None:
    """Return the id of the agent that was chosen for `gang`, a group of a run's tasks that must share an agent.

    Return None if none has been chosen yet. The returned agent may have been lost since.
    """
    agent_id: str | None = db.execute(_AGENT_OF, (run_id, gang)).fetchone()[0]
    return agent_id
