"""Records the result of a deployment, and releases its environment's lock.

A deployment takes its environment's lock before it runs. `begun` numbers the deployments of an environment in the order
in which they took the lock, and is NULL for a deployment that never did. A "verdict" is the leader's decision whether a
waiting deployment may proceed. `age` orders deployments by their creation: despite the name, a higher value is newer.

A task is identified by `key.id`, which is its run's id and its position in the run. In the SQL, a matrix job has the
position of its matrix in `leg_of`, so `?2 IN (position, leg_of)` selects the task at position ?2 and its matrix jobs.
`HERE` and `NAMED` select an environment's deployments and its own row, by its project (?1), name (?2) and scope (?3).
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

# Ends the unfinished deployment of a task. The parameters are the final state, the reason, the time, the run's id and
# the task's position. A deployment that is still `planned` never became ready, and so ends as `skipped`.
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
# Updates an environment after a deployment has held its lock but never ran. ?4 is the current log index. Setting
# `fence` to that index invalidates the verdicts that relied on the deployment.
#
# Despite its name, `is_known` has three values. They tell what has started since the last restore from a backup:
# - 1: the normal case. The comparison `(is_known = 1)` yields 1, so the value stays.
# - 2: only this deployment has started. It never ran, so the value goes back to 0, which the comparison yields.
# - 0: no deployment has started, so this one comes from the backup. It may have run after the backup was taken, so
#   `AND is_known` selects no row, and nothing changes.
_TAKE_BACK: Final = f"UPDATE environment SET fence = ?4, is_known = (is_known = 1) WHERE {NAMED} AND is_known"


def has_started(db: sqlite3.Connection, key: TaskKey) -> bool:
    """Return whether a deploying task may have changed its environment, because one of its steps has started."""
    # Until all masters support scoped environments, keep their older rule, under which any attempt counts.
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
    ended = tx.db.execute(_END, (state, stored, tx.at, *key.id)).fetchall()  # at most one row
    if not ended:
        return
    *environment_key, begun, age, is_retirement = ended[0]

    # A matrix with a failed job has deployed only partly. Older masters still count that as a success.
    is_judged_by_jobs = state is State.SUCCEEDED and command_version(tx.db) >= versions.PARTIAL_DEPLOYMENTS_SINCE
    if is_judged_by_jobs and (failed_job := tx.db.execute(_FAILED_JOB, key.id).fetchone()) is not None:
        state = State.FAILED
        (job_name,) = failed_job
        tx.db.execute(_FAIL, (stored_reason(tx, ReasonCode.DEPLOYMENT_INCOMPLETE.of(job=job_name)), *key.id))

    if begun is None:  # it never held the lock
        return
    tx.has_due_tasks = True  # the lock is free for the next deployment

    if state is State.SUCCEEDED:
        if is_retirement:  # the task has removed the environment, so nothing is left to roll back to
            tx.db.execute(f"UPDATE deployment SET is_kept = 0 WHERE {HERE} AND is_kept", environment_key)
            tx.db.execute(f"UPDATE environment SET rollback_run = '' WHERE {NAMED}", environment_key)
        else:
            keep_releases(tx, environment_key, begun)  # for rollbacks
            # Masters that are too old to pause environments do not store the URL either.
            if environment_scopes.has_pauses(tx.db):
                tx.db.execute(_KEEP_URL, key.id)
        # Store which tasks test this deployment. That normally happens when it takes the lock, but not if some
        # masters were too old at that time.
        deployment_tests.record(tx, key)

    # Remove a deployment that never ran from the environment's history.
    has_run = state is State.SUCCEEDED or has_started(tx.db, key)
    if not has_run and tx.db.execute(_TAKE_BACK, (*environment_key, tx.index)).rowcount:
        tx.db.execute("UPDATE deployment SET begun = NULL, tests = NULL WHERE run_id = ? AND position = ?", key.id)

    if environment_scopes.is_scoped(tx.db):
        compare_again(tx, environment_key, age)  # this deployment may have superseded some that are waiting
