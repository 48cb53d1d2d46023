"""Applies the leader's decisions on whether deployments may proceed.

A decision ("verdict" in identifiers) stops a deployment, makes it wait, or lets it start. A starting deployment
acquires its environment's lock, so that only one deployment runs there at a time.

`own` is the deployment that a verdict is about, and `last` is the one that acquired the environment's lock most
recently. A deployment is "stale" if it needs a new verdict. One that is `QUEUED` accepts a verdict even if it is not
stale. A deployment's `age` is its position in the order of creation, so a higher `age` means newer. Its `place` is the
key of its environment. It is "protected" if it started from the default branch, or if the environment's rule allowed
it. A "release" identifies what is deployed, so deploying the same contents twice gives one release.

A "pause" holds back an environment's deployments. Its cause is a freeze by an admin, a rollback, a lost attempt, or the
restore of the cluster from a backup.

A deployment is `DUE` until its first verdict. It may then wait for a person to confirm that it undoes nothing
(`CONFIRMING`), for its task's approval (`ASKING`), and for a pause or the lock (`QUEUED`). With the lock, it is
`RUNNING`.

The "tests" of a deployment are the tasks after it that may use what it has deployed, such as a smoke test. A test that
has begun keeps the lock for its deployment. A test that has not begun is cancelled when the next deployment starts.

Two SQL conditions select by the key of an environment: `HERE` selects its deployments, and `NAMED` its own row.
In a query that uses either, ?1 is the project, ?2 the environment's name, and ?3 its scope.

All masters must compute the same state, so a new behavior applies only once all of them support it. `command_version`
checks that, and so do two functions that say nothing about any one environment: `is_scoped` (the masters support
scopes, approvers and releases) and `has_pauses` (they support pauses).
"""

from __future__ import annotations

import json
from typing import Final, NamedTuple

from pistage.core import commands as c
from pistage.core import limits
from pistage.core.commands import versions
from pistage.core.machine import deployment_tests, deployments, notices
from pistage.core.machine.deployments import LAST_STARTED, pauses
from pistage.core.machine.environment_scopes import HERE, NAMED, EnvironmentKey, has_pauses, is_scoped
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import TaskKey, Transaction
from pistage.core.machine.repositories import environment_settings
from pistage.core.machine.repositories.environment_settings import HAS_NO_RUN, IS_PAUSED
from pistage.core.machine.runs import approval_requests, cancellation, matrix, states
from pistage.core.machine.stored_reasons import stored_reason
from pistage.core.model import State
from pistage.core.plans.dependents import dependents_of
from pistage.core.reasons import Reason, ReasonCode
from pistage.core.repositories.environments import DeploymentState, PauseKind
from pistage.core.values.nodes import shortened

