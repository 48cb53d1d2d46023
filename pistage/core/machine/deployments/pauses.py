"""Pauses environments, resumes them, and lets single deployments through.

A pause holds deployments back. An environment can have one pause of each `PauseKind`:

- freeze: an admin has stopped its deployments.
- restore: the cluster was restored from a backup, which may not know what is deployed. The column `is_known` is 0.
- rollback: an earlier release was deployed again, and the next automatic deployment must not undo that.
- lost: a deployment's attempt was lost, for example with its agent, and may still be changing the environment.

The column `deployment.allowed` lists the kinds that one deployment may pass anyway, without a separator, as in
"freezerollback".

`environment_scopes.has_pauses` tells whether all masters support pauses, not whether anything is paused.

A `place` is an environment's project, name and scope. The scope is usually the repository that owns the environment.
The SQL conditions `HERE` (for the table `deployment`) and `NAMED` (for the table `environment`) take these three values
as ?1, ?2 and ?3. A task is identified by its run's id and its `position` in the run.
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
from pistage.core.values.stable_unicode import stable_repr
from pistage.errors import Code, PistageError

# A deployment is 'planned' until its task is ready. In the `WAITING` states, it lacks only its environment or approval.
_IS_UNSTARTED: Final = f"(deployment.state IN {WAITING} OR deployment.state = 'planned')"
#: For each kind of pause, the assignment to the `environment` row that ends it.
_END_PAUSE: Final = {
    PauseKind.FREEZE: "freeze_reason = '', frozen_by = ''",
    PauseKind.RESTORE: "is_known = 1",
    PauseKind.ROLLBACK: "rollback_run = ''",
    PauseKind.LOST: "lost_run = ''",
}
#: Lets the unstarted deployments of one run pass a pause. ?1 to ?3 are the place, ?4 is the kind of pause, and ?5 is
#: the run's id. `replace` first removes the kind, so that it is not listed twice.
_LET_RUN_PASS: Final = f"""
UPDATE deployment SET allowed = replace(allowed, ?4, '') || ?4 WHERE {HERE} AND run_id = ?5 AND {_IS_UNSTARTED}
"""
# Lets the deployment with the given run id and position pass the pause of a rollback, in two cases:
# - It is a retirement: a task with `retires`, which removes the environment.
# - A person, not a service account, has deliberately asked for it (`IS_BY_PERSON`), and its run is a manual run of a
#   repository or a retry. A submitted pipeline file does not count, because it may come from a script.
_PASS_ROLLBACK_IF_EXEMPT: Final = f"""
UPDATE deployment SET allowed = 'rollback' FROM run
WHERE run.id = run_id AND run_id = ? AND position = ?
AND (is_retirement
  OR {IS_BY_PERSON} AND (run.git_event IS 'manual' OR run.retry_of IS NOT NULL))
"""
#: The columns for a deployment's place and its run's title, such as "Deploy#12".
_PLACE_AND_TITLE: Final = "deployment.project, environment, deployment.scope, pipeline || '#' || deployment.number"
_HAS_STARTED_STEP: Final = "EXISTS (SELECT 1 FROM step WHERE attempt_id = attempt.id AND step.started_at IS NOT NULL)"
# A lost agent may have started a step without reporting it.
_HAS_STARTED_ON_LOST_AGENT: Final = """
attempt.started_at IS NOT NULL AND EXISTS (SELECT 1 FROM agent WHERE id = attempt.agent_id AND state = 'lost')
"""
# Selects the deployment of the lost attempt with the given id, if its environment needs a pause:
# 1. The joins lead from the attempt to its deployment. A matrix job uses the deployment of its matrix, `leg_of`.
# 2. No restore pause applies to the deployment: there is none (`is_known`), or the deployment may pass it. Otherwise
#    that pause already holds it back.
# 3. The attempt has got far enough to change the environment. The second parameter says that the caller knows this.
_LOST_DEPLOYMENT: Final = f"""
SELECT {_PLACE_AND_TITLE} FROM attempt JOIN task USING (run_id, position)
JOIN deployment ON deployment.run_id = task.run_id AND deployment.position = COALESCE(task.leg_of, task.position)
JOIN environment ON {OF_DEPLOYMENT}
WHERE attempt.id = ?
  AND (is_known OR instr(allowed, 'restore'))
  AND (? OR {_HAS_STARTED_STEP} OR {_HAS_STARTED_ON_LOST_AGENT})
"""
# `begun` numbers an environment's deployments in the order in which they started. This selects the highest number among
# those with the same place, pipeline and task as `deployment`. Unqualified columns belong to `other`. An ordinary
# deployment that is still running is ignored, because it has not replaced a rollback yet.
_LATEST_OF_SAME_TASK: Final = """
SELECT MAX(begun) FROM deployment AS other
WHERE (project, environment, scope, pipeline, task)
  = (deployment.project, deployment.environment, deployment.scope, deployment.pipeline, deployment.task)
