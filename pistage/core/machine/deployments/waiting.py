"""Holds deployments back, and asks the leader for a new verdict whenever their situation changes.

Only one deployment at a time holds an environment's lock. A "verdict" is the leader's decision whether a deployment may
take it, or is cancelled because another one has "superseded" it. Setting `is_stale = 1` asks for a new verdict.

A deployment is `planned` while its task waits for other tasks, and `running` once it holds the lock. In between, it is
in one of the `WAITING` states:

- `due`: it waits for a verdict.
- `confirming`: it waits for an admin to confirm the order of deployments.
- `asking`: it waits for its task's approval.
- `queued`: it waits for the lock.

A deployment's key is that of its task: the run's id and the task's position. An environment's key is its project, name
and "scope", which is usually the repository that owns it. A lower `age` means an older deployment.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from pistage.core.machine import deployment_tests, environment_scopes, meta
from pistage.core.machine.deployments.conditions import WAITING
from pistage.core.machine.environment_scopes import HERE, OF_DEPLOYMENT
from pistage.core.machine.outcome import TaskKey, Transaction
from pistage.core.machine.stored_reasons import stored_reason
from pistage.core.reasons import Reason, ReasonCode
from pistage.core.repositories.environments import DeploymentState

_STATE: Final = "SELECT state FROM deployment WHERE run_id = ? AND position = ?"
_MAKE_DUE: Final = "UPDATE deployment SET state = 'due', is_stale = 1 WHERE run_id = ? AND position = ?"


def hold_back(tx: Transaction, key: TaskKey) -> bool:
    """Return whether a task that is otherwise ready must wait, because it deploys and does not hold its environment's
    lock yet.

    The first call asks the leader to decide whether the deployment may proceed.
    """
    row = tx.db.execute(_STATE, key.id).fetchone()
    state = None if row is None else row[0]  # None if the task does not deploy
    if state == DeploymentState.PLANNED:
        # Choose the scope. The repository may adopt an environment whose owner is gone, for example after a rename.
        environment_scopes.assign(tx, key.id, may_adopt=True)
        _request_verdict(tx, key)
    # Tasks that test a deployment can keep its lock after it has finished. This task's progress may have released such
    # a lock, even if the task does not deploy. So wake the leader if the run has such tests.
    deployment_tests.note_progress(tx, key.run_id)
    return state is not None and state != DeploymentState.RUNNING


# Records an approval of the deployment at run ?1 and position ?2.
# - `approved_by` is copied from the approval.
# - `confirmed_fence` stays as it is, unless an admin has confirmed the order of deployments. It then gets the
#   environment's current `fence`, a version that changes with the environment's history and rule.
_RECORD_APPROVAL: Final = f"""
UPDATE deployment SET approved_by = (SELECT decided_by FROM approval WHERE run_id = ?1 AND position = ?2),
  confirmed_fence = IIF(state != 'confirming', confirmed_fence, (
    SELECT fence FROM environment WHERE {OF_DEPLOYMENT}))
