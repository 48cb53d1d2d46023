"""Wakes the tasks that wait for the runs of a schedule."""

from __future__ import annotations

from typing import Final

from pistage.core.machine.outcome import Transaction

# Makes a wait due at once if its `wait_schedules` has the schedule ?1. The empty list stands for all schedules of the
# task's project.
_WAKE: Final = """
UPDATE task INDEXED BY task_waiting SET wait_due_at = 0, wait_version = wait_version + 1
WHERE wait_due_at IS NOT NULL AND finished_at IS NULL AND (instr(wait_schedules, ?1) OR wait_schedules = '[]'
  AND (SELECT project FROM run WHERE id = run_id) = (SELECT project FROM schedule WHERE id = ?1))
"""


def wake(tx: Transaction, schedule_id: str) -> None:
    """Make the leader check the tasks that wait for runs of a schedule."""
    tx.has_due_waits |= tx.db.execute(_WAKE, (schedule_id,)).rowcount > 0
