"""Tracks one-task (ephemeral) agents.

Such an agent is in the state `fresh` until it is assigned a task, and in the state `spent` afterwards. A spent agent
gets only co-located tasks: those that share networks or volumes with the agent's first task.
"""

from __future__ import annotations

import sqlite3
from typing import Final

#: SQL expression: `fresh` or `spent` for an `agent` row, according to its newest credential; NULL for ordinary agents.
ONCE: Final = """
(SELECT once FROM agent_credential WHERE agent_id = agent.id ORDER BY granted_from DESC, digest LIMIT 1)
"""
_SPEND: Final = "UPDATE agent_credential SET once = 'spent' WHERE once = 'fresh'"
_REVOKE: Final = """
UPDATE agent_credential SET revoked_at = ? WHERE agent_id = ? AND once IS NOT NULL AND revoked_at IS NULL
"""


def spend(db: sqlite3.Connection, agent_id: str) -> None:
    db.execute(f"{_SPEND} AND agent_id = ?", (agent_id,))


def spend_all(db: sqlite3.Connection) -> None:
    """Treat all ephemeral (one-task) agents as used up after a restore, and delete their single-use join tokens.

    Any of them may have run its task since the backup was taken.
    """
    db.execute(_SPEND)
    db.execute("DELETE FROM agent_invitation WHERE once IS NOT NULL AND agents_max = 1")


def revoke(db: sqlite3.Connection, agent_id: str, at: int) -> None:
    """Revoke the credential of an agent if it is a one-task agent."""
    db.execute(_REVOKE, (at, agent_id))