WHERE run_id = ?1 AND position = ?2
"""


def note_approval(tx: Transaction, key: TaskKey) -> bool:
    """Record that a deploying task was approved, and ask the leader to decide again whether it may proceed.

    Return False if the task is not a deployment.

    An admin must confirm a deployment that might be older than what the environment already runs. That confirmation is
    also stored as an approval, and is deleted here. The confirmation thus gives no access to secrets, and the approval
    that the pipeline file requires can be requested next.
    """
    if (row := tx.db.execute(_STATE, key.id).fetchone()) is None:
        return False
    tx.db.execute(_RECORD_APPROVAL, key.id)
    if row[0] == DeploymentState.CONFIRMING:
        tx.db.execute("DELETE FROM approval WHERE run_id = ? AND position = ?", key.id)
    _request_verdict(tx, key)
    return True


def set_wait_reason(tx: Transaction, key: TaskKey, reason: Reason | str) -> bool:
    """Set the reason that is shown for a waiting task, and return whether it has changed."""
    tx.runs[key.run_id] = None  # adds the run to the ordered set of changed runs
    run_id, position = key.id
    sql = "UPDATE task SET reason = ?3 WHERE run_id = ?1 AND position = ?2 AND reason != ?3"
    return tx.db.execute(sql, (run_id, position, stored_reason(tx, reason))).rowcount > 0


# Asks for a new verdict on an environment's waiting deployments. The parameters are:
# - ?1 to ?3: the environment's project, name and scope, by which `HERE` selects its deployments
# - ?4: the age of the deployment that holds the lock
# - ?5: whether queued rollbacks are always included
# The last line has three alternatives:
# 1. The deployment waits for something other than the lock.
# 2. It waits for the lock and is older than the holder, which may supersede it. Newer ones are checked in their turn.
# 3. `is_rollback AND ?5`: it is a rollback, which repeats an earlier deployment and can be superseded by other rules.
_MARK_STALE: Final = f"""
UPDATE deployment SET is_stale = 1 WHERE {HERE} AND state IN {WAITING}
AND (state != 'queued' OR age < ?4 OR is_rollback AND ?5)
"""


def compare_again(tx: Transaction, place: Sequence[str], age: int) -> None:
    """Ask the leader to check which waiting deployments are superseded by the one that holds the environment's lock.

    `place` is the environment's project, name and scope, and `age` is that of the lock's holder.
    """
    includes_rollbacks = _all_masters_have_scopes(tx)
    marked_count = tx.db.execute(_MARK_STALE, (*place, age, includes_rollbacks)).rowcount
    tx.has_due_tasks |= marked_count > 0


# Selects the deployment that an attempt belongs to, if the step that has just started is its first. A matrix job
# belongs to the deployment of its matrix, `leg_of`.
_DEPLOYMENT_AT_FIRST_STEP: Final = """
SELECT project, environment, scope, age FROM attempt JOIN task USING (run_id, position)
JOIN deployment ON deployment.run_id = task.run_id AND deployment.position = COALESCE(task.leg_of, task.position)
WHERE attempt.id = ? AND (SELECT COUNT(*) FROM step WHERE attempt_id = attempt.id AND started_at IS NOT NULL) = 1
"""


def note_step(tx: Transaction, attempt_id: str) -> None:
    """Record that a step has started. The first step of a deployment supersedes the older deployments."""
    row = tx.db.execute(_DEPLOYMENT_AT_FIRST_STEP, (attempt_id,)).fetchone()
    if row and _all_masters_have_scopes(tx):
        project, environment, scope, age = row
        compare_again(tx, (project, environment, scope), age)


_AFTER_RESTORE: Final = (
    # Pause every environment, which holds its deployments until a person resumes it.
    "UPDATE environment SET is_known = 0",
    # Withdraw the permissions to pass the pause of an earlier restore. `allowed` lists the pauses that may be passed.
    "UPDATE deployment SET allowed = replace(allowed, 'restore', '') WHERE instr(allowed, 'restore')",
    # Make the waiting deployments start over: without their approvals, and with a new verdict.
    f"""DELETE FROM approval WHERE (run_id, position) IN (
          SELECT run_id, position FROM deployment WHERE state IN {WAITING})""",
    f"""UPDATE deployment SET state = 'due', is_stale = 1, approved_by = NULL, confirmed_fence = NULL
        WHERE state IN {WAITING}""",
)


def mark_history_unknown(tx: Transaction) -> None:
    """Record after a restore that it is unknown what each environment runs, since deployments may have followed the
    backup.

    The leader must then decide again whether each waiting deployment may proceed.
    """
    # No deployment from RESTORED_AT on can be missing from the history. One from this very millisecond can, so add 1.
    meta.put(tx.db, {meta.WAS_RESTORED: "1", meta.RESTORED_AT: str(tx.at + 1)})
    for statement in _AFTER_RESTORE:
        tx.db.execute(statement)


def _all_masters_have_scopes(tx: Transaction) -> bool:
    """Return whether all masters run at least the release that added scopes.

    All masters must compute the same state, so behavior that came with that release stays off until then.
    """
    return environment_scopes.is_scoped(tx.db)


def _request_verdict(tx: Transaction, key: TaskKey) -> None:
    tx.db.execute(_MAKE_DUE, key.id)
    set_wait_reason(tx, key, ReasonCode.ORDER_PENDING.of())
    tx.has_due_tasks = True
