"""Measures a run's idle time, during which it only waits for approvals. Reported durations exclude this time."""

from __future__ import annotations

import sqlite3
from collections.abc import Collection
from typing import Final

from pistage.core.machine.outcome import Transaction
from pistage.core.model import State

# The unary `+` keeps SQLite from using an index on `state`, so that it looks the rows up by `run_id`.
_IS_ASKING: Final = "SELECT 1 FROM approval WHERE run_id = ? AND +state = 'waiting'"
# Adds :ms to `idle_before_start_ms` if the run has not started yet, and otherwise to `idle_ms`.
_END: Final = """
UPDATE run SET idle_since = NULL, idle_ms = idle_ms + IIF(started_at IS NULL, 0, :ms),
  idle_before_start_ms = idle_before_start_ms + IIF(started_at IS NULL, :ms, 0)
WHERE id = :run_id
"""
# A run became idle when its first pending approval was requested, or when its last task finished, whichever is later.
_BEGIN_ALL: Final = """
UPDATE run SET idle_since = MAX(
  (SELECT MIN(asked_at) FROM approval WHERE run_id = run.id AND +state = 'waiting'),
  (SELECT COALESCE(MAX(finished_at), 0) FROM task WHERE run_id = run.id))
WHERE id IN (SELECT run_id FROM approval WHERE state = 'waiting')
AND NOT EXISTS (SELECT 1 FROM task WHERE state IN ('queued', 'running') AND run_id = run.id)
"""


def is_idle(db: sqlite3.Connection, run_id: str, states: Collection[State]) -> bool:
    """Return whether a run is only waiting for approval: one is pending, and no task is queued or running.

    `states` holds the states of the run's tasks.
    """
    if State.PENDING not in states or State.QUEUED in states or State.RUNNING in states:
        return False
    return db.execute(_IS_ASKING, (run_id,)).fetchone() is not None


def begin(tx: Transaction, run_id: str) -> None:
    """Start measuring the time in which a run only waits for approval, which its reported duration excludes."""
    tx.db.execute("UPDATE run SET idle_since = ? WHERE id = ?", (tx.at, run_id))


def end(tx: Transaction, run_id: str, since: int) -> None:
    """End a run's wait for approval, and add the time since `since` to the run's total idle time.

    Idle time is the time in which a run does nothing but wait for approval.
    """
    tx.db.execute(_END, {"run_id": run_id, "ms": max(0, tx.at - since)})


def begin_all(db: sqlite3.Connection) -> None:
    """Start measuring how long runs wait for approval, for the runs that were already waiting when the cluster was
    upgraded.

    Older masters did not measure this time.
    """
    db.execute(_BEGIN_ALL)
