"""Tracks deployments to environments, and blocks each deploying task until it may start.

When a run is created, each of its tasks with `deploys` gets a row in the `deployment` table. The leader then decides
whether the deployment may proceed, and `repositories.environments` applies that decision to the row. Once a deployment
has started, its row serves as history and outlives the run.
"""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Sequence
from typing import Final

from pistage.core import commands as c
from pistage.core import limits
from pistage.core.commands import versions
from pistage.core.machine import deployment_tests, environment_scopes, meta
from pistage.core.machine.environment_scopes import HERE, NAMED, OF_DEPLOYMENT
from pistage.core.machine.history import details
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import TaskKey, Transaction
from pistage.core.model import State
from pistage.core.plans.plan import Plan
from pistage.core.repositories.environments import DeploymentState
from pistage.errors import Code, PistageError

#: SQL list of the states in which a deployment waits only for its environment or for approvals.
WAITING: Final = "('due', 'confirming', 'asking', 'queued')"
#: SQL expression: the number of the latest started deployment in the environment of `deployment`, or NULL if none.
LAST_STARTED: Final = """
(SELECT MAX(last.begun) FROM deployment AS last
 WHERE last.project = deployment.project AND last.environment = deployment.environment
   AND last.scope = deployment.scope)
"""
#: SQL expression: whether the deployment of `task` has been replaced by a later deployment to the same environment. For
#: a task that a retry carried over, the deployment in the original run counts.
IS_REPLACED: Final = f"""
EXISTS (SELECT 1 FROM deployment WHERE deployment.position = COALESCE(task.leg_of, task.position)
        AND task.kept_position IS NULL
        AND deployment.run_id = COALESCE(task.kept_from, task.run_id) AND deployment.begun < {LAST_STARTED})
"""
# A preview deployment cannot be rolled back once its branch is deleted.
_IS_KEPT: Final = """
deployment.is_kept AND (deployment.is_protected OR deployment.repository_id IS NULL OR EXISTS (
  SELECT 1 FROM head WHERE head.repository_id = deployment.repository_id AND head.ref = deployment.ref))
"""
#: SQL expression: whether a rollback may need `run`. This is true if the run made one of an environment's latest
#: successful deployments, or if the run that made one carried over tasks from `run`.
IS_RELEASE: Final = f"""
(EXISTS (SELECT 1 FROM deployment WHERE deployment.run_id = run.id AND {_IS_KEPT})
 OR EXISTS (SELECT 1 FROM kept_task JOIN deployment USING (run_id) WHERE kept_from = run.id AND {_IS_KEPT}))
"""
_ADD: Final = """
INSERT INTO deployment (id, run_id, position, project, environment, state, age, release, is_rollback, is_protected,
                        is_stale, is_kept, problem, pipeline, number, task, repository_id, repository, ref, commit_id,
                        started_by, reason, created_at, scope, contents, watched_contents, is_retirement)
SELECT new.id, run.id, :position, project, :environment, :state, COALESCE(:age, new.id), COALESCE(:release, new.id),
  :is_rollback, :is_protected, 0, 0, '', name, number, :task, repository_id, repository, git_ref, git_commit,
  IIF(git_event IS 'pull_request_closed' AND retry_of IS NULL, 'pull request ' || pull_request, owner),
  '', created_at, :scope, :contents, :watched_contents, :is_retirement
FROM run, (SELECT COALESCE(MAX(id), 0) + 1 AS id FROM deployment) AS new WHERE run.id = :run_id
"""
_PUSHED_BY: Final = """
UPDATE deployment SET started_by = '@' || ?2
WHERE run_id = (SELECT id FROM run WHERE id = ?1 AND retry_of IS NULL AND git_event NOT IN ('manual', 'schedule'))
"""
_UNKNOWN_CONTENTS: Final = {"contents": "", "watched_contents": ""}
_FIRST: Final = {"age": None, "release": None, "is_rollback": 0, "is_protected": 0, "scope": "", **_UNKNOWN_CONTENTS}
_COPIED: Final = ("position", "task", "environment", "state", "is_retirement", *_FIRST)
_OF_RUN: Final = f"SELECT {', '.join(_COPIED)} FROM deployment WHERE run_id = ? ORDER BY position"
_OPEN_ROLLBACK: Final = f"""
SELECT pipeline || '#' || number FROM deployment
WHERE project = (SELECT project FROM run WHERE id = ?) AND environment = ? AND scope = ? AND is_rollback
AND (state IN {WAITING} OR state IN ('planned', 'running')) ORDER BY id LIMIT 1
"""
# Restores `may_fail` from the plan, because rejecting a deployment clears it.
_MAY_FAIL_AGAIN: Final = """
UPDATE task SET may_fail = IIF(json_valid(spec), NULLIF(json_extract(spec, '$.may_fail'), 0), NULL)
WHERE run_id = ? AND position = ?
"""
_STATE: Final = "SELECT state FROM deployment WHERE run_id = ? AND position = ?"
_MAKE_DUE: Final = "UPDATE deployment SET state = 'due', is_stale = 1 WHERE run_id = ? AND position = ?"
_CONFIRM: Final = f"""
UPDATE deployment SET approved_by = (SELECT decided_by FROM approval WHERE run_id = ?1 AND position = ?2),
  confirmed_fence = IIF(state != 'confirming', confirmed_fence, (
    SELECT fence FROM environment WHERE {OF_DEPLOYMENT}))
WHERE run_id = ?1 AND position = ?2
"""
_END: Final = f"""
UPDATE deployment SET state = IIF(state = 'planned', 'skipped', ?), reason = ?, finished_at = ?, is_stale = 0
WHERE run_id = ? AND position = ? AND (state IN {WAITING} OR state IN ('planned', 'running'))
RETURNING project, environment, scope, begun, age, is_retirement
"""
_FAIL: Final = """
UPDATE deployment SET state = 'failed', reason = ? WHERE run_id = ? AND position = ? AND state = 'succeeded'
"""
_FAILED_JOB: Final = """
SELECT name FROM task WHERE run_id = ? AND leg_of = ? AND state IN ('failed', 'lost') ORDER BY position LIMIT 1
"""
_HAS_RUN: Final = "SELECT 1 FROM task WHERE run_id = ?1 AND ?2 IN (position, leg_of) AND attempts > 0"
# A lost attempt may have started steps that it could not report.
_HAS_STARTED: Final = """
SELECT 1 FROM task JOIN attempt USING (run_id, position) WHERE run_id = ?1 AND ?2 IN (position, leg_of)
AND (attempt.state IN ('lost', 'succeeded')
     OR EXISTS (SELECT 1 FROM step WHERE attempt_id = attempt.id AND step.started_at IS NOT NULL))
"""
# Invalidates the verdicts that relied on a deployment which held the lock but never ran. A deployment restored from a
# backup is excluded, because it may have run after the backup was taken.
_TAKE_BACK: Final = f"UPDATE environment SET fence = ?4, is_known = (is_known = 1) WHERE {NAMED} AND is_known"
_KEEP: Final = f"""
UPDATE deployment SET is_kept = begun IN (
  SELECT MAX(begun) FROM deployment WHERE {HERE} AND (is_kept OR begun = ?4)
  GROUP BY release ORDER BY 1 DESC LIMIT {limits.RELEASES_KEPT})
WHERE {HERE} AND (is_kept OR begun = ?4)
"""
# Selects each task's current release and the targets of two rollbacks. `_KEEP` alone would drop these if other tasks
# deploy more often, or after many rollbacks.
_TARGETS: Final = f"""
SELECT last FROM (
  SELECT MAX(begun) AS last, ROW_NUMBER() OVER (PARTITION BY pipeline, task ORDER BY MAX(begun) DESC) AS rank
  FROM deployment WHERE {HERE} AND (is_kept OR begun = ?4) AND NOT EXISTS (
    SELECT 1 FROM deployment AS next WHERE (next.project, next.environment, next.scope) = (?1, ?2, ?3)
    AND next.begun = deployment.begun + 1 AND next.is_rollback)
  GROUP BY pipeline, task, release)
WHERE rank <= 3 ORDER BY last DESC LIMIT {4 * limits.RELEASES_KEPT}
"""
# Newer deployments that wait for the lock are excluded, because they are checked when their turn comes.
_COMPARE_AGAIN: Final = f"""
UPDATE deployment SET is_stale = 1 WHERE {HERE} AND state IN {WAITING}
AND (state != 'queued' OR age < ?4 OR is_rollback AND ?5)
"""
_OF_ATTEMPT: Final = """
SELECT project, environment, scope, age FROM attempt JOIN task USING (run_id, position)
JOIN deployment ON deployment.run_id = task.run_id AND deployment.position = COALESCE(task.leg_of, task.position)
WHERE attempt.id = ? AND (SELECT COUNT(*) FROM step WHERE attempt_id = attempt.id AND started_at IS NOT NULL) = 1
"""
_IS_TASK_REPLACED: Final = f"""
SELECT 1 FROM task AS own JOIN task ON task.run_id = own.run_id AND own.position IN (task.position, task.leg_of)
WHERE own.run_id = ? AND own.name = ? AND {IS_REPLACED}
"""
_IS_SKIPPED: Final = "SELECT 1 FROM task WHERE run_id = ? AND position = ? AND is_skip_planned = 1"
_DEPLOYING: Final = f"""
SELECT position, tests FROM deployment WHERE run_id = ?1
AND ({deployment_tests.IS_BEING_TESTED} OR state = 'running'
  AND EXISTS (SELECT 1 FROM task WHERE run_id = ?1 AND deployment.position IN (position, leg_of) AND attempts > 0))
"""
_UNFINISHED_TASKS: Final = """
SELECT position, COALESCE(leg_of, position), instr(spec, '"approval":{') FROM task
WHERE run_id = ? AND finished_at IS NULL ORDER BY position
"""
_IS_ROLLING_BACK: Final = f"""
SELECT 1 FROM deployment WHERE run_id = ? AND is_rollback AND (+state IN {WAITING} OR +state IN ('planned', 'running'))
"""
_FORGET: Final = f"""
DELETE FROM deployment WHERE run_id = ? AND (begun IS NULL OR begun <= {LAST_STARTED} - {limits.DEPLOYMENTS_KEPT})
"""
_ON_AGENT: Final = """
SELECT environment FROM attempt JOIN task USING (run_id, position)
JOIN deployment ON deployment.run_id = task.run_id AND deployment.position = COALESCE(task.leg_of, task.position)
WHERE attempt.id IN (SELECT value FROM json_each(?)) ORDER BY deployment.id LIMIT 1
"""
_AFTER_RESTORE: Final = (
    "UPDATE environment SET is_known = 0",
    f"""DELETE FROM approval WHERE (run_id, position) IN (
          SELECT run_id, position FROM deployment WHERE state IN {WAITING})""",
    f"""UPDATE deployment SET state = 'due', is_stale = 1, approved_by = NULL, confirmed_fence = NULL
        WHERE state IN {WAITING}""",
)


