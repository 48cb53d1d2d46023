"""Records the result of a deployment, and releases its environment's lock.

`begun` numbers the deployments of an environment in the order in which they took its lock, and is NULL for the others.
In the SQL, `?2 IN (position, leg_of)` selects the task at position ?2 and its matrix jobs.
"""

from __future__ import annotations

import sqlite3
from typing import Final

from pistage.core.commands import versions
from pistage.core.machine import deployment_tests, environment_scopes
from pistage.core.machine.deployments.conditions import WAITING
from pistage.core.machine.deployments.retention import keep_releases
from pistage.core.machine.deployments.waiting import compare_again
from pistage.core.machine.environment_scopes import HERE, NAMED
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import TaskKey, Transaction
from pistage.core.machine.stored_reasons import stored_reason
from pistage.core.model import State
from pistage.core.reasons import Reason, ReasonCode
from pistage.core.repositories.environments import DeploymentState

_END: Final = f"""
UPDATE deployment SET state = IIF(state = 'planned', 'skipped', ?), reason = ?, finished_at = ?, is_stale = 0
WHERE run_id = ? AND position = ? AND (state IN {WAITING} OR state IN ('planned', 'running'))
RETURNING project, environment, scope, begun, age, is_retirement
"""
_FAIL: Final = """
UPDATE deployment SET state = 'failed', reason = ? WHERE run_id = ? AND position = ? AND state = 'succeeded'
"""
# Copies the output `environment_url` of the task at run ?1 and position ?2, or of its first matrix job that has an
# HTTP(S) URL there.
_KEEP_URL: Final = """
UPDATE deployment SET url = COALESCE((
  SELECT IIF(json_valid(outputs), json_extract(outputs, '$.environment_url'), NULL) AS address
  FROM task JOIN task_values USING (run_id, position) WHERE run_id = ?1 AND ?2 IN (position, leg_of)
  AND (address GLOB 'https://*' OR address GLOB 'http://*') ORDER BY position LIMIT 1), '')
WHERE run_id = ?1 AND position = ?2
"""
_FAILED_JOB: Final = """
SELECT name FROM task WHERE run_id = ? AND leg_of = ? AND state IN ('failed', 'lost') ORDER BY position LIMIT 1
"""
_HAS_RUN: Final = "SELECT 1 FROM task WHERE run_id = ?1 AND ?2 IN (position, leg_of) AND attempts > 0"
#: Selects a row if the task at ?1 and ?2 has started a step. A lost attempt may have started one without reporting it.
HAS_STARTED: Final = """
SELECT 1 FROM task JOIN attempt USING (run_id, position) WHERE run_id = ?1 AND ?2 IN (position, leg_of)
AND (attempt.state IN ('lost', 'succeeded')
     OR EXISTS (SELECT 1 FROM step WHERE attempt_id = attempt.id AND step.started_at IS NOT NULL))
"""
# Invalidates the verdicts that relied on a deployment which held the lock but never ran. A deployment restored from a
# backup is excluded, because it may have run after the backup was taken. ?4 is the current log index. `is_known` is 0
# if no deployment has started since a restore, 2 if only this one has, and otherwise 1. A 2 therefore goes back to 0.
_TAKE_BACK: Final = f"UPDATE environment SET fence = ?4, is_known = (is_known = 1) WHERE {NAMED} AND is_known"


def has_started(db: sqlite3.Connection, key: TaskKey) -> bool:
    """Return whether a deploying task may have changed its environment, because one of its steps has started."""
    return db.execute(HAS_STARTED if environment_scopes.is_scoped(db) else _HAS_RUN, key.id).fetchone() is not None


def note_end(tx: Transaction, key: TaskKey, state: State | DeploymentState, reason: Reason | str) -> None:
    """Record the result of a finished task's deployment, and release the environment's lock.

    Nothing happens if the task has no unfinished deployment. A matrix that succeeds only because of `may_fail` counts
    as a failed deployment.

    A deployment that held the lock but started no step has not changed the environment, and is removed from its
    history. Any decision that the leader based on that deployment becomes invalid.
    """
    if tx.db.execute("SELECT 1 FROM deployment WHERE run_id = ?", (key.run_id,)).fetchone() is None:
        return
    deployment_tests.note_progress(tx, key.run_id)
    stored = stored_reason(tx, reason)
    for *environment_key, begun, age, is_retirement in tx.db.execute(_END, (state, stored, tx.at, *key.id)).fetchall():
        is_judged_by_jobs = state is State.SUCCEEDED and command_version(tx.db) >= versions.PARTIAL_DEPLOYMENTS_SINCE
        if is_judged_by_jobs and (failed_job := tx.db.execute(_FAILED_JOB, key.id).fetchone()) is not None:
            state = State.FAILED
            tx.db.execute(_FAIL, (stored_reason(tx, ReasonCode.DEPLOYMENT_INCOMPLETE.of(job=failed_job[0])), *key.id))
        if begun is not None:  # it held the lock
            tx.has_due_tasks = True
            if state is State.SUCCEEDED:
                if is_retirement:  # the task has removed the environment, so nothing is left to roll back to
                    tx.db.execute(f"UPDATE deployment SET is_kept = 0 WHERE {HERE} AND is_kept", environment_key)
                    tx.db.execute(f"UPDATE environment SET rollback_run = '' WHERE {NAMED}", environment_key)
                else:
                    keep_releases(tx, environment_key, begun)
                    if environment_scopes.has_pauses(tx.db):
                        tx.db.execute(_KEEP_URL, key.id)
                deployment_tests.record(tx, key)  # it may have taken the lock before all masters were upgraded
            has_run = state is State.SUCCEEDED or has_started(tx.db, key)
            if not has_run and tx.db.execute(_TAKE_BACK, (*environment_key, tx.index)).rowcount:
                tx.db.execute(
                    "UPDATE deployment SET begun = NULL, tests = NULL WHERE run_id = ? AND position = ?", key.id
                )
            if environment_scopes.is_scoped(tx.db):
                compare_again(tx, environment_key, age)