#: Counts the running runs. Each use appends conditions on `other`.
_RUNNING: Final = "SELECT COUNT(*) FROM run AS other WHERE other.state = 'running'"
#: SQL expression: whether the queued `run` cannot start, because the running run `own` takes a slot that it needs. The
#: three alternatives, which `OR` separates, are:
#:
#: - Both runs are in the same concurrency group, and that group is full.
#: - Both runs are in the same queue, and the project has reached that queue's `run_limit`.
#: - The project has reached its quota of running runs, `project.runs`.
#:
#: The first is NULL for a run without a group, which COALESCE turns into false. Here, `own` is an alias of `run`.
WAITS_FOR_SLOT: Final = f"""
(run.state = 'queued' AND own.state = 'running' AND COALESCE(
  run.concurrency = own.concurrency AND run.concurrency_limit <= ({_RUNNING} AND other.concurrency = run.concurrency)
  OR EXISTS (SELECT 1 FROM queue WHERE queue.name = run.queue AND run.queue = own.queue AND run_limit IS NOT NULL
             AND run_limit <= ({_RUNNING} AND other.project = run.project AND other.queue = run.queue))
  OR EXISTS (SELECT 1 FROM project WHERE project.name = run.project AND runs IS NOT NULL
             AND runs <= ({_RUNNING} AND other.project = run.project)), 0))
"""
#: Selects the fields of `_Deployment`, in order. The expression is its `title`, such as "web#12 (commit 1a2b3c4)".
_SELECT: Final = """
SELECT run_id, position, task, deployment.project, environment, scope, deployment.state, age, confirmed_fence,
  pipeline || '#' || deployment.number || COALESCE(' (commit ' || substr(commit_id, 1, 7) || ')', ''), run.state,
  is_rollback, tests, deployment.repository_id
FROM deployment LEFT JOIN run ON run.id = run_id
"""
_STALE_OR_QUEUED: Final = f"{_SELECT} WHERE run_id = ? AND position = ? AND (is_stale OR deployment.state = 'queued')"
#: The deployment that took the lock last. `begun` numbers an environment's deployments in the order of taking it.
_LAST: Final = f"{_SELECT} WHERE {HERE} AND begun IS NOT NULL ORDER BY begun DESC LIMIT 1"
#: The deployments whose tests still keep the lock.
_TESTED: Final = f"{_SELECT} WHERE {HERE} AND {deployment_tests.IS_BEING_TESTED} ORDER BY deployment.id"
#: The unary + keeps SQLite from using an index on `environment`, so that it looks the deployment up by its run.
_OF_RUN: Final = f"{_SELECT} WHERE run_id = ? AND +environment = ?"
_SET: Final = "UPDATE deployment SET state = ?, is_stale = ?, problem = ? WHERE run_id = ? AND position = ?"
#: `contents` is a digest of what the task receives. `watched_contents` covers only the files in the task's `paths`.
_SET_CONTENTS: Final = "UPDATE deployment SET contents = ?, watched_contents = ? WHERE run_id = ? AND position = ?"
#: Numbers a starting deployment: its `begun` follows the environment's highest, `LAST_STARTED`. It returns:
#:
#: 1. That number.
#: 2. The deployment's repository if the deployment is protected, or else NULL.
#: 3. Whether it may pass the pause after a restore. `allowed` lists the kinds of pauses that it may pass.
_BEGIN: Final = f"""
UPDATE deployment SET begun = COALESCE({LAST_STARTED}, 0) + 1, begun_at = ?, is_protected = ?
WHERE run_id = ? AND position = ? RETURNING begun, IIF(is_protected, repository_id, NULL), instr(allowed, 'restore')
"""
#: Sets the `release` of the deployment whose run id is ?4 and whose task position is ?5. Deployments of the same
#: `contents` (a digest of what their tasks receive) share a release. The subquery finds the latest such deployment
#: that is recent or is retained for rollbacks (`is_kept`). If there is none, a rollback keeps its release, and any
#: other deployment becomes a new release with its own id. Nothing changes if the contents are unknown.
_IDENTIFY_RELEASE: Final = f"""
UPDATE deployment AS own SET release = COALESCE((
  SELECT release FROM deployment WHERE {HERE} AND contents = own.contents AND begun < own.begun
  AND (is_kept OR begun >= own.begun - {limits.DEPLOYMENTS_KEPT}) ORDER BY begun DESC LIMIT 1),
  IIF(is_rollback, release, id))
WHERE run_id = ?4 AND position = ?5 AND contents != ''
"""
#: Records that the lock was acquired at the log index ?4. ?5 is the repository of a protected deployment, or NULL.
#: The environment remembers the latest such repository in `home_id`.
#: ?6 is true if this deployment was allowed to pass the pause after a restore. Despite its name, `is_known` has three
#: values, which change as follows:
#:
#: - 0, no deployment has started since a restore: it becomes 2, but stays 0 if ?6 is true.
#: - 2, exactly one has started since: it becomes 1.
#: - 1, the normal state: it stays 1.
#:
#: The value 2 lets the pause return if that first deployment ends without having run.
_TAKE: Final = f"""
UPDATE environment SET fence = ?4, is_known = IIF(is_known, 1, IIF(?6, 0, 2)), home_id = COALESCE(?5, home_id)
WHERE {NAMED}
"""
#: Limits the history to `DEPLOYMENTS_KEPT` entries. ?4 is the sequence number of the deployment that just started. The
#: deployment that many places earlier is deleted, unless its run still exists.
_TRIM: Final = f"DELETE FROM deployment WHERE {HERE} AND begun = ?4 - {limits.DEPLOYMENTS_KEPT} AND {HAS_NO_RUN}"
#: Gives the tasks of all queued deployments the wait reason ?4, which names the new holder of the lock.
_NAME_HOLDER: Final = f"""
UPDATE task SET reason = ?4
WHERE (run_id, position) IN (SELECT run_id, position FROM deployment WHERE {HERE} AND state = 'queued')
"""
_QUESTION: Final = "SELECT message FROM approval WHERE run_id = ? AND position = ?"
#: The tasks of a run, without matrix jobs. The third column is true for a repair task: a pending `when: failure` task.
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
    scope: str
    state: str
    age: int
    confirmed_fence: int | None  # the environment's fence when the deployment was confirmed; None if it was not
    title: str
    run_state: str | None  # None if the run has been removed
    is_rollback: bool
    tests: str | None  # the positions of the tasks that test it, as in ",1,2,"
    repository_id: str | None

    @property
    def key(self) -> TaskKey:
        return TaskKey(self.run_id, self.position, self.task)

    @property
    def place(self) -> EnvironmentKey:
        return EnvironmentKey(self.project, self.environment, self.scope)

    def reason(self, code: ReasonCode, **fields: object) -> Reason:
        """Return a reason for another task's state that names this deployment."""
        return code.of(environment=self.environment, run=self.title, run_id=self.run_id, **fields)