def note_run(tx: Transaction, run_id: str, plan: Plan) -> None:
    """Create a deployment record for each task of a new run that deploys to an environment.

    Each environment orders its deployments by age, and the new records become the newest. A task that the plan skips
    gets no record, unless `paths` skips it because an earlier run has deployed it.
    """
    kept = {one.task for one in plan.fingerprints if one.relies_on and environment_scopes.is_scoped(tx.db)}
    for position, task in enumerate(plan.tasks):
        if task.deploys is not None and (task.skip_reason is None or task.name in kept):
            about = {"run_id": run_id, "position": position, "task": task.name, "environment": task.deploys}
            state = DeploymentState.KEPT if task.name in kept else DeploymentState.PLANNED
            tx.db.execute(_ADD, _FIRST | about | {"state": state, "is_retirement": task.is_retirement})
            environment_scopes.assign(tx, (run_id, position))
            note_pusher(tx, run_id, plan.git.sender if plan.git else "")


def note_pusher(tx: Transaction, run_id: str, login: str) -> None:
    """Attribute a run's deployments to `login`, the Git provider account that pushed the run's commit.

    Nothing changes if a user started or retried the run.
    """
    if login:
        tx.db.execute(_PUSHED_BY, (run_id, login))


def note_retry(tx: Transaction, command: c.RetryRun) -> tuple[TaskKey | None, list[TaskKey]]:
    """Create the deployment records of a retry, by copying those of the original run.

    Each environment orders its deployments by age. A copy is as old as its original, except that a rollback counts as
    the newest deployment.

    Return two values. The first is the task that performs a rollback, or None. The second lists the other deploying
    tasks whose results the retry does not carry over.
    """
    rows = [dict(zip(_COPIED, row, strict=True)) for row in tx.db.execute(_OF_RUN, (command.retry_of,)).fetchall()]
    target = command.rolls_back or next((row["environment"] for row in rows if row["is_rollback"]), "")
    if command.rolls_back:
        _refuse_unless_rollback(tx, command, next((row for row in rows if row["environment"] == target), {}))
    rollback, others = None, []
    for row in rows:
        key, is_target = TaskKey(command.run_id, row["position"], row["task"]), row["environment"] == target
        is_kept = key.name in command.kept or tx.db.execute(_IS_SKIPPED, key.id).fetchone() is not None
        state = DeploymentState.KEPT if is_kept else DeploymentState.PLANNED
        age = None if command.rolls_back and is_target else row["age"]
        new = {"run_id": key.run_id, "state": state, "age": age, "is_rollback": is_target}
        tx.db.execute(_ADD, row | new | ({} if command.rolls_back else _UNKNOWN_CONTENTS))  # a retry may rebuild them
        if not is_kept:
            environment_scopes.assign(tx, key.id)
        tx.db.execute(_MAY_FAIL_AGAIN, key.id)
        if is_target:
            rollback = key
        elif not is_kept:
            others.append(key)
    return rollback, others


