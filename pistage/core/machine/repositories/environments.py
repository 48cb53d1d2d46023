"""Stores deployment environments, and applies the leader's decisions on whether deployments may proceed.

A decision ("verdict" in identifiers) stops a deployment, makes it wait, or lets it start. A starting deployment
acquires its environment's lock, so that only one deployment runs there at a time.
"""

from __future__ import annotations

import json
from typing import Final, NamedTuple

from pistage.core import codec, limits
from pistage.core import commands as c
from pistage.core.machine import deployments, meta
from pistage.core.machine.deployments import LAST_STARTED, WAITING
from pistage.core.machine.outcome import TaskKey, Transaction
from pistage.core.machine.runs import approval_requests, cancellation, matrix, states
from pistage.core.model import State
from pistage.core.plans.dependents import dependents_of
from pistage.core.repositories.environments import DeploymentState, EnvironmentRule
from pistage.errors import Code, PistageError
from pistage.value import replace

_HERE: Final = "project = ?1 AND environment = ?2"
_NAMED: Final = "project = ?1 AND name = ?2"
_SELECT: Final = """
SELECT run_id, position, task, deployment.project, environment, deployment.state, age, confirmed_fence,
  pipeline || '#' || deployment.number || COALESCE(' (commit ' || substr(commit_id, 1, 7) || ')', ''), run.state
FROM deployment LEFT JOIN run ON run.id = run_id
"""
_STALE_OR_QUEUED: Final = f"{_SELECT} WHERE run_id = ? AND position = ? AND (is_stale OR deployment.state = 'queued')"
_LAST: Final = f"{_SELECT} WHERE deployment.{_HERE} AND begun IS NOT NULL ORDER BY begun DESC LIMIT 1"
_CREATE: Final = "INSERT INTO environment (project, name, fence, is_known, rule) VALUES (?, ?, 0, ?, '{}')"
_SET: Final = "UPDATE deployment SET state = ?, is_stale = ?, problem = ? WHERE run_id = ? AND position = ?"
_BEGIN: Final = f"""
UPDATE deployment SET begun = COALESCE({LAST_STARTED}, 0) + 1, begun_at = ?, is_protected = ?
WHERE run_id = ? AND position = ? RETURNING begun, IIF(is_protected, repository_id, NULL)
"""
_TAKE: Final = f"""
UPDATE environment SET fence = ?3, is_known = IIF(is_known, 1, 2), home_id = COALESCE(?4, home_id) WHERE {_NAMED}
"""
_HAS_NO_RUN: Final = "NOT EXISTS (SELECT 1 FROM run WHERE run.id = deployment.run_id)"
_TRIM: Final = f"DELETE FROM deployment WHERE {_HERE} AND begun = ?3 - {limits.DEPLOYMENTS_KEPT} AND {_HAS_NO_RUN}"
# Marks waiting deployments for a new check of their order, after another deployment has taken the lock. Newer
# deployments that wait for the lock are excluded, because they are checked when their turn comes.
_COMPARE_AGAIN: Final = f"""
UPDATE deployment SET is_stale = 1 WHERE {_HERE} AND state IN {WAITING} AND (state != 'queued' OR age < ?3)
"""
_NAME_HOLDER: Final = f"""
UPDATE task SET reason = ?3
WHERE (run_id, position) IN (SELECT run_id, position FROM deployment WHERE {_HERE} AND state = 'queued')
"""
_IN_USE: Final = f"""
SELECT pipeline || '#' || number FROM deployment WHERE {_HERE} AND (state IN {WAITING} OR state = 'running')
ORDER BY id LIMIT 1
"""
_TASKS: Final = """
SELECT name, position, state = 'pending' AND run_when = 'failure', needs FROM task
WHERE run_id = ? AND leg_of IS NULL ORDER BY position
"""


class _Deployment(NamedTuple):
    """A task's deployment to an environment, with the title and state of its run, as read by the `_SELECT` query."""

    run_id: str
    position: int
    task: str
    project: str
    environment: str
    state: str
    age: int
    confirmed_fence: int | None
    title: str
    run_state: str | None

    @property
    def key(self) -> TaskKey:
        return TaskKey(self.run_id, self.position, self.task)

    @property
    def place(self) -> tuple[str, str]:
        return self.project, self.environment


