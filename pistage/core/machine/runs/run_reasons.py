"""Finds the reason to record for a run whose state follows from its tasks: usually that of the task which caused it."""

from __future__ import annotations

from pistage.core.commands import versions
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.stored_reasons import loaded_reason, task_ended
from pistage.core.model import State
from pistage.core.reasons import Reason, ReasonCode

# Selects the first task of the run ?1 whose approval was rejected or has expired, or whose deployment was superseded.
_NOT_APPROVED = """
SELECT name, reason FROM task WHERE run_id = ?1 AND position IN (
  SELECT position FROM approval WHERE run_id = ?1 AND state IN ('rejected', 'expired')
  UNION ALL SELECT position FROM deployment WHERE run_id = ?1 AND +state = 'superseded')
ORDER BY position LIMIT 1
"""
# Selects the first cancelled task of the run ?1, if the run has begun a deployment or has kept one from an earlier run.
_CANCELLED_AFTER_DEPLOYING = """
SELECT name, reason FROM task WHERE run_id = ?1 AND state = 'cancelled'
AND EXISTS (SELECT 1 FROM deployment WHERE run_id = ?1 AND (begun IS NOT NULL OR state = 'kept'))
ORDER BY finished_at, position LIMIT 1
"""
_ALLOWED_FAILURES = """
SELECT name FROM task WHERE run_id = ? AND state IN ('failed', 'lost') AND may_fail = 1 ORDER BY position
"""
# A call fails at the same time as its member. Calls sort last on a tie, so that the member is named.
_FIRST_FAILURE = (
    "SELECT name, reason FROM task WHERE run_id = ? AND state = ? AND may_fail IS NULL"
    " ORDER BY finished_at, call_kind IS NOT NULL, position LIMIT 1"
)


def reason_for(tx: Transaction, run_id: str, new: State, cancel_reason: str | None) -> Reason | str:
    """Return the reason for a run that moves to the state `new`, or "" if there is nothing to explain."""
    if new is State.CANCELLED:
        return loaded_reason(tx.db, cancel_reason) if cancel_reason else _reason_of_cancelled_task(tx, run_id)
    if new in {State.FAILED, State.LOST}:
        row = tx.db.execute(_FIRST_FAILURE, (run_id, new)).fetchone()
        return task_ended(tx.db, *row)
    allowed = [name for (name,) in tx.db.execute(_ALLOWED_FAILURES, (run_id,))]
    return ReasonCode.ALLOWED_FAILURES.of(count=len(allowed), tasks=allowed[:5]) if allowed else ""


def _reason_of_cancelled_task(tx: Transaction, run_id: str) -> Reason | str:
    """Name the task that explains why a run ends as cancelled, although the run itself has no reason for that."""
    row = tx.db.execute(_NOT_APPROVED, (run_id,)).fetchone()
    if row is None and command_version(tx.db) >= versions.ENVIRONMENT_RULES_SINCE:
        row = tx.db.execute(_CANCELLED_AFTER_DEPLOYING, (run_id,)).fetchone()
    return "" if row is None else task_ended(tx.db, *row)