def tie_tests_to_kept(tx: Transaction, run_id: str, plan: Plan) -> list[TaskKey]:
    """Tie the tests of a new run to the deployments that it carries over from a retried run, or skips with `paths`.

    Return the unfinished tests whose deployment has already been replaced. The caller must keep them from running.
    """
    origins, stale = {one.task: one.relies_on for one in plan.fingerprints}, set[TaskKey]()
    for key in deployment_tests.record_for_kept(tx, run_id):
        details.unpack(tx.db, origin := origins.get(key.name) or run_id)
        if tx.db.execute(_IS_TASK_REPLACED, (origin, key.name)).fetchone():
            stale.update(deployment_tests.unfinished(tx, key))
            tx.db.execute("UPDATE deployment SET tests = NULL WHERE run_id = ? AND position = ?", key.id)
    return sorted(stale, key=lambda one: one.position)


def uninterruptible_tasks(tx: Transaction, run_id: str) -> set[int]:
    """Return the positions of the tasks that only a person may cancel.

    These are the tasks of a rollback, and the running deployments with their tests, unless a test needs an approval.
    """
    if not environment_scopes.is_scoped(tx.db):
        return set()
    holders = tx.db.execute(_DEPLOYING, (run_id,)).fetchall()
    is_rollback = tx.db.execute(_IS_ROLLING_BACK, (run_id,)).fetchone() is not None
    tasks = tx.db.execute(_UNFINISHED_TASKS, (run_id,)).fetchall() if holders or is_rollback else []
    tests = {int(one) for _, text in holders for one in (text or "").split(",") if one}
    tests -= {position for position, _, needs_approval in tasks if needs_approval}
    spared = tests | {position for position, _ in holders}
    return {position for position, planned, _ in tasks if is_rollback or planned in spared}


