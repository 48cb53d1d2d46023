"""Queries for debug shells.

They find the steps in which a user can open a shell, and the tasks that such a shell could access.
"""

from __future__ import annotations

from sqlite3 import Row
from typing import Final

from pistage.core.machine.runs.matrix import SPEC
from pistage.core.machine.strictness import strict_sql
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.history_queries import reads_details

_RUNNING: Final = f"""
SELECT attempt.id AS attempt_id, attempt.run_id, attempt.position, attempt.agent_id, attempt.runtime,
  agent.name AS agent_name, agent.info, run.project, run.repository_id, task.name AS task_name, {SPEC} AS spec,
  {strict_sql("run.project")} AS is_strict
FROM task JOIN attempt ON attempt.run_id = task.run_id AND attempt.position = task.position
JOIN run ON run.id = task.run_id JOIN agent ON agent.id = attempt.agent_id
WHERE task.run_id = ? AND task.name = ? AND attempt.state = 'running'
"""
_TITLE_AND_STATE: Final = """
SELECT run.name, run.number, task.state FROM run JOIN task ON task.run_id = run.id WHERE run.id = ? AND task.name = ?
"""
# ?1 is the attempt's id. A `hold` without an outcome is a pause for debugging that has not ended. Step ids are numbers
# that are stored as text, hence the CAST.
_OPEN_STEPS: Final = """
SELECT id, EXISTS (SELECT 1 FROM hold WHERE attempt_id = ?1 AND hold.step = step.id AND outcome IS NULL) AS is_held
FROM step WHERE attempt_id = ?1 AND state = 'running' ORDER BY CAST(id AS INTEGER)
"""
# ?1 is the run's id, and ?2 a task's position. Selects that task and the rest of its `gang`, which are the tasks that
# share volumes or networks with it. `task.position <> ?2` is 0 only for the task itself, so it sorts first.
# `late` holds the values of a task's runtime expressions. `began_at` is NULL for a task that never had an attempt.
_WITHIN_REACH: Final = f"""
SELECT task.name, {SPEC} AS spec,
  (SELECT late FROM task_values WHERE run_id = task.run_id AND position = task.position) AS late,
  (SELECT MIN(assigned_at) FROM attempt WHERE run_id = ?1 AND position = task.position) AS began_at
FROM task WHERE task.run_id = ?1
  AND (task.position = ?2 OR task.gang = (SELECT gang FROM task WHERE run_id = ?1 AND position = ?2))
  AND began_at IS NOT NULL
ORDER BY task.position <> ?2, task.position
"""


async def running_attempt(snapshot: Snapshot, run_id: str, task: str) -> Row | None:
    """Return a task's running attempt with its run and agent, or None."""
    return await snapshot.row(_RUNNING, (run_id, task))


@reads_details
async def title_and_state(snapshot: Snapshot, run_id: str, task: str) -> tuple[str, str]:
    """Return a run's title (`name#42`) and the state of one of its tasks, which must exist."""
    [(name, number, state)] = await snapshot.rows(_TITLE_AND_STATE, (run_id, task))
    return f"{name}#{number}", state


async def open_steps(snapshot: Snapshot, attempt_id: str) -> list[Row]:
    """Return an attempt's running steps. The column `is_held` marks those that are paused for debugging."""
    return await snapshot.rows(_OPEN_STEPS, (attempt_id,))


async def reachable_tasks(snapshot: Snapshot, run_id: str, position: int) -> list[Row]:
    """Return the tasks whose data a user could access from a debug shell in the task at `position`.

    These are the task itself and the tasks that share volumes or networks with it on the same agent. Tasks that never
    had an attempt are omitted.
    """
    return await snapshot.rows(_WITHIN_REACH, (run_id, position))