def carry_out(tx: Transaction, command: c.EnvironmentCommand) -> dict[str, object]:
    """Apply a command that changes an environment, or that decides whether waiting deployments may proceed."""
    if isinstance(command, c.PutEnvironment):
        return environment_settings.put(tx, command)
    if isinstance(command, c.DeleteEnvironment):
        environment_settings.delete(tx, command)
    elif isinstance(command, c.FreezeEnvironment):
        environment_settings.freeze(tx, command)
    elif isinstance(command, c.ResumeEnvironment):
        pauses.resume(tx, command)
    else:
        for verdict in command.verdicts:
            _apply(tx, verdict)
    return {}


def _load(tx: Transaction, sql: str, values: tuple[object, ...]) -> _Deployment | None:
    row = tx.db.execute(sql, values).fetchone()
    return None if row is None else _Deployment(*row)


def _apply(tx: Transaction, verdict: c.DeploymentVerdict) -> None:
    """Apply one verdict, unless its deployment awaits none or the environment has changed since it was reached."""
    own = _load(tx, _STALE_OR_QUEUED, (verdict.run_id, verdict.position))
    if own is None:
        return
    # The fence is the log index of the environment's last change. It counts as 0 if the environment does not exist yet.
    fence = tx.db.execute(f"SELECT fence FROM environment WHERE {NAMED}", own.place).fetchone()
    if verdict.fence != (fence[0] if fence else 0):
        return
    if verdict.contents:
        tx.db.execute(_SET_CONTENTS, (verdict.contents, verdict.watched_contents, *own.key.id))
    last = _load(tx, _LAST, own.place)
    # A new environment such as "Prod_EU" is refused as a misspelling if it would avoid the rule of "prod-eu".
    if not verdict.refusal and (misspelt := environment_settings.misspelling(tx, own.place)):
        _refuse(tx, own.key, misspelt)
    # `create` adds a missing environment, and returns a refusal if it cannot.
    elif refusal := verdict.refusal or environment_settings.create(tx, own.place):
        advice = {"problem": verdict.refusal_problem} if verdict.refusal_problem else {}
        _refuse(tx, own.key, ReasonCode.REFUSED.of(message=refusal[: limits.REASON_CHARS_MAX], **advice))
    else:
        _apply_unrefused(tx, own, last, verdict)
    states.settle(tx, own.run_id)  # also queues the jobs of a matrix