def _refuse_unless_rollback(tx: Transaction, command: c.RetryRun, target: dict[str, object]) -> None:
    if target.get("state") != State.SUCCEEDED or target["is_retirement"]:
        raise PistageError(Code.CONFLICT, f"that run has not deployed to {command.rolls_back!r}")
    other = tx.db.execute(_OPEN_ROLLBACK, (command.retry_of, command.rolls_back, target["scope"])).fetchone()
    if other is not None:
        message = f"{other[0]} is already rolling back {command.rolls_back!r}"
        raise PistageError(Code.CONFLICT, message, hint="wait for that run, or cancel it")


def hold_back(tx: Transaction, key: TaskKey) -> bool:
    """Return whether a task that is otherwise ready must wait, because it deploys and does not hold its environment's
    lock yet.

    The first call asks the leader to decide whether the deployment may proceed.
    """
    row = tx.db.execute(_STATE, key.id).fetchone()
    if row is not None and row[0] == DeploymentState.PLANNED:
        environment_scopes.assign(tx, key.id, may_adopt=True)
        _ask_leader(tx, key)
    deployment_tests.note_progress(tx, key.run_id)
    return row is not None and row[0] != DeploymentState.RUNNING


def note_approval(tx: Transaction, key: TaskKey) -> bool:
    """Record that a deploying task was approved, and ask the leader to decide again whether it may proceed.

    Return False if the task is not a deployment.

    An admin must confirm a deployment that might be older than what the environment already runs. That confirmation is
    also stored as an approval, and is deleted here. The confirmation thus gives no access to secrets, and the approval
    that the pipeline file requires can be requested next.
    """
    if (row := tx.db.execute(_STATE, key.id).fetchone()) is None:
        return False
    tx.db.execute(_CONFIRM, key.id)
    if row[0] == DeploymentState.CONFIRMING:
        tx.db.execute("DELETE FROM approval WHERE run_id = ? AND position = ?", key.id)
    _ask_leader(tx, key)
    return True