def carry_out(tx: Transaction, command: c.EnvironmentCommand) -> dict[str, object]:
    """Apply a command that sets or deletes an environment, or that decides whether waiting deployments may proceed."""
    if isinstance(command, c.PutEnvironment):
        _put(tx, command)
    elif isinstance(command, c.DeleteEnvironment):
        _delete(tx, command)
    else:
        for verdict in command.verdicts:
            _apply(tx, verdict)
    return {}


def _put(tx: Transaction, command: c.PutEnvironment) -> None:
    place, ids = (command.project, command.name), []
    for name in command.rule.repositories:
        if (row := tx.db.execute(f"SELECT id FROM repository WHERE {_NAMED}", (place[0], name)).fetchone()) is None:
            raise PistageError(Code.NOT_FOUND, f"no repository {name!r}", hint="pistage repo ls lists them")
        ids.append(row[0])
    if refusal := _create(tx, place):
        raise PistageError(Code.CONFLICT, refusal)
    rule = codec.to_json(EnvironmentRule, replace(command.rule, repository_ids=tuple(ids)))
    tx.db.execute(f"UPDATE environment SET rule = ?3, fence = ?4 WHERE {_NAMED}", (*place, rule, tx.index))
    tx.db.execute(f"UPDATE deployment SET is_stale = 1 WHERE {_HERE} AND state IN {WAITING}", place)
    tx.has_due_tasks = True


def _create(tx: Transaction, place: tuple[str, str]) -> str:
    """Create an environment if it does not exist. Return the reason if that is not possible, otherwise ""."""
    if tx.db.execute(f"SELECT 1 FROM environment WHERE {_NAMED}", place).fetchone() is None:
        (count,) = tx.db.execute("SELECT COUNT(*) FROM environment WHERE project = ?", place[:1]).fetchone()
        if count >= limits.ENVIRONMENTS_MAX:
            return f"the project has {count:,} environments, which is the limit: remove some by pistage environment rm"
        tx.db.execute(_CREATE, (*place, meta.get(tx.db, meta.WAS_RESTORED) is None))
    return ""


def _delete(tx: Transaction, command: c.DeleteEnvironment) -> None:
    """Delete an environment and its deployment history.

    If a deployment's run still exists, the deployment's record is only hidden from the history. A retry of that run
    needs the record to determine whether it would replace a newer deployment.
    """
    place = (command.project, command.name)
    if not tx.db.execute(f"DELETE FROM environment WHERE {_NAMED}", place).rowcount:
        raise PistageError(Code.NOT_FOUND, f"no environment {command.name!r}", hint="pistage environment ls lists them")
    if (row := tx.db.execute(_IN_USE, place).fetchone()) is not None:
        message = f"{row[0]} is deploying to {command.name!r}, or waits for that"
        raise PistageError(Code.CONFLICT, message, hint="wait for that run, or cancel it")
    tx.db.execute(f"DELETE FROM deployment WHERE {_HERE} AND {_HAS_NO_RUN}", place)
    forget = "UPDATE deployment SET state = 'skipped', begun = NULL, is_kept = 0"
    tx.db.execute(f"{forget} WHERE {_HERE} AND state != 'planned'", place)


def _apply(tx: Transaction, verdict: c.DeploymentVerdict) -> None:
    if (row := tx.db.execute(_STALE_OR_QUEUED, (verdict.run_id, verdict.position)).fetchone()) is None:
        return
    own = _Deployment(*row)
    fence = tx.db.execute(f"SELECT fence FROM environment WHERE {_NAMED}", own.place).fetchone()
    if verdict.fence != (fence[0] if fence else 0):
        return
    if refusal := verdict.refusal or _create(tx, own.place):
        _refuse(tx, own.key, refusal)
    elif verdict.superseded:
        _stop(tx, own.key, DeploymentState.SUPERSEDED, verdict.superseded)
    elif verdict.problem:
        tx.db.execute(_SET, (own.state, True, verdict.problem, *own.key.id))
        if own.state in {DeploymentState.DUE, DeploymentState.QUEUED}:
            deployments.set_wait_reason(tx, own.key, verdict.problem)
    else:
        tx.db.execute(_SET, (_advance(tx, own, verdict), False, "", *own.key.id))
    states.settle(tx, own.run_id)  # also queues the jobs of a matrix