def _apply_unrefused(tx: Transaction, own: _Deployment, last: _Deployment | None, verdict: c.DeploymentVerdict) -> None:
    """Cancel, delay or start a deployment that is allowed in its environment."""
    if verdict.superseded:
        if last is not None and _is_too_early_to_supersede(tx, last, own):
            _record_decided(tx, own, _await_first_step(tx, last, own))
        else:
            _supersede(tx, own, verdict)
    elif last is not None and _blocks_rollback(tx, last, own):
        _give_way_to_rollback(tx, last, own)
    elif verdict.problem:
        _postpone(tx, own, verdict.problem)
    else:
        _record_decided(tx, own, _advance(tx, own, last, verdict))


def _record_decided(tx: Transaction, own: _Deployment, state: str) -> None:
    """Store the new `state` of a deployment, which is no longer stale and has no problem."""
    tx.db.execute(_SET, (state, False, "", *own.key.id))


def _postpone(tx: Transaction, own: _Deployment, problem: str) -> None:
    """Keep a deployment stale, because `problem` has prevented the leader from deciding."""
    tx.db.execute(_SET, (own.state, True, problem, *own.key.id))
    if own.state in {DeploymentState.DUE, DeploymentState.QUEUED}:
        deployments.set_wait_reason(tx, own.key, ReasonCode.ORDER_PENDING.of(message=problem))


def _supersede(tx: Transaction, own: _Deployment, verdict: c.DeploymentVerdict) -> None:
    """Cancel a deployment that a newer one has replaced. The reason names the newer one, if it is known."""
    message = verdict.superseded[: limits.REASON_CHARS_MAX]
    newer = _load(tx, _OF_RUN, (verdict.superseded_by, own.environment))
    about = {
        "environment": own.environment,
        "run": newer.title if newer else None,
        "run_id": newer.run_id if newer else None,
    }
    reason = ReasonCode.DEPLOYMENT_SUPERSEDED.of(**about, message=message)
    _stop(tx, own.key, DeploymentState.SUPERSEDED, reason)


def _give_way_to_rollback(tx: Transaction, rollback: _Deployment, own: _Deployment) -> None:
    """Cancel a deployment whose run keeps a rollback from starting. The reason offers a retry, if one is possible."""
    # A retry is as old as its original, so it can follow the rollback if it is newer. Since `HELD_DEPLOYMENTS_SINCE`,
    # a deployment that the rollback's pause has held back can be retried too.
    may_retry = own.age > rollback.age or command_version(tx.db) >= versions.HELD_DEPLOYMENTS_SINCE
    reason = rollback.reason(ReasonCode.ROLLBACK_FIRST, retry=own.run_id if may_retry else None)
    _stop(tx, own.key, DeploymentState.SUPERSEDED, reason)


def _is_too_early_to_supersede(tx: Transaction, last: _Deployment, own: _Deployment) -> bool:
    """Return whether `last` must not supersede `own` yet, because it holds the lock but has not started a step.

    If `last` is cancelled before its first step, it has deployed nothing, and `own` is still needed.
    """
    if own.state == DeploymentState.QUEUED and not last.is_rollback and has_pauses(tx.db):
        # `own` was already waiting for the lock when `last` got it instead. Having been passed over, `own` must not
        # start by itself later, even if `last` is cancelled.
        return False
    is_idle = last.state == DeploymentState.RUNNING and not deployments.has_started(tx.db, last.key)
    # If the run of `last` needs the slot that the run of `own` takes, each would wait for the other forever.
    return is_idle and is_scoped(tx.db) and not _waits_for_slot(tx, last, own)


