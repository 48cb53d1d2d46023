"""Records the result of a deployment, and releases its environment's lock.

A deployment takes its environment's lock before it runs, which adds it to the environment's history. The column `begun`
is its number in that history, and is NULL for a deployment that never took the lock.

The SQL uses two keys:

- A task's `key.id` is its run's id (?1) and its position in the run (?2). A matrix job has the position of its matrix
  in `leg_of`, so `?2 IN (position, leg_of)` selects the task and its matrix jobs.
- An `EnvironmentKey` is a project (?1), a name (?2) and a scope (?3). `HERE` selects that environment's deployments,
  and `NAMED` its own row.
"""

from __future__ import annotations

import sqlite3
from typing import Final, NamedTuple

from pistage.core.commands import versions
from pistage.core.machine import deployment_tests, environment_scopes
from pistage.core.machine.deployments.conditions import WAITING
from pistage.core.machine.deployments.retention import keep_releases
from pistage.core.machine.deployments.waiting import compare_again
from pistage.core.machine.environment_scopes import HERE, NAMED, EnvironmentKey
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import TaskKey, Transaction
from pistage.core.machine.stored_reasons import stored_reason
from pistage.core.model import State
from pistage.core.reasons import Reason, ReasonCode
from pistage.core.repositories.environments import DeploymentState

# Ends the unfinished deployment of a task. The parameters are the final state, the reason, the time, the run's id and
# the task's position. A deployment that is still `planned` never became ready, and so ends as `skipped`. `WAITING`
# lists the states between `planned` and `running`. Clearing `is_stale` withdraws a request for the leader's decision.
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
_STORE_URL: Final = """
UPDATE deployment SET url = COALESCE((
  SELECT IIF(json_valid(outputs), json_extract(outputs, '$.environment_url'), NULL) AS address
  FROM task JOIN task_values USING (run_id, position) WHERE run_id = ?1 AND ?2 IN (position, leg_of)
  AND (address GLOB 'https://*' OR address GLOB 'http://*') ORDER BY position LIMIT 1), '')
WHERE run_id = ?1 AND position = ?2
"""
_FAILED_JOB: Final = """
SELECT name FROM task WHERE run_id = ? AND leg_of = ? AND state IN ('failed', 'lost') ORDER BY position LIMIT 1
"""
# Selects a row if the task has had any attempt. This is the older, coarser form of `HAS_STARTED`.
_HAS_RUN: Final = "SELECT 1 FROM task WHERE run_id = ?1 AND ?2 IN (position, leg_of) AND attempts > 0"
#: Selects a row if the task at ?1 and ?2 has started a step. A lost attempt may have started one without reporting it.
HAS_STARTED: Final = """
SELECT 1 FROM task JOIN attempt USING (run_id, position) WHERE run_id = ?1 AND ?2 IN (position, leg_of)
AND (attempt.state IN ('lost', 'succeeded')
     OR EXISTS (SELECT 1 FROM step WHERE attempt_id = attempt.id AND step.started_at IS NOT NULL))
"""
# Undoes the start of a deployment in its environment's row. ?4 is the current log index: a new `fence` invalidates the
# leader's decisions that relied on the deployment. `is_known` says what has happened since a restore from a backup:
#
#   value  meaning                                      effect
#   1      the normal state                             stays 1
#   2      only this deployment has started since then  becomes 0
#   0      no deployment has started since then         no row changes
_UNDO_START: Final = f"UPDATE environment SET fence = ?4, is_known = (is_known = 1) WHERE {NAMED} AND is_known"


class _EndedDeployment(NamedTuple):
    """A deployment that has just ended."""

    environment: EnvironmentKey
    begun: int | None
    age: int  # orders deployments by their creation; a higher value is newer
    is_retirement: int  # 1 if its task removes the environment


def has_started(db: sqlite3.Connection, key: TaskKey) -> bool:
    """Return whether a deploying task may have changed its environment, because one of its steps has started."""
    # Until all masters support scoped environments, keep their older rule, under which any attempt counts.
    return db.execute(HAS_STARTED if environment_scopes.is_scoped(db) else _HAS_RUN, key.id).fetchone() is not None