def _advance(tx: Transaction, own: _Deployment, verdict: c.DeploymentVerdict) -> DeploymentState:
    """Start a deployment that the leader has allowed, or make it wait. Return the deployment's new state.

    A deployment can wait for three things, in this order: an admin's confirmation that no newer version is deployed,
    the task's approval, and the environment's lock.
    """
    key, row = own.key, tx.db.execute(_LAST, own.place).fetchone()
    last = None if row is None else _Deployment(*row)
    (is_known,) = tx.db.execute(f"SELECT is_known FROM environment WHERE {_NAMED}", own.place).fetchone()
    if (verdict.doubt or not is_known) and own.confirmed_fence != verdict.fence:
        if own.state != DeploymentState.CONFIRMING:
            doubt = verdict.doubt if is_known else _restore_text(own, last)
            advice = f"Approve only if nothing is deploying there, and {own.title} is not older than what is there."
            approval_requests.ask_admin(tx, key, f"{doubt} {advice}")
        return DeploymentState.CONFIRMING
    if own.state == DeploymentState.CONFIRMING:  # another deployment has resolved the uncertain order
        tx.db.execute("DELETE FROM approval WHERE run_id = ? AND position = ?", key.id)
    is_matrix = matrix.is_matrix(tx, key)
    if approval_requests.hold_back(tx, key, matrix.next_of(tx, *key.id)[0] if is_matrix else key):
        return DeploymentState.ASKING
    if last is not None and last.state == DeploymentState.RUNNING:
        deployments.set_wait_reason(tx, key, _lock_text(last))
        # The run that holds the lock may not have started because this run occupies its slot in a concurrency group or
        # queue. Supersede its deployment to avoid a deadlock.
        if (last.run_state, own.run_state) == (State.QUEUED, State.RUNNING):
            _stop(tx, last.key, DeploymentState.SUPERSEDED, f"superseded in {own.environment!r} by {own.title}")
            states.settle(tx, last.run_id)
        return DeploymentState.QUEUED
    [(begun, home_id)] = tx.db.execute(_BEGIN, (tx.at, verdict.is_protected, *key.id)).fetchall()
    tx.db.execute(_TAKE, (*own.place, tx.index, home_id))
    tx.db.execute(_TRIM, (*own.place, begun))
    tx.db.execute(_COMPARE_AGAIN, (*own.place, own.age))
    tx.db.execute(_NAME_HOLDER, (*own.place, _lock_text(own)))
    deployments.set_wait_reason(tx, key, "")
    tx.has_due_tasks = True
    if not is_matrix:
        states.queue_task(tx, key)
    return DeploymentState.RUNNING


def _lock_text(holder: _Deployment) -> str:
    return f"waits for the environment {holder.environment!r}, to which {holder.title} is deploying"


def _restore_text(own: _Deployment, last: _Deployment | None) -> str:
    new = "The backup has no deployment there (pistage cluster confirm --new-environments ends this question)"
    known = new if last is None else f"The last known deployment is {last.title}"
    return f"The cluster was restored, so later deployments to {own.environment!r} are unknown. {known}."


def _refuse(tx: Transaction, key: TaskKey, reason: str) -> None:
    """Fail a task whose deployment was rejected, even if it has `may_fail`.

    Dependent tasks with `when: failure` are skipped, because nothing was changed that needs repair.
    """
    tx.db.execute("UPDATE task SET may_fail = NULL WHERE run_id = ? AND position = ?", key.id)
    _stop(tx, key, DeploymentState.REFUSED, reason)
    rows = tx.db.execute(_TASKS, (key.run_id,)).fetchall()
    after = dependents_of([key.name], {name: json.loads(needs) for name, _, _, needs in rows})
    for name, position, is_repair, _ in rows:
        if is_repair and name in after:
            why = f"comes after {key.name!r}, whose deployment was refused"
            states.end_task(tx, TaskKey(key.run_id, position, name), State.PENDING, State.SKIPPED, why)


def _stop(tx: Transaction, key: TaskKey, how: DeploymentState, reason: str) -> None:
    """Stop a task that may not deploy: fail it if `how` is `REFUSED`, and otherwise cancel it.

    The caller must then call `settle`, which updates the run and its pending tasks.
    """
    reason = reason[: limits.REASON_CHARS_MAX]
    deployments.note_end(tx, key, how, reason)
    cancellation.cancel_matrix_jobs(tx, key, reason)
    (old,) = tx.db.execute("SELECT state FROM task WHERE run_id = ? AND position = ?", key.id).fetchone()
    states.end_task(tx, key, State(old), State.FAILED if how is DeploymentState.REFUSED else State.CANCELLED, reason)