AND (state != 'running' OR is_rollback)
"""
# Selects each rollback that has not started, or that no later deployment of the same task has replaced.
_ROLLBACKS_IN_EFFECT: Final = f"""
SELECT {_PLACE_AND_TITLE} FROM deployment
WHERE is_rollback AND ({_IS_UNSTARTED} OR begun = ({_LATEST_OF_SAME_TASK})) ORDER BY id
"""


def holding(tx: Transaction, key: TaskKey) -> list[str]:
    """Return the kinds of pauses that hold a deployment back."""
    # The SQL expression `PAUSES` gives these kinds as one string with spaces, such as "freeze lost ".
    row = tx.db.execute(f"SELECT {PAUSES} FROM deployment WHERE run_id = ? AND position = ?", key.id).fetchone()
    return str(row[0]).split()


def note_created(tx: Transaction, task_id: tuple[str, int]) -> None:
    """Let a new deployment pass the pause of a rollback if a person has started it, or if it is a retirement."""
    if environment_scopes.has_pauses(tx.db):
        tx.db.execute(_PASS_ROLLBACK_IF_EXEMPT, task_id)


def note_rollback(tx: Transaction, key: TaskKey) -> None:
    """Pause the environment of a new rollback."""
    sql = f"SELECT {_PLACE_AND_TITLE} FROM deployment WHERE run_id = ? AND position = ?"
    _pause(tx, PauseKind.ROLLBACK, tx.db.execute(sql, key.id).fetchall())


def note_loss(tx: Transaction, attempt_id: str, *, may_have_begun: bool) -> bool:
    """Pause the environment that a lost attempt may have changed or may still be changing.

    Return whether an environment was paused.
    """
    if not environment_scopes.has_pauses(tx.db):
        return False
    rows = tx.db.execute(_LOST_DEPLOYMENT, (attempt_id, may_have_begun)).fetchall()
    _pause(tx, PauseKind.LOST, rows)
    return bool(rows)


def adopt_rollbacks(tx: Transaction) -> None:
    """Pause each environment in which a rollback is still in effect, because older masters did not pause them."""
    _pause(tx, PauseKind.ROLLBACK, tx.db.execute(_ROLLBACKS_IN_EFFECT).fetchall())


def resume(tx: Transaction, command: c.ResumeEnvironment) -> None:
    """End some pauses of an environment, or let the deployment of one run pass them."""
    place = environment_scopes.find(tx.db, command.project, command.name, command.repository)
    for kind in command.kinds:
        if command.run_id:
            allowed_count = tx.db.execute(_LET_RUN_PASS, (*place, kind, command.run_id)).rowcount
            if not allowed_count:
                message = f"that run has no deployment that waits for {stable_repr(command.name)}"
                raise PistageError(Code.CONFLICT, message, hint="pistage environment show lists what waits")
        else:
            tx.db.execute(f"UPDATE environment SET {_END_PAUSE[kind]} WHERE {NAMED}", place)
    _reconsider_waiting_deployments(tx, place)


def revoke(tx: Transaction, place: Sequence[str], kind: PauseKind) -> None:
    """Withdraw all permissions to pass a pause of this `kind`, so that they do not apply to a new pause."""
    # ?1 to ?3 are `place`, and ?4 is `kind`.
    sql = f"UPDATE deployment SET allowed = replace(allowed, ?4, '') WHERE {HERE} AND {_IS_UNSTARTED}"
    tx.db.execute(sql, (*place, kind))


def _pause(tx: Transaction, kind: PauseKind, rows: Sequence[Sequence[str]]) -> None:
    """Pause environments for a rollback or a lost deployment. Each row has the columns `_PLACE_AND_TITLE`."""
    for *place, title in rows:
        # The column `rollback_run` or `lost_run` holds the title (?4) of the run that has caused the pause.
        tx.db.execute(f"UPDATE environment SET {kind}_run = ?4 WHERE {NAMED}", (*place, title))
        revoke(tx, place, kind)
        _reconsider_waiting_deployments(tx, place)


def _reconsider_waiting_deployments(tx: Transaction, place: Sequence[str]) -> None:
    """Make the leader reconsider the waiting deployments of an environment."""
    tx.db.execute(f"UPDATE deployment SET is_stale = 1 WHERE {HERE} AND state IN {WAITING}", place)
    project, name, _scope = place
    tx.subjects.append(Subject("environment", project, name))
    tx.has_due_tasks = True
