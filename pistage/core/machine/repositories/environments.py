"""Applies the leader's verdicts on waiting deployments: each one stops, keeps waiting, or starts.

A deployment is a task that deploys to an environment. It needs the environment's lock, so only one runs there at a
time. It passes through these states, and skips those that do not apply:

    DUE          It waits for its first verdict.
    CONFIRMING   A person must confirm that it undoes nothing by mistake.
    ASKING       Its task waits for an approval.
    QUEUED       It waits for the lock, or for the end of a pause.
    RUNNING      It has the lock.

A pause holds back an environment's deployments after a freeze by an admin, a rollback, a lost attempt, or a restore
from a backup. A waiting deployment is marked stale when it needs a new verdict.

The tests of a deployment are the later tasks that may use what it has deployed, such as a smoke test. A test that has
begun keeps the lock. A test that has not begun is cancelled when the next deployment starts.

Throughout, `own` is the deployment that the verdict is about, and `last` is the one that took the lock most recently.

All masters must compute the same state, so a rule applies only once all of them support it. `command_version`,
`is_scoped` and `has_pauses` check that. They say nothing about any one environment.
"""

from __future__ import annotations

import json
from typing import Final

from pistage.core import commands as c
from pistage.core import limits
from pistage.core.commands import versions
from pistage.core.machine import deployment_tests, deployments, notices
from pistage.core.machine.deployments import pauses
from pistage.core.machine.environment_scopes import HERE, NAMED, has_pauses, is_scoped
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import TaskKey, Transaction
from pistage.core.machine.repositories import deployment_records, environment_settings
from pistage.core.machine.repositories.deployment_records import DeploymentRecord
from pistage.core.machine.repositories.environment_settings import IS_PAUSED
from pistage.core.machine.runs import approval_requests, cancellation, matrix, states
from pistage.core.model import State
from pistage.core.plans.dependents import dependents_of
from pistage.core.reasons import Reason, ReasonCode
from pistage.core.repositories.environments import DeploymentState, PauseKind
from pistage.core.values.nodes import shortened
from pistage.core.values.stable_unicode import stable_repr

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


def _apply(tx: Transaction, verdict: c.DeploymentVerdict) -> None:
    """Apply one verdict, unless its deployment awaits none or the environment has changed since it was reached."""
    own = deployment_records.load_awaiting_verdict(tx, verdict.run_id, verdict.position)
    if own is None:
        return
    # The fence is the log index of the environment's last change. It counts as 0 if the environment does not exist yet.
    fence = tx.db.execute(f"SELECT fence FROM environment WHERE {NAMED}", own.place).fetchone()
    if verdict.fence != (fence[0] if fence else 0):
        return
    if verdict.contents:
        deployment_records.store_contents(tx, own, verdict.contents, verdict.watched_contents)
    last = deployment_records.load_last_started(tx, own.place)
    # A new environment such as "Prod_EU" is refused as a misspelling if it would avoid the rule of "prod-eu".
    if not verdict.refusal and (misspelt := environment_settings.misspelling(tx, own.place)):
        _refuse(tx, own.key, misspelt)
    # `create` adds a missing environment, and returns a refusal if it cannot.
    elif refusal := verdict.refusal or environment_settings.create(tx, own.place):
        advice = {"problem": verdict.refusal_problem} if verdict.refusal_problem else {}
        _refuse(tx, own.key, ReasonCode.REFUSED.of(message=refusal[: limits.REASON_CHARS_MAX], **advice))
    else:
        _apply_allowed(tx, own, last, verdict)
    states.settle(tx, own.run_id)  # also queues the jobs of a matrix


def _apply_allowed(
    tx: Transaction, own: DeploymentRecord, last: DeploymentRecord | None, verdict: c.DeploymentVerdict
) -> None:
    """Cancel, delay or start a deployment that is allowed in its environment."""
    if verdict.superseded:
        if last is not None and _is_too_early_to_supersede(tx, last, own):
            deployment_records.store_decision(tx, own, _await_first_step(tx, last, own))
        else:
            _supersede(tx, own, verdict)
    elif last is not None and _blocks_rollback(tx, last, own):
        _give_way_to_rollback(tx, last, own)
    elif verdict.problem:
        _postpone(tx, own, verdict.problem)
    else:
        deployment_records.store_decision(tx, own, _advance(tx, own, last, verdict))


