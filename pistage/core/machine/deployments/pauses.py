"""Pauses environments, resumes them, and lets single deployments through.

An environment can have one pause of each `PauseKind`. A deployment passes the kinds in its column `allowed`, where they
are concatenated, as in "freezerollback". A `place` is an environment's project, name and scope, which are ?1 to ?3 in
the SQL conditions `HERE` and `NAMED`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from pistage.core import commands as c
from pistage.core.machine import environment_scopes
from pistage.core.machine.changed_subjects import Subject
from pistage.core.machine.deployments.conditions import IS_BY_PERSON, PAUSES, WAITING
from pistage.core.machine.environment_scopes import HERE, NAMED, OF_DEPLOYMENT
from pistage.core.machine.outcome import TaskKey, Transaction
from pistage.core.repositories.environments import PauseKind
from pistage.errors import Code, PistageError

_IS_UNSTARTED: Final = f"(deployment.state IN {WAITING} OR deployment.state = 'planned')"
#: For each kind of pause, the assignment to the `environment` row that ends it.
_RESUME: Final = {
    PauseKind.FREEZE: "freeze_reason = '', frozen_by = ''",
    PauseKind.RESTORE: "is_known = 1",
    PauseKind.ROLLBACK: "rollback_run = ''",
    PauseKind.LOST: "lost_run = ''",
}
#: Lets the run ?5 pass the kind of pause ?4. `replace` keeps the kind from being listed twice.
_ALLOW: Final = f"""
UPDATE deployment SET allowed = replace(allowed, ?4, '') || ?4 WHERE {HERE} AND run_id = ?5 AND {_IS_UNSTARTED}
"""
# Of the runs that a person started, only manual runs and retries pass. A submitted file may come from a script, so it
# waits like a push.
_ALLOW_BY_HAND: Final = f"""
UPDATE deployment SET allowed = 'rollback' FROM run
WHERE run.id = run_id AND run_id = ? AND position = ?
AND (is_retirement OR {IS_BY_PERSON} AND (run.git_event IS 'manual' OR run.retry_of IS NOT NULL))
"""
#: The start of a query for a deployment's place and its run's title, such as "Deploy#12".
_TITLED: Final = "SELECT deployment.project, environment, deployment.scope, pipeline || '#' || deployment.number"
# Selects the deployment of a lost attempt if a step has started, or if the attempt has started and its agent is lost:
# that agent may have started a step without reporting it. A deployment that a restore's pause holds back is omitted.
_LOST: Final = f"""
{_TITLED} FROM attempt JOIN task USING (run_id, position)
JOIN deployment ON deployment.run_id = task.run_id AND deployment.position = COALESCE(task.leg_of, task.position)
JOIN environment ON {OF_DEPLOYMENT} WHERE attempt.id = ? AND (is_known OR instr(allowed, 'restore')) AND (
  EXISTS (SELECT 1 FROM step WHERE attempt_id = attempt.id AND step.started_at IS NOT NULL)
  OR attempt.started_at IS NOT NULL AND EXISTS (SELECT 1 FROM agent WHERE id = attempt.agent_id AND state = 'lost'))
"""
# Selects the rollbacks that have not started, or that are the latest started deployment of their task. A running
# deployment that is not a rollback does not count as later.
_ROLLBACKS_IN_EFFECT: Final = f"""
{_TITLED} FROM deployment WHERE is_rollback AND ({_IS_UNSTARTED} OR begun = (
  SELECT MAX(begun) FROM deployment AS other WHERE (project, environment, scope, pipeline, task)
  = (deployment.project, deployment.environment, deployment.scope, deployment.pipeline, deployment.task)
  AND (state != 'running' OR is_rollback))) ORDER BY id
"""


def holding(tx: Transaction, key: TaskKey) -> list[str]:
    """Return the kinds of pauses that hold a deployment back."""
    row = tx.db.execute(f"SELECT {PAUSES} FROM deployment WHERE run_id = ? AND position = ?", key.id).fetchone()
    return str(row[0]).split()


def note_created(tx: Transaction, task_id: tuple[str, int]) -> None:
    """Let a new deployment pass an earlier rollback if a person has started it, or if it is a retirement."""
    if environment_scopes.has_pauses(tx.db):
        tx.db.execute(_ALLOW_BY_HAND, task_id)


def note_rollback(tx: Transaction, key: TaskKey) -> None:
    """Pause the environment of a new rollback."""
    sql = f"{_TITLED} FROM deployment WHERE run_id = ? AND position = ?"
    _pause(tx, PauseKind.ROLLBACK, tx.db.execute(sql, key.id).fetchall())


def note_loss(tx: Transaction, attempt_id: str) -> bool:
    """Pause an environment if a lost attempt may have changed it, or still does. Return whether that is the case."""
    rows = tx.db.execute(_LOST, (attempt_id,)).fetchall() if environment_scopes.has_pauses(tx.db) else []
    _pause(tx, PauseKind.LOST, rows)
    return bool(rows)


def adopt_rollbacks(tx: Transaction) -> None:
    """Pause each environment in which a rollback is still in effect, because older masters did not pause them."""
    _pause(tx, PauseKind.ROLLBACK, tx.db.execute(_ROLLBACKS_IN_EFFECT).fetchall())


def resume(tx: Transaction, command: c.ResumeEnvironment) -> None:
    """End some pauses of an environment, or let the deployment of one run pass them."""
    place = environment_scopes.find(tx.db, command.project, command.name, command.repository)
    for kind in command.kinds:
        if not command.run_id:
            tx.db.execute(f"UPDATE environment SET {_RESUME[kind]} WHERE {NAMED}", place)
        elif not tx.db.execute(_ALLOW, (*place, kind, command.run_id)).rowcount:
            message = f"that run has no deployment that waits for {command.name!r}"
            raise PistageError(Code.CONFLICT, message, hint="pistage environment show lists what waits")
    _decide_again(tx, place)


def revoke(tx: Transaction, place: Sequence[str], kind: PauseKind) -> None:
    """Make a new pause hold the deployments that were let through an earlier one."""
    sql = f"UPDATE deployment SET allowed = replace(allowed, ?4, '') WHERE {HERE} AND {_IS_UNSTARTED}"
    tx.db.execute(sql, (*place, kind))


def _pause(tx: Transaction, kind: PauseKind, rows: Sequence[Sequence[str]]) -> None:
    """Pause environments for a rollback or a lost deployment. Each row is a place and a title, as in `_TITLED`."""
    for *place, title in rows:
        tx.db.execute(f"UPDATE environment SET {kind}_run = ?4 WHERE {NAMED}", (*place, title))
        revoke(tx, place, kind)
        _decide_again(tx, place)


def _decide_again(tx: Transaction, place: Sequence[str]) -> None:
    """Make the leader reconsider the waiting deployments of an environment."""
    tx.db.execute(f"UPDATE deployment SET is_stale = 1 WHERE {HERE} AND state IN {WAITING}", place)
    tx.subjects.append(Subject("environment", place[0], place[1]))
    tx.has_due_tasks = True