def _await_first_step(tx: Transaction, last: _Deployment, own: _Deployment) -> str:
    """Make `own` wait until `last` starts a step and supersedes it, and return the state of `own`.

    If the environment is paused, the pause is given as the reason, because it will still apply after `last` has ended.
    """
    if own.state in {DeploymentState.CONFIRMING, DeploymentState.ASKING}:
        return own.state
    kinds = [kind for kind in pauses.holding(tx, own.key) if kind != PauseKind.RESTORE]
    # If `own` is older than `last`, it waits for `last` rather than for the pause. It gets a new verdict as soon as
    # `last` starts a step.
    if kinds and own.age >= last.age and has_pauses(tx.db):
        return _wait_for_pauses(tx, own, kinds)
    return _wait(tx, own, _busy(last))


def _blocks_rollback(tx: Transaction, last: _Deployment, own: _Deployment) -> bool:
    """Return whether a rollback has the lock, but cannot start while the run of `own` waits.

    `own` is then cancelled, even if it is the newer deployment. If the rollback gave way instead, the bad release could
    stay deployed, because `own` may need an approval or never start.
    """
    is_holding = last.is_rollback and last.state == DeploymentState.RUNNING
    return bool(is_holding) and is_scoped(tx.db) and _waits_for_slot(tx, last, own)


def _waits_for_slot(tx: Transaction, holder: _Deployment, own: _Deployment) -> bool:
    """Return whether the run of `holder`, which has the lock, is queued behind the run of `own`."""
    if not is_scoped(tx.db):  # the older rule does not check that the two runs compete for a slot
        return (holder.run_state, own.run_state) == (State.QUEUED, State.RUNNING)
    sql = f"SELECT {WAITS_FOR_SLOT} FROM run, run AS own WHERE run.id = ? AND own.id = ?"
    return bool(tx.db.execute(sql, (holder.run_id, own.run_id)).fetchone()[0])


def _advance(
    tx: Transaction, own: _Deployment, last: _Deployment | None, verdict: c.DeploymentVerdict
) -> DeploymentState:
    """Start a deployment that the leader has allowed, or make it wait. Return the deployment's new state.

    A deployment can wait for four things, in this order: a confirmation that it undoes nothing by mistake, the task's
    approval, the end of a pause, and the environment's lock.
    """
    key = own.key
    held_by = pauses.holding(tx, own.key)  # the kinds of pauses that hold this deployment back
    # The pause after a restore is handled as a doubt that an admin confirms. The other pauses are handled below.
    doubt = _restore_text(own, last) if PauseKind.RESTORE in held_by else verdict.doubt
    is_confirmed = own.confirmed_fence == verdict.fence  # a change to the environment voids a confirmation
    if (doubt or verdict.question) and not is_confirmed:
        _ask_to_confirm(tx, own, doubt, verdict.question)
        return DeploymentState.CONFIRMING
    if own.state == DeploymentState.CONFIRMING:  # another deployment has resolved the uncertain order
        tx.db.execute("DELETE FROM approval WHERE run_id = ? AND position = ?", key.id)
    is_matrix = matrix.is_matrix(tx, key)
    # The message for approvers may be a template. For a matrix, it is read from the job that would be queued first.
    first_to_run = matrix.next_of(tx, *key.id)[0] if is_matrix else key
    if approval_requests.hold_back(tx, key, first_to_run):  # requests the approval, if one is needed and missing
        return DeploymentState.ASKING
    if kinds := [kind for kind in held_by if kind != PauseKind.RESTORE]:
        return _wait_for_pauses(tx, own, kinds)
    if last is not None and last.state == DeploymentState.RUNNING:
        return _wait_for_lock(tx, own, holder=last)
    if own.is_rollback:
        _cancel_tests(tx, own)
    if (tested := _load(tx, _TESTED, own.place)) is not None:  # the tests of an earlier deployment keep the lock
        return _wait(tx, own, _busy(tested))
    _take_lock(tx, own, is_protected=verdict.is_protected)
    if not is_matrix:
        states.queue_task(tx, key)
    return DeploymentState.RUNNING