def _ask_leader(tx: Transaction, key: TaskKey) -> None:
    tx.db.execute(_MAKE_DUE, key.id)
    set_wait_reason(tx, key, "waits for the leader to compare it with the deployments of its environment")
    tx.has_due_tasks = True


def set_wait_reason(tx: Transaction, key: TaskKey, reason: str) -> None:
    """Set the reason that is shown for a waiting task."""
    tx.db.execute("UPDATE task SET reason = ? WHERE run_id = ? AND position = ?", (reason, *key.id))
    tx.runs[key.run_id] = None


def compare_again(tx: Transaction, place: Sequence[str], age: int) -> None:
    """Ask the leader which waiting deployments the holder of an environment's lock, whose age is `age`, supersedes."""
    tx.has_due_tasks |= tx.db.execute(_COMPARE_AGAIN, (*place, age, environment_scopes.is_scoped(tx.db))).rowcount > 0


def has_started(db: sqlite3.Connection, key: TaskKey) -> bool:
    """Return whether a deploying task may have changed its environment, because one of its steps has started."""
    return db.execute(_HAS_STARTED if environment_scopes.is_scoped(db) else _HAS_RUN, key.id).fetchone() is not None


def note_step(tx: Transaction, attempt_id: str) -> None:
    """Record that a step has started. The first step of a deployment supersedes the older deployments."""
    if (row := tx.db.execute(_OF_ATTEMPT, (attempt_id,)).fetchone()) and environment_scopes.is_scoped(tx.db):
        compare_again(tx, row[:3], row[3])


