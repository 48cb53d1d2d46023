"""Gangs: the tasks of a run that share networks or volumes, and therefore an agent."""

from __future__ import annotations

import sqlite3
from typing import Final

#: The agent with the networks and volumes of the gang of `task`: that of the latest attempt that was not returned.
GANG_AGENT: Final = """(
SELECT attempt.agent_id FROM attempt
JOIN task AS other ON other.run_id = attempt.run_id AND other.position = attempt.position
WHERE attempt.run_id = task.run_id AND other.gang = task.gang AND attempt.is_returned IS NULL
ORDER BY attempt.fence DESC, attempt.id DESC LIMIT 1)
"""
#: The agents whose networks and volumes unfinished tasks still need.
AGENTS_OF_OPEN_GANGS: Final = f"""
SELECT COALESCE({GANG_AGENT}, '') FROM (
  SELECT DISTINCT task.run_id, task.gang FROM run CROSS JOIN task ON task.run_id = run.id
  WHERE run.state = 'running' AND task.gang IS NOT NULL AND task.finished_at IS NULL) AS task
"""
_AGENT_OF: Final = f"SELECT {GANG_AGENT} FROM (SELECT ? AS run_id, ? AS gang) AS task"


def agent_of(db: sqlite3.Connection, run_id: str, gang: str) -> str | None:
    """The agent of a gang, which may be lost; None if it has had none."""
    agent_id: str | None = db.execute(_AGENT_OF, (run_id, gang)).fetchone()[0]
    return agent_id