def _postpone(tx: Transaction, own: DeploymentRecord, problem: str) -> None:
    """Keep a deployment stale, because `problem` has prevented the leader from deciding."""
    deployment_records.store_problem(tx, own, problem)
    if own.state in {DeploymentState.DUE, DeploymentState.QUEUED}:
        deployments.set_wait_reason(tx, own.key, ReasonCode.ORDER_PENDING.of(message=problem))


def _supersede(tx: Transaction, own: DeploymentRecord, verdict: c.DeploymentVerdict) -> None:
    """Cancel a deployment that a newer one has replaced. The reason names the newer one, if it is known."""
    message = verdict.superseded[: limits.REASON_CHARS_MAX]
    newer = deployment_records.load_of_run(tx, verdict.superseded_by, own.environment)
    about = {
        "environment": own.environment,
        "run": newer.title if newer else None,
        "run_id": newer.run_id if newer else None,
    }
    reason = ReasonCode.DEPLOYMENT_SUPERSEDED.of(**about, message=message)
    _stop(tx, own.key, DeploymentState.SUPERSEDED, reason)


def _give_way_to_rollback(tx: Transaction, rollback: DeploymentRecord, own: DeploymentRecord) -> None:
    """Cancel a deployment whose run keeps a rollback from starting. The reason offers a retry, if one is possible."""
    # A retry is as old as its original, so it can follow the rollback if it is newer. Since `HELD_DEPLOYMENTS_SINCE`,
    # a deployment that the rollback's pause has held back can be retried too.
    may_retry = own.age > rollback.age or command_version(tx.db) >= versions.HELD_DEPLOYMENTS_SINCE
    reason = rollback.reason(ReasonCode.ROLLBACK_FIRST, retry=own.run_id if may_retry else None)
    _stop(tx, own.key, DeploymentState.SUPERSEDED, reason)


def _is_too_early_to_supersede(tx: Transaction, last: DeploymentRecord, own: DeploymentRecord) -> bool:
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


def _await_first_step(tx: Transaction, last: DeploymentRecord, own: DeploymentRecord) -> str:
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
    return _wait(tx, own, _busy_reason(last))


def _blocks_rollback(tx: Transaction, last: DeploymentRecord, own: DeploymentRecord) -> bool:
    """Return whether a rollback has the lock, but cannot start while the run of `own` waits.

    `own` is then cancelled, even if it is the newer deployment. If the rollback gave way instead, the bad release could
    stay deployed, because `own` may need an approval or never start.
    """
    is_holding = last.is_rollback and last.state == DeploymentState.RUNNING
    return bool(is_holding) and is_scoped(tx.db) and _waits_for_slot(tx, last, own)


def _waits_for_slot(tx: Transaction, holder: DeploymentRecord, own: DeploymentRecord) -> bool:
    """Return whether the run of `holder`, which has the lock, is queued behind the run of `own`."""
    if not is_scoped(tx.db):  # the older rule does not check that the two runs compete for a slot
        return (holder.run_state, own.run_state) == (State.QUEUED, State.RUNNING)
    sql = f"SELECT {WAITS_FOR_SLOT} FROM run, run AS own WHERE run.id = ? AND own.id = ?"
    return bool(tx.db.execute(sql, (holder.run_id, own.run_id)).fetchone()[0])