def _wait_for_lock(tx: Transaction, own: _Deployment, *, holder: _Deployment) -> DeploymentState:
    """Make `own` wait for the lock. If the holder's run in turn waits for the run of `own`, cancel the holder."""
    _wait(tx, own, _busy(holder))
    is_deadlock = _waits_for_slot(tx, holder, own)
    if is_deadlock:
        _stop(tx, holder.key, DeploymentState.SUPERSEDED, own.reason(ReasonCode.DEPLOYMENT_SUPERSEDED))
        states.settle(tx, holder.run_id)
    return DeploymentState.QUEUED


def _cancel_tests(tx: Transaction, rollback: _Deployment) -> None:
    """Cancel the tests that hold the lock, so that a rollback waits only until they have stopped.

    The tests of another repository finish, because nobody has asked to roll that back.
    """
    for tested in [_Deployment(*row) for row in tx.db.execute(_TESTED, rollback.place).fetchall()]:
        if tested.repository_id != rollback.repository_id and command_version(tx.db) >= versions.TEST_WAITS_SINCE:
            continue
        positions = {one.position for one in deployment_tests.unfinished(tx, tested.key)}
        cancellation.cancel_some(tx, tested.run_id, positions, rollback.reason(ReasonCode.TEST_SUPERSEDED))


def _wait(tx: Transaction, own: _Deployment, reason: Reason) -> DeploymentState:
    """Show `reason` on the task of a deployment that must wait, and return the state for the caller to store."""
    deployments.set_wait_reason(tx, own.key, reason)
    return DeploymentState.QUEUED


def _wait_for_pauses(tx: Transaction, own: _Deployment, kinds: list[str]) -> DeploymentState:
    """Make a deployment wait for the end of pauses, and send a notification whenever these change."""
    reason = ReasonCode.ENVIRONMENT_PAUSED.of(environment=own.environment, pauses=kinds, run_id=own.run_id)
    if kinds == [PauseKind.FREEZE]:
        sql = f"SELECT frozen_by, freeze_reason FROM environment WHERE {NAMED}"
        by, comment = tx.db.execute(sql, own.place).fetchone()
        reason = ReasonCode.ENVIRONMENT_FROZEN.of(environment=own.environment, by=by, comment=comment)
    if deployments.set_wait_reason(tx, own.key, reason) and has_pauses(tx.db):
        notices.deployment_paused(tx, own.run_id, ReasonCode.TASK_ENDED.of(task=own.task, cause=reason))
    return DeploymentState.QUEUED


def _ask_to_confirm(tx: Transaction, own: _Deployment, doubt: str, question: str) -> None:
    """Request a confirmation before the deployment starts. An open request is replaced if it is outdated.

    `doubt` says why the deployment may be older than what is deployed, and needs an admin. `question` says what the
    deployment would undo, and on its own needs only a runner.
    """
    advice = f"Approve only if nothing is deploying there, and {own.title} is not older than what is there."
    sentences = [doubt, advice] if doubt else []
    if question:
        sentences.append(question)
    message = shortened(" ".join(sentences), limits.APPROVAL_TEXT_CHARS_MAX)
    # The open request is outdated if its stored message differs from the new one.
    is_outdated = is_scoped(tx.db) and tx.db.execute(_QUESTION, own.key.id).fetchone() != (message,)
    if own.state != DeploymentState.CONFIRMING or is_outdated:
        approval_requests.ask_admin(tx, own.key, message, by=("role:admin" if doubt else "role:runner",))


