"""Records the result of a deployment, and releases its environment's lock.

A deployment takes its environment's lock before it runs. `begun` numbers the deployments of an environment in the order
in which they took the lock, and is NULL for a deployment that never did. A "verdict" is the leader's decision whether a
waiting deployment may proceed, and `is_stale` marks a deployment that awaits one. An environment's `fence` changes
whenever its history does, which invalidates the earlier verdicts.

A deployment's "tests" are later tasks of its run that check it, such as a smoke test. A test that has begun keeps the
lock, so that it cannot pass against the next deployment. `is_kept` protects a deployment's run from deletion, so that
the environment can be rolled back to it.

The numbered parameters in the SQL come from one of two keys:

- A task's `key.id` is its run's id (?1) and its position in the run (?2). A matrix job has the position of its matrix
  in `leg_of`, so `?2 IN (position, leg_of)` selects the task and its matrix jobs.
- An `environment_key` is a project (?1), a name (?2) and a scope (?3). The scope is usually the owning repository,
  since each can have its own `production`. `HERE` selects that environment's deployments, and `NAMED` its own row.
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
# the task's position. A deployment that is still `planned` never became ready, and so ends as `skipped`. `WAITING`
# lists the states between `planned` and `running`, in which it waits for a verdict, a person or the lock.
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
# Selects a row if the task has had any attempt. This is the older, coarser form of `HAS_STARTED`.
_HAS_RUN: Final = "SELECT 1 FROM task WHERE run_id = ?1 AND ?2 IN (position, leg_of) AND attempts > 0"
#: Selects a row if the task at ?1 and ?2 has started a step. A lost attempt may have started one without reporting it.
HAS_STARTED: Final = """
SELECT 1 FROM task JOIN attempt USING (run_id, position) WHERE run_id = ?1 AND ?2 IN (position, leg_of)
AND (attempt.state IN ('lost', 'succeeded')
     OR EXISTS (SELECT 1 FROM step WHERE attempt_id = attempt.id AND step.started_at IS NOT NULL))
"""
# Undoes, in an environment's row, a deployment that held the lock but never ran. Despite its name, `is_known` has three
# values: normally 1, but 0 after a restore from a backup, and 2 while only one deployment has started since then.
# - `fence = ?4` stores the current log index, which invalidates the verdicts that relied on the deployment.
# - `is_known = (is_known = 1)` leaves a 1 as it is, and turns a 2 back into 0.
# - `AND is_known` changes no row if the value is 0. The deployment then comes from the backup, and may have run after
#   the backup was taken, so it must stay in the history.
_TAKE_BACK: Final = f"UPDATE environment SET fence = ?4, is_known = (is_known = 1) WHERE {NAMED} AND is_known"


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
    # The task may be a test whose end frees the lock, so wake the leader if the run has such tests.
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
            keep_releases(tx, environment_key, begun)  # sets `is_kept` for the deployments that rollbacks need
            # `has_pauses` is only a version check here: older masters do not store the URL.
            if environment_scopes.has_pauses(tx.db):
                tx.db.execute(_KEEP_URL, key.id)
        # Store which tasks test this deployment. That normally happens when it takes the lock, but not if some
        # masters were too old at that time.
        deployment_tests.record(tx, key)

    # Remove a deployment that never ran from the environment's history, unless `_TAKE_BACK` declines to undo it.
    has_run = state is State.SUCCEEDED or has_started(tx.db, key)
    if not has_run and tx.db.execute(_TAKE_BACK, (*environment_key, tx.index)).rowcount:
        tx.db.execute("UPDATE deployment SET begun = NULL, tests = NULL WHERE run_id = ? AND position = ?", key.id)

    if environment_scopes.is_scoped(tx.db):
        # Ask the leader which waiting deployments this one has superseded. `age` orders deployments by their creation,
        # and a higher value is newer.
        compare_again(tx, environment_key, age)