def _advance(
    tx: Transaction, own: DeploymentRecord, last: DeploymentRecord | None, verdict: c.DeploymentVerdict
) -> DeploymentState:
    """Start a deployment that the leader has allowed, or make it wait. Return the deployment's new state.

    A deployment can wait for four things, in this order: a confirmation that it undoes nothing by mistake, the task's
    approval, the end of a pause, and the environment's lock.
    """
    key = own.key
    pause_kinds = pauses.holding(tx, own.key)
    # The pause after a restore is handled as a doubt that an admin confirms. The other pauses are handled below.
    doubt = _doubt_after_restore(own, last) if PauseKind.RESTORE in pause_kinds else verdict.doubt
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
    if kinds := [kind for kind in pause_kinds if kind != PauseKind.RESTORE]:
        return _wait_for_pauses(tx, own, kinds)
    if last is not None and last.state == DeploymentState.RUNNING:
        return _wait_for_lock(tx, own, holder=last)
    if own.is_rollback:
        _cancel_tests(tx, own)
    under_test = deployment_records.load_first_under_test(tx, own.place)
    if under_test is not None:
        return _wait(tx, own, _busy_reason(under_test))
    _take_lock(tx, own, is_protected=verdict.is_protected)
    if not is_matrix:
        states.queue_task(tx, key)
    return DeploymentState.RUNNING


def _wait_for_lock(tx: Transaction, own: DeploymentRecord, *, holder: DeploymentRecord) -> DeploymentState:
    """Make `own` wait for the lock. If the holder's run in turn waits for the run of `own`, cancel the holder."""
    _wait(tx, own, _busy_reason(holder))
    is_deadlock = _waits_for_slot(tx, holder, own)
    if is_deadlock:
        _stop(tx, holder.key, DeploymentState.SUPERSEDED, own.reason(ReasonCode.DEPLOYMENT_SUPERSEDED))
        states.settle(tx, holder.run_id)
    return DeploymentState.QUEUED


def _cancel_tests(tx: Transaction, rollback: DeploymentRecord) -> None:
    """Cancel the tests that hold the lock, so that a rollback waits only until they have stopped.

    The tests of another repository finish, because nobody has asked to roll that back.
    """
    for tested in deployment_records.load_all_under_test(tx, rollback.place):
        if tested.repository_id != rollback.repository_id and command_version(tx.db) >= versions.TEST_WAITS_SINCE:
            continue
        positions = {test.position for test in deployment_tests.unfinished(tx, tested.key)}
        cancellation.cancel_some(tx, tested.run_id, positions, rollback.reason(ReasonCode.TEST_SUPERSEDED))


def _wait(tx: Transaction, own: DeploymentRecord, reason: Reason) -> DeploymentState:
    """Show `reason` on the task of a deployment that must wait, and return the state for the caller to store."""
    deployments.set_wait_reason(tx, own.key, reason)
    return DeploymentState.QUEUED


def _wait_for_pauses(tx: Transaction, own: DeploymentRecord, kinds: list[str]) -> DeploymentState:
    """Make a deployment wait for the end of pauses, and send a notification whenever these change."""
    reason = ReasonCode.ENVIRONMENT_PAUSED.of(environment=own.environment, pauses=kinds, run_id=own.run_id)
    if kinds == [PauseKind.FREEZE]:
        sql = f"SELECT frozen_by, freeze_reason FROM environment WHERE {NAMED}"
        by, comment = tx.db.execute(sql, own.place).fetchone()
        reason = ReasonCode.ENVIRONMENT_FROZEN.of(environment=own.environment, by=by, comment=comment)
    if deployments.set_wait_reason(tx, own.key, reason) and has_pauses(tx.db):
        notices.deployment_paused(tx, own.run_id, ReasonCode.TASK_ENDED.of(task=own.task, cause=reason))
    return DeploymentState.QUEUED


def _ask_to_confirm(tx: Transaction, own: DeploymentRecord, doubt: str, question: str) -> None:
    """Request a confirmation before the deployment starts. An open request is replaced if it is outdated.

    `doubt` says why the deployment may be older than what is deployed, and needs an admin. `question` says what the
    deployment would undo, and on its own needs only a runner.
    """
    advice = f"Approve only if nothing is deploying there, and {own.title} is not older than what is there."
    sentences = [doubt, advice] if doubt else []
    if question:
        sentences.append(question)
    message = shortened(" ".join(sentences), limits.APPROVAL_TEXT_CHARS_MAX)
    stored_message_sql = "SELECT message FROM approval WHERE run_id = ? AND position = ?"
    is_outdated = is_scoped(tx.db) and tx.db.execute(stored_message_sql, own.key.id).fetchone() != (message,)
    if own.state != DeploymentState.CONFIRMING or is_outdated:
        approval_requests.ask_admin(tx, own.key, message, by=("role:admin" if doubt else "role:runner",))