def note_end(tx: Transaction, key: TaskKey, state: State | DeploymentState, reason: str) -> None:
    """Record the result of a finished task's deployment, and release the environment's lock.

    Nothing happens if the task has no unfinished deployment. A matrix that succeeds only because of `may_fail` counts
    as a failed deployment.

    A deployment that held the lock but started no step has not changed the environment, and is removed from its
    history. Any decision that the leader based on that deployment becomes invalid.
    """
    if tx.db.execute("SELECT 1 FROM deployment WHERE run_id = ?", (key.run_id,)).fetchone() is None:
        return
    deployment_tests.note_progress(tx, key.run_id)
    for *place, begun, age, is_retirement in tx.db.execute(_END, (state, reason, tx.at, *key.id)).fetchall():
        is_judged_by_jobs = state is State.SUCCEEDED and command_version(tx.db) >= versions.PARTIAL_DEPLOYMENTS_SINCE
        if is_judged_by_jobs and (job := tx.db.execute(_FAILED_JOB, key.id).fetchone()) is not None:
            state = State.FAILED
            tx.db.execute(_FAIL, (f"the matrix job {job[0]!r} failed", *key.id))
        if begun is not None:
            tx.has_due_tasks = True
            if state is State.SUCCEEDED:
                if is_retirement:
                    tx.db.execute(f"UPDATE deployment SET is_kept = 0 WHERE {HERE} AND is_kept", place)
                else:
                    _keep_releases(tx, place, begun)
                deployment_tests.record(tx, key)  # it may have taken the lock before all masters were upgraded
            has_run = state is State.SUCCEEDED or has_started(tx.db, key)
            if not has_run and tx.db.execute(_TAKE_BACK, (*place, tx.index)).rowcount:
                tx.db.execute(
                    "UPDATE deployment SET begun = NULL, tests = NULL WHERE run_id = ? AND position = ?", key.id
                )
            if environment_scopes.is_scoped(tx.db):
                compare_again(tx, place, age)


def _keep_releases(tx: Transaction, place: Sequence[str], begun: int) -> None:
    """Update which runs retention must keep for rollbacks, after the deployment with the number `begun` succeeded."""
    targets = tx.db.execute(_TARGETS, (*place, begun)).fetchall() if environment_scopes.is_scoped(tx.db) else []
    tx.db.execute(_KEEP, (*place, begun))
    tx.db.executemany(
        f"UPDATE deployment SET is_kept = 1 WHERE {HERE} AND begun = ?4", [(*place, *one) for one in targets]
    )


def forget_run(tx: Transaction, run_id: str) -> None:
    """Delete a deleted run's deployment records, except those that an environment's recent history shows."""
    tx.db.execute(_FORGET, (run_id,))
    tx.db.execute("UPDATE deployment SET is_kept = 0, tests = NULL WHERE run_id = ?", (run_id,))


def refuse_to_abandon(tx: Transaction, agent: str, attempt_ids: list[str]) -> None:
    """Reject the removal of an agent, with PistageError `conflict`, if the agent is running a deployment.

    `attempt_ids` lists the agent's running attempts. A removed agent keeps running its tasks until its lease expires,
    so the deployment could continue.
    """
    if (row := tx.db.execute(_ON_AGENT, (json.dumps(attempt_ids),)).fetchone()) is not None:
        hint = "cancel that task, or stop the agent and wait until it is lost; then remove the agent"
        raise PistageError(Code.CONFLICT, f"agent {agent} may still be deploying to {row[0]!r}", hint=hint)


def mark_history_unknown(tx: Transaction) -> list[str]:
    """Record after a restore that it is unknown what each environment runs, since deployments may have followed the
    backup.

    The leader must then decide again whether each waiting deployment may proceed. Return the ids of the runs that hold
    an environment's lock.
    """
    meta.put(tx.db, {meta.WAS_RESTORED: "1", meta.RESTORED_AT: str(tx.at + 1)})
    for statement in _AFTER_RESTORE:
        tx.db.execute(statement)
    rows = tx.db.execute("SELECT DISTINCT run_id FROM deployment WHERE state = 'running' ORDER BY run_id")
    return [run_id for (run_id,) in rows]