def note_end(tx: Transaction, key: TaskKey, state: State | DeploymentState, reason: Reason | str) -> None:
    """Record the result of a finished task's deployment, and release the environment's lock.

    The task need not deploy anything. A matrix that succeeds only because of `may_fail` counts as a failed deployment.

    A deployment that held the lock but started no step has not changed the environment, and is removed from its
    history. Any decision that the leader based on that deployment becomes invalid.
    """
    if tx.db.execute("SELECT 1 FROM deployment WHERE run_id = ?", (key.run_id,)).fetchone() is None:
        return
    # The task may test a deployment, as a smoke test does. A test keeps the lock, so its end must wake the leader.
    deployment_tests.note_progress(tx, key.run_id)
    deployment = _end_deployment(tx, key, state, reason)
    if deployment is None:
        return
    has_succeeded = state is State.SUCCEEDED
    # A matrix with a failed job has deployed only partly. Older masters still count that as a success.
    is_judged_by_jobs = has_succeeded and command_version(tx.db) >= versions.PARTIAL_DEPLOYMENTS_SINCE
    if is_judged_by_jobs and (failed_job := _failed_matrix_job(tx, key)) is not None:
        has_succeeded = False
        tx.db.execute(_FAIL, (stored_reason(tx, ReasonCode.DEPLOYMENT_INCOMPLETE.of(job=failed_job)), *key.id))
    if deployment.begun is None:  # it never held the lock
        return

    tx.has_due_tasks = True  # the lock is free for the next deployment
    if has_succeeded:
        if deployment.is_retirement:
            _forget_releases(tx, deployment.environment)
        else:
            _record_release(tx, key, deployment.environment, deployment.begun)
        # Its tests are normally recorded when it takes the lock, but not if some masters were too old at that time.
        deployment_tests.record(tx, key)

    has_run = has_succeeded or has_started(tx.db, key)
    if not has_run and _undo_start(tx, deployment.environment):  # remove it from the environment's history
        tx.db.execute("UPDATE deployment SET begun = NULL, tests = NULL WHERE run_id = ? AND position = ?", key.id)

    if environment_scopes.is_scoped(tx.db):
        compare_again(tx, deployment.environment, deployment.age)  # this one may have superseded waiting deployments


def _end_deployment(
    tx: Transaction, key: TaskKey, state: State | DeploymentState, reason: Reason | str
) -> _EndedDeployment | None:
    """Store the final state of a task's deployment. Return None if the task has no unfinished deployment."""
    rows = tx.db.execute(_END, (state, stored_reason(tx, reason), tx.at, *key.id)).fetchall()
    if not rows:
        return None
    project, name, scope, begun, age, is_retirement = rows[0]
    return _EndedDeployment(EnvironmentKey(project, name, scope), begun, age, is_retirement)


def _failed_matrix_job(tx: Transaction, key: TaskKey) -> str | None:
    """Return the name of the first failed job of a matrix, or None."""
    row = tx.db.execute(_FAILED_JOB, key.id).fetchone()
    return None if row is None else str(row[0])


def _record_release(tx: Transaction, key: TaskKey, environment: EnvironmentKey, begun: int) -> None:
    """After a successful deployment, protect the runs that rollbacks need from deletion, and store its URL."""
    keep_releases(tx, environment, begun)
    if command_version(tx.db) >= versions.PAUSES_SINCE:  # older masters do not store the URL
        tx.db.execute(_STORE_URL, key.id)


def _forget_releases(tx: Transaction, environment: EnvironmentKey) -> None:
    """Allow the runs of a removed environment to be deleted, because nothing is left to roll back."""
    tx.db.execute(f"UPDATE deployment SET is_kept = 0 WHERE {HERE} AND is_kept", environment)
    tx.db.execute(f"UPDATE environment SET rollback_run = '' WHERE {NAMED}", environment)


def _undo_start(tx: Transaction, environment: EnvironmentKey) -> bool:
    """Undo the start of a deployment that never ran in its environment's row, and return whether that was possible.

    A deployment that comes from a restored backup is not undone, because it may have run after the backup was taken.
    """
    return tx.db.execute(_UNDO_START, (*environment, tx.index)).rowcount > 0