def _take_lock(tx: Transaction, own: DeploymentRecord, *, is_protected: bool) -> None:
    """Give `own` the environment's lock, add it to the history, and update the deployments and tests that wait."""
    start = deployment_records.add_to_history(tx, own, is_protected=is_protected)
    _identify_release(tx, own)
    deployment_records.mark_locked(tx, own.place, start)
    deployment_records.trim_history(tx, own.place, start.number)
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
        deployment_records.set_reason_of_queued(tx, own.place, _busy_reason(own._replace(tests=tests_text)))
    deployments.set_wait_reason(tx, own.key, "")  # `own` no longer waits
    tx.has_due_tasks = True  # wakes the leader, which decides on the stale deployments


def _identify_release(tx: Transaction, own: DeploymentRecord) -> None:
    """Give a starting deployment the `release` of the latest one with the same contents, or else a new release.

    Only the recent deployments and those retained for rollbacks (`is_kept`) are compared. Without a match, a rollback
    keeps its release. Nothing changes if the contents are unknown.
    """
    # In `HERE`, ?1 to ?3 are the key of the environment.
    sql = f"""
    UPDATE deployment AS own SET release = COALESCE((
      SELECT release FROM deployment WHERE {HERE} AND contents = own.contents AND begun < own.begun
      AND (is_kept OR begun >= own.begun - {limits.DEPLOYMENTS_KEPT}) ORDER BY begun DESC LIMIT 1),
      IIF(is_rollback, release, id))
    WHERE run_id = ?4 AND position = ?5 AND contents != ''
    """
    tx.db.execute(sql, (*own.place, *own.key.id))


def _busy_reason(holder: DeploymentRecord) -> Reason:
    return holder.reason(ReasonCode.ENVIRONMENT_BUSY, has_tests=bool(holder.tests))


def _doubt_after_restore(own: DeploymentRecord, last: DeploymentRecord | None) -> str:
    new = "The backup has no deployment there (pistage cluster confirm --new-environments ends this question)"
    known = new if last is None else f"The last known deployment is {last.title}"
    return f"The cluster was restored, so later deployments to {stable_repr(own.environment)} are unknown. {known}."


def _refuse(tx: Transaction, key: TaskKey, reason: Reason) -> None:
    """Fail a task whose deployment was rejected, even if it has `may_fail`.

    Dependent tasks with `when: failure` are skipped, because nothing was changed that needs repair.
    """
    tx.db.execute("UPDATE task SET may_fail = NULL WHERE run_id = ? AND position = ?", key.id)
    _stop(tx, key, DeploymentState.REFUSED, reason)
    sql = """
    SELECT name, position, state = 'pending' AND run_when = 'failure', needs FROM task
    WHERE run_id = ? AND leg_of IS NULL ORDER BY position
    """  # matrix jobs (`leg_of`) are left out
    rows = tx.db.execute(sql, (key.run_id,)).fetchall()
    dependents = dependents_of([key.name], {name: json.loads(needs) for name, _, _, needs in rows})
    for name, position, is_repair, _ in rows:
        if is_repair and name in dependents:
            why = ReasonCode.AFTER_REFUSED_DEPLOYMENT.of(task=key.name)
            states.end_task(tx, TaskKey(key.run_id, position, name), State.PENDING, State.SKIPPED, why)


def _stop(tx: Transaction, key: TaskKey, end_state: DeploymentState, reason: Reason) -> None:
    """Stop a task that may not deploy: fail it if `end_state` is `REFUSED`, and otherwise cancel it.

    The caller must then call `settle`, which updates the run and its pending tasks.
    """
    deployments.note_end(tx, key, end_state, reason)
    cancellation.cancel_matrix_jobs(tx, key, reason)
    (old,) = tx.db.execute("SELECT state FROM task WHERE run_id = ? AND position = ?", key.id).fetchone()
    states.end_task(
        tx, key, State(old), State.FAILED if end_state is DeploymentState.REFUSED else State.CANCELLED, reason
    )
