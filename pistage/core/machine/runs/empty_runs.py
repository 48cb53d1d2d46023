"""Detects a local run in which no step ran and no task result was reused.

A local run may skip steps merely because a secret is missing, or because its Git context differs from that of a
push. A success would then be misleading, since a push could run those steps. Such an empty run therefore fails.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable
from typing import Final

from pistage.core import limits
from pistage.core.machine.stored_reasons import loaded_reason
from pistage.core.reasons import Reason, ReasonCode

#: SQL expression: whether `run` is a local run in which a missing secret or the Git context may have skipped steps.
MUST_RUN_STEPS: Final = "IIF(json_valid(plan), json_extract(plan, '$.must_run_steps'), NULL)"
# Whether a run has reused a successful task (`kept_from`), or has run a step. ?1 is the run's id. Services have rows in
# `step` too. Their ids are above `PLAN_STEPS_MAX`, so the last condition leaves them out.
_HAS_WORK: Final = f"""
SELECT EXISTS (SELECT 1 FROM task WHERE run_id = ?1 AND kept_from IS NOT NULL AND state = 'succeeded')
  OR EXISTS (SELECT 1 FROM attempt JOIN step ON step.attempt_id = attempt.id WHERE attempt.run_id = ?1
    AND step.state != 'skipped' AND CAST(step.id AS INTEGER) <= {limits.PLAN_STEPS_MAX})
"""
# Each task of a run with its own reason, or else that of its first step, or else ''.
_TASKS: Final = """
SELECT name, COALESCE(NULLIF(reason, ''), (
  SELECT step.reason FROM step WHERE step.attempt_id = task.attempt_id ORDER BY step.id LIMIT 1), '')
FROM task WHERE run_id = ? ORDER BY position
"""
_ALL_SKIPPED: Final = ReasonCode.SKIPPED.of(message="all steps were skipped")
_TASKS_NAMED_MAX: Final = 3


def find_reason(db: sqlite3.Connection, run_id: str) -> Reason | str:
    """Return why a finished run executed no step, or "" if a step ran or a result was reused."""
    if db.execute(_HAS_WORK, (run_id,)).fetchone()[0]:
        return ""
    rows = db.execute(_TASKS, (run_id,))
    return describe((name, loaded_reason(db, stored) if stored else "") for name, stored in rows)


def describe(reasons: Iterable[tuple[str, Reason | str]]) -> Reason:
    """Build the failure reason for a run in which no step ran and no result was reused.

    `reasons` pairs each task's name with the reason why it ran no step.
    """
    tasks = [ReasonCode.TASK_ENDED.of(task=name, cause=reason or _ALL_SKIPPED) for name, reason in reasons]
    return ReasonCode.NOTHING_RAN.of(causes=tasks[:_TASKS_NAMED_MAX], more=len(tasks[_TASKS_NAMED_MAX:]))