def _take_lock(tx: Transaction, own: _Deployment, *, is_protected: bool) -> None:
    """Give `own` the environment's lock, add it to the history, and update the deployments and tests that wait."""
    [(begun, protected_repository, may_pass_restore_pause)] = tx.db.execute(
        _BEGIN, (tx.at, is_protected, *own.key.id)
    ).fetchall()
    tx.db.execute(_IDENTIFY_RELEASE, (*own.place, *own.key.id))
    tx.db.execute(_TAKE, (*own.place, tx.index, protected_repository, may_pass_restore_pause))
    tx.db.execute(_TRIM, (*own.place, begun))
    deployments.compare_again(tx, own.place, own.age)  # asks the leader which waiting deployments `own` supersedes
    # The tests of earlier deployments would now test `own` instead.
    for run_id, tests in deployment_tests.take_unfinished(tx, own.place).items():
        cancellation.cancel_unstarted(tx, tests, own.reason(ReasonCode.TEST_SUPERSEDED))
        states.settle(tx, run_id)
    tests_text = deployment_tests.record(tx, own.key)  # stores and returns the column `tests` of `own`
    # In a paused environment, the queued deployments keep the pause as their reason. They need a new verdict, because
    # this may be a rollback that one of them blocks; see `_blocks_rollback`.
    if tx.db.execute(f"SELECT 1 FROM environment WHERE {NAMED} AND {IS_PAUSED}", own.place).fetchone():
        tx.db.execute(f"UPDATE deployment SET is_stale = 1 WHERE {HERE} AND state = 'queued'", own.place)
    else:
        holder = own._replace(tests=tests_text)
        tx.db.execute(_NAME_HOLDER, (*own.place, stored_reason(tx, _busy(holder))))
    deployments.set_wait_reason(tx, own.key, "")  # `own` no longer waits
    tx.has_due_tasks = True  # wakes the leader, which decides on the stale deployments


def _busy(holder: _Deployment) -> Reason:
    return holder.reason(ReasonCode.ENVIRONMENT_BUSY, has_tests=bool(holder.tests))


def _restore_text(own: _Deployment, last: _Deployment | None) -> str:
    new = "The backup has no deployment there (pistage cluster confirm --new-environments ends this question)"
    known = new if last is None else f"The last known deployment is {last.title}"
    return f"The cluster was restored, so later deployments to {own.environment!r} are unknown. {known}."


def _refuse(tx: Transaction, key: TaskKey, reason: Reason) -> None:
    """Fail a task whose deployment was rejected, even if it has `may_fail`.

    Dependent tasks with `when: failure` are skipped, because nothing was changed that needs repair.
    """
    tx.db.execute("UPDATE task SET may_fail = NULL WHERE run_id = ? AND position = ?", key.id)
    _stop(tx, key, DeploymentState.REFUSED, reason)
    rows = tx.db.execute(_TASKS, (key.run_id,)).fetchall()
    dependents = dependents_of([key.name], {name: json.loads(needs) for name, _, _, needs in rows})
    for name, position, is_repair, _ in rows:
        if is_repair and name in dependents:
            why = ReasonCode.AFTER_REFUSED_DEPLOYMENT.of(task=key.name)
            states.end_task(tx, TaskKey(key.run_id, position, name), State.PENDING, State.SKIPPED, why)


def _stop(tx: Transaction, key: TaskKey, how: DeploymentState, reason: Reason) -> None:
    """Stop a task that may not deploy: fail it if `how` is `REFUSED`, and otherwise cancel it.

    The caller must then call `settle`, which updates the run and its pending tasks.
    """
    deployments.note_end(tx, key, how, reason)
    cancellation.cancel_matrix_jobs(tx, key, reason)
    (old,) = tx.db.execute("SELECT state FROM task WHERE run_id = ? AND position = ?", key.id).fetchone()
    states.end_task(tx, key, State(old), State.FAILED if how is DeploymentState.REFUSED else State.CANCELLED, reason)
