"""Finds out whether a step of an attempt has begun, or may have begun unseen, so that a retry could repeat an effect.

An agent reports a step after it has started it, and that report can be lost with the agent. An agent therefore starts
no step until the masters have committed the attempt's `Accepted`.
"""

from __future__ import annotations

import sqlite3
from typing import Final

from pistage.core import codec
from pistage.core.features import Feature
from pistage.core.model import AgentInfo
from pistage.core.plans.service_steps import is_service_step

_STARTED_STEPS: Final = "SELECT id FROM step WHERE attempt_id = ? AND started_at IS NOT NULL"
_ACCEPTANCE: Final = """
SELECT attempt.started_at IS NOT NULL, (SELECT info FROM agent WHERE id = attempt.agent_id) FROM attempt WHERE id = ?
"""


def has_reported_step(db: sqlite3.Connection, attempt_id: str) -> bool:
    """Return whether the agent has reported the start of a step. Services do not count."""
    rows = db.execute(_STARTED_STEPS, (attempt_id,)).fetchall()
    return any(not is_service_step(step_id) for (step_id,) in rows)


def was_free_to_begin(db: sqlite3.Connection, attempt_id: str) -> bool:
    """Return whether the agent could start the steps of an attempt. Agents before 0.8.0 wait for no commit."""
    is_accepted, info_json = db.execute(_ACCEPTANCE, (attempt_id,)).fetchone()
    if is_accepted or info_json is None:
        return True
    info: AgentInfo | None = codec.from_json_or_none(AgentInfo, info_json)
    return info is None or Feature.RELEASE_0_8 not in info.features
