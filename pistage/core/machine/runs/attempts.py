"""Applies the events that agents report about attempts, and decides what becomes of a task when its attempt ends.

An attempt is one execution of a task on an agent. `record` applies its events. `end` stores its result, and gives the
task the first of these outcomes that applies:

1. The task fails, because the volumes that it shares with other tasks were lost.
2. It is queued again without using a retry, because the agent returned the attempt before any step started.
3. It waits again, because it polls for a condition with `wait.every`, and the condition is not met yet. Such an attempt
   is a "probe".
4. It is queued again without using a retry, because the Git provider is down and `provider_wait_ms` has not passed.
5. It is retried, because it has retries left for this class of failure, and no effect would be repeated unasked.
6. It finishes with the attempt's result.

A cancelled task is never queued again. A "gang" is a group of tasks that must share one agent.
"""

from __future__ import annotations

import hashlib
import json
import sqlite3
from collections.abc import Sequence
from typing import Any, NamedTuple, assert_never

from pistage.core import codec
from pistage.core import commands as c
from pistage.core.attempt_events import ImageResolved
from pistage.core.changes import AttemptEnded
from pistage.core.failed_steps import failed_step_of
from pistage.core.machine import deployments, task_results, timings
from pistage.core.machine.deployments import pauses
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import TaskKey, Transaction
from pistage.core.machine.placement import images, provider_waits, returned_attempts
from pistage.core.machine.placement.colocation import FATAL_VOLUME_LOSS
from pistage.core.machine.runs import (
    artifacts_and_caches,
    attempt_progress,
    begun_steps,
    cancellation,
    debug_marks,
    holds,
    lost_volumes,
    memory_retries,
    probes,
    queued_tasks,
    splits,
    states,
    summaries,
    waits,
)
from pistage.core.machine.runs import matrix as legs
from pistage.core.machine.runs.cancellation import CANCEL_REASON
from pistage.core.machine.stored_reasons import loaded_reason, stored_reason
from pistage.core.model import Result, State, check_transition
from pistage.core.plans.plan import Backoff, FailureClass, Task
from pistage.core.plans.reuse import ObservedInputs
from pistage.core.reasons import Reason, ReasonCode
from pistage.value import Frozen, replace

_OF_ATTEMPT = """
FROM attempt
JOIN task ON task.run_id = attempt.run_id AND task.position = attempt.position
JOIN run ON run.id = attempt.run_id
WHERE attempt.id = ?
"""
_REPORTED = f"SELECT attempt.fence, attempt.state, attempt.run_id, task.name {_OF_ATTEMPT}"
_STARTING = f"""
SELECT attempt.fence, attempt.state, attempt.run_id, task.name,
EXISTS (SELECT 1 FROM deployment WHERE deployment.run_id = attempt.run_id), {timings.COLUMNS} {_OF_ATTEMPT}
"""
_ENDING = f"""
SELECT attempt.run_id, attempt.position, task.name, task.state, task.failures, task.reuse_state, {CANCEL_REASON},
task.unplaced_at, run.git_event, task.volume_loss, {FATAL_VOLUME_LOSS}, {timings.COLUMNS} {_OF_ATTEMPT}
"""
# Selects a row if nothing can use the result of task ?2 in run ?1. `own` is that task, or its matrix if it is a job.
# Both conditions must hold:
# - EXISTS: a task of its gang was cancelled, or has failed without `may_fail`. The run then cannot pass, and every
#   retry repeats this task too.
# - NOT EXISTS: no pending task is waiting for its success, apart from the task that called its pipeline (`call_of`).
_IS_RESULT_UNUSED = """
SELECT 1 FROM task AS job JOIN task AS own ON own.run_id = ?1 AND own.position = COALESCE(job.leg_of, job.position)
WHERE job.run_id = ?1 AND job.position = ?2
AND EXISTS (SELECT 1 FROM task WHERE run_id = ?1 AND gang = own.gang
  AND (state = 'cancelled'
    OR state IN ('failed', 'lost') AND may_fail IS NULL))
AND NOT EXISTS (SELECT 1 FROM task, json_each(task.needs) AS need
  WHERE task.run_id = ?1 AND task.state = 'pending' AND task.run_when = 'success' AND need.value = own.name
    AND task.position IS NOT own.call_of)
"""
_STEP_RESULTS = "SELECT id, state, failure, exit_code, finished_at FROM step WHERE attempt_id = ? ORDER BY id"
_KEEP_REPORT = """
INSERT INTO test_report (attempt_id, run_id, position, summary) SELECT id, run_id, position, ? FROM attempt WHERE id = ?
"""
# `late` holds the values of the task's runtime expressions. A new row has none.
_KEEP_OUTPUTS = """
INSERT INTO task_values (run_id, position, late, outputs) VALUES (?, ?, '[]', ?)
ON CONFLICT (run_id, position) DO UPDATE SET outputs = excluded.outputs
"""


class _EndingRow(NamedTuple):
    """The task of an attempt that is ending: the columns of `_ENDING` before `timings.COLUMNS`."""

    run_id: str
    position: int
    name: str
    state: str
    failures: str  # JSON: the number of failed attempts by failure class
    reuse_state: str | None  # None if the task has no `reuse`
    cancel_reason: str | None  # None unless the task was cancelled
    unplaced_at: int | None  # since when the attempt has been waiting for capacity on its agent, if it is
    git_event: str | None  # None if the run has no commit
    volume_loss: str | None  # the stored `Reason`, if the volumes that the task shares were lost
    fatal_volume_loss: str | None  # the same, but None for cleanup work that runs without the volumes

    @property
    def has_reuse(self) -> bool:
        return self.reuse_state is not None


class _EndedAttempt(Frozen):
    """An attempt whose result is stored, and whose task awaits its outcome."""

    id: str
    key: TaskKey
    result: Result
    cancel_reason: str | None  # None unless the task was cancelled
    failures: dict[str, int]  # the task's failed attempts by failure class; `_retry_if_allowed` adds this one


def record(tx: Transaction, command: c.RecordEvents) -> dict[str, object]:
    """Apply the events that agents report about their attempts, such as the start or result of a step.

    Repeated events have no effect. An event is rejected if its attempt is unknown or lost, or if its fencing token is
    outdated. The result lists such attempts under `refused`, and the agent must stop and remove them.

    Under `digests`, the result lists the image digests that all jobs of a matrix must use, as (attempt, image name,
    digest).
    """
    refused: dict[str, None] = {}  # an ordered set of attempt ids
    digests: list[tuple[str, str, str]] = []
    for event in command.events:
        is_start = isinstance(event, c.StepStarted)
        row = tx.db.execute(_STARTING if is_start else _REPORTED, (event.attempt_id,)).fetchone()
        if row is None:
            refused[event.attempt_id] = None
            continue
        fence, state, run_id, task, *start_columns = row  # only `_STARTING` selects further columns
        if fence != event.fence or state == State.LOST:
            refused[event.attempt_id] = None
        elif isinstance(event, ImageResolved) and event.is_shared and not State(state).is_terminal:
            digests.append((event.attempt_id, event.name, images.record_image(tx, event)))
        elif not State(state).is_terminal:
            _apply_event(tx, event, run_id=run_id, task=task)
            if is_start:
                has_deployments, *timing_columns = start_columns
                timings.note_step(tx, timing_columns)
                if has_deployments:
                    deployments.note_step(tx, event.attempt_id)
    result: dict[str, object] = {"refused": list(refused)}
    if digests:
        result["digests"] = digests
    return result


def end(
    tx: Transaction,
    attempt_id: str,
    result: Result,
    *,
    at: int | None = None,
    outputs: str = "",
    observed: ObservedInputs | None = None,
    is_returned: bool = False,
    provider_wait_ms: int = 0,
    problem: str = "",
    has_unknown_steps: bool = False,
) -> None:
    """Finish a running attempt, and give its task an outcome. The event `Finished` documents the keyword arguments."""
    row, timing_columns = _load_ending(tx.db, attempt_id)
    key = TaskKey(row.run_id, row.position, row.name)
    cancel_reason = row.cancel_reason
    timings.note_end(tx, timing_columns, at or tx.at)
    if row.unplaced_at is not None:
        attempt_progress.end_wait_for_capacity(tx, attempt_id)
    # A failed attempt invalidates the task's reusable results, unless the task itself is not to blame.
    is_blameless = is_returned or bool(provider_wait_ms)
    if row.has_reuse and not is_blameless:
        task_results.note_attempt(tx, key, result.state, observed)
    _store_result(tx, attempt_id, result, at or tx.at)
    failures = json.loads(row.failures)
    attempt = _EndedAttempt(id=attempt_id, key=key, result=result, cancel_reason=cancel_reason, failures=failures)

    if row.volume_loss and _fails_for_volumes(tx, key, result, is_fatal=bool(row.fatal_volume_loss)):
        states.end_task(tx, key, State(row.state), State.FAILED, Reason.load(row.volume_loss))
        states.settle(tx, key.run_id, [key.position])
        return  # outcome 1

    # The return is refused if a step has started, or if the task was returned too often.
    if is_returned and (queue_times := returned_attempts.mark_returned(tx, key, attempt_id, result)) is not None:
        if cancel_reason is None:
            _queue_returned(tx, attempt, *queue_times)
            return  # outcome 2
        attempt = replace(attempt, result=Result(state=State.CANCELLED, reason=cancel_reason))

    if cancel_reason is None and probes.wait_again(tx, key, result):
        return  # outcome 3

    timeout_reason: Reason | None = None
    if (provider_wait := _provider_wait_of(tx, attempt, provider_wait_ms)) is not None:
        deadline, tries = provider_wait
        if tx.at < deadline:
            _wait_for_provider(tx, attempt, deadline, tries)
            return  # outcome 4
        # The provider stayed down until the deadline, so the task fails without a retry.
        cause = _reason_of(tx, attempt)
        timeout_reason = ReasonCode.PROVIDER_TIMEOUT.of(timeout_s=provider_wait_ms / 1000, cause=cause)
    elif _retry_if_allowed(tx, attempt, has_unknown_steps=has_unknown_steps):
        return  # outcome 5

    _store_for_later_tasks(tx, attempt, row, outputs, observed)
    reason = timeout_reason or _reason_of(tx, attempt, problem=problem)
    states.end_task(tx, key, State(row.state), attempt.result.state, reason)  # outcome 6
    _advance_run(tx, key, attempt.result)


def add_notes(tx: Transaction, run_id: str, notes: tuple[str, ...]) -> None:
    """Add user-visible notes to a run, skipping those that it already has."""
    if notes:
        (text,) = tx.db.execute("SELECT notes FROM run WHERE id = ?", (run_id,)).fetchone()
        known = json.loads(text)
        merged = known + [note for note in notes if note not in known]
        tx.db.execute("UPDATE run SET notes = ? WHERE id = ?", (json.dumps(merged, ensure_ascii=False), run_id))


def live_attempts_of(db: sqlite3.Connection, agent_id: str) -> list[str]:
    """Return the ids of an agent's unfinished attempts, oldest first."""
    rows = db.execute(
        "SELECT id FROM attempt WHERE agent_id = ? AND state IN ('queued', 'running') ORDER BY id", (agent_id,)
    )
    return [attempt_id for (attempt_id,) in rows]


# --- events ---


def _apply_event(tx: Transaction, event: c.AttemptEvent, *, run_id: str, task: str) -> None:
    match event:
        case c.Accepted():
            _accept(tx, event, run_id, task)
        case c.AttemptWaits():
            attempt_progress.note_wait(tx, event, run_id, task)
        case ImageResolved():
            images.record_image(tx, event)
        case c.StepStarted():
            attempt_progress.start_step(tx, event, run_id, task)
        case c.StepHeld():
            holds.begin(tx, event, run_id=run_id, task=task)
        case c.HoldEnded():
            holds.end(tx, event)
        case c.ShellOpened():
            debug_marks.add_debugger(tx, event.by, run_id=run_id, task=task, step=event.step)
        case c.StepFinished():
            attempt_progress.finish_step(tx, event, run_id, task)
        case c.ArtifactStored():
            artifacts_and_caches.store_artifact(tx, event, run_id=run_id, task=task)
        case c.CacheStored():
            artifacts_and_caches.store_cache(tx, event, run_id=run_id)
        case c.Finished():
            _finish(tx, event, run_id, task)
        case _:
            assert_never(event)


def _accept(tx: Transaction, event: c.Accepted, run_id: str, task: str) -> None:
    changed = tx.db.execute(
        "UPDATE attempt SET state = 'running', runtime = ?, started_at = ? WHERE id = ? AND state = 'queued'",
        (event.runtime, event.at, event.attempt_id),
    )
    if changed.rowcount == 0:
        return
    add_notes(tx, run_id, event.notes)
    tx.record(
        run_id, "attempt_accepted", task=task, attempt=event.attempt_id, runtime=event.runtime, notes=list(event.notes)
    )


def _finish(tx: Transaction, event: c.Finished, run_id: str, task: str) -> None:
    add_notes(tx, run_id, event.notes)
    if event.notes and command_version(tx.db) >= 4:  # older masters would assign different ids to later events
        tx.record(run_id, "attempt_noted", task=task, attempt=event.attempt_id, notes=list(event.notes))
    attempt_progress.add_phases(tx, event)
    if event.reports:
        tx.db.execute(_KEEP_REPORT, (event.reports, event.attempt_id))
    if event.summary is not None:
        summaries.store(tx, event.attempt_id, event.summary)
    if event.share is not None:  # this job's share of a `split`: its durations, and what a retry must run
        splits.note_report(tx, event.attempt_id, event.share)
    if event.missing_volume:
        (gang,) = tx.db.execute(f"SELECT task.gang {_OF_ATTEMPT}", (event.attempt_id,)).fetchone()
        lost_volumes.lose(tx, run_id, [gang], ReasonCode.VOLUME_REMOVED.of(volume=event.missing_volume))
        states.settle(tx, run_id)
    end(
        tx,
        event.attempt_id,
        event.result,
        at=event.at,
        outputs=event.outputs,
        observed=event.observed,
        is_returned=event.is_returned or bool(event.missing_volume),
        provider_wait_ms=event.provider_wait_ms if event.result.failure is FailureClass.PULL else 0,
        problem=event.problem,
        has_unknown_steps=event.has_unknown_steps,
    )


# --- the end of an attempt ---


def _load_ending(db: sqlite3.Connection, attempt_id: str) -> tuple[_EndingRow, Sequence[Any]]:
    """Return the task of an attempt that is ending, and the attempt's `timings.COLUMNS`."""
    columns = db.execute(_ENDING, (attempt_id,)).fetchone()
    count = len(_EndingRow._fields)
    return _EndingRow(*columns[:count]), columns[count:]


def _store_result(tx: Transaction, attempt_id: str, result: Result, at: int) -> None:
    """Store an attempt's result. Steps that still run get the same state, except that they never count as succeeded."""
    tx.db.execute(
        "UPDATE attempt SET state = ?, failure = ?, exit_code = ?, reason = ?, finished_at = ?"
        " WHERE id = ? AND state IN ('queued', 'running')",
        (result.state, result.failure, result.exit_code, result.reason, at, attempt_id),
    )
    tx.db.execute(
        "UPDATE step SET state = ?, reason = ?, finished_at = ? WHERE attempt_id = ? AND state = 'running'",
        (State.LOST if result.state is State.SUCCEEDED else result.state, result.reason, at, attempt_id),
    )
    holds.end_with_attempt(tx, attempt_id)
    tx.changes.append(AttemptEnded(attempt_id))


def _fails_for_volumes(tx: Transaction, key: TaskKey, result: Result, *, is_fatal: bool) -> bool:
    """Return whether the loss of its volumes fails a task.

    The loss is fatal for every task except cleanup work, which runs even without the files. A success of such a task
    is unreliable, so it becomes a failure if another task or the run's result could depend on it.
    """
    if is_fatal:
        return result.state is not State.CANCELLED
    return result.state is State.SUCCEEDED and not tx.db.execute(_IS_RESULT_UNUSED, key.id).fetchone()


def _queue_returned(tx: Transaction, attempt: _EndedAttempt, ready_at: int, not_before: int) -> None:
    """Queue a task again whose attempt the agent has returned. It may not be scheduled until `not_before`.

    `ready_at` is the task's original value, so that its `queue_timeout` does not restart.
    """
    _queue_again(tx, attempt, ready_at, is_returned=True)
    queued_tasks.announce(tx, *attempt.key.id, not_before=not_before)


def _provider_wait_of(tx: Transaction, attempt: _EndedAttempt, provider_wait_ms: int) -> tuple[int, int] | None:
    """Return the deadline of a task's wait for its Git provider and the tries so far, or None if it may not wait.

    `provider_wait_ms` is 0 unless the Git provider failed the attempt.
    """
    if not provider_wait_ms or attempt.cancel_reason is not None or probes.is_overdue(tx, attempt.key):
        return None
    task = _load_task(tx.db, attempt.key)
    if task is not None and task.limits_repeats and begun_steps.has_reported_step(tx.db, attempt.id):
        return None
    return provider_waits.deadline_and_tries(tx, attempt.key, attempt.id, provider_wait_ms)


def _wait_for_provider(tx: Transaction, attempt: _EndedAttempt, deadline: int, tries: int) -> None:
    """Queue a task again during an outage of its Git provider. `tries` counts its earlier attempts in this outage."""
    (gang,) = tx.db.execute(f"SELECT task.gang {_OF_ATTEMPT}", (attempt.id,)).fetchone()
    returned_attempts.release(tx, attempt.key, attempt.id, gang)  # marks the attempt as returned, as in outcome 2
    ready_at = min(deadline, tx.at + _delay_ms(provider_waits.BACKOFF, tries, attempt.id))
    _queue_again(tx, attempt, ready_at, provider_deadline=deadline, is_returned=True)
    queued_tasks.announce(tx, *attempt.key.id)


def _retry_if_allowed(tx: Transaction, attempt: _EndedAttempt, *, has_unknown_steps: bool) -> bool:
    """Count an attempt's failure, and retry its task if it has retries left. Return whether it is retried."""
    key = attempt.key
    failure = attempt.result.failure
    if failure is None:
        return False
    attempt.failures[failure] = attempt.failures.get(failure, 0) + 1
    task = _load_task(tx.db, key)
    limits_repeats = task is not None and task.limits_repeats
    may_have_effects = limits_repeats and _may_have_begun(tx.db, attempt.id, has_unknown_steps=has_unknown_steps)
    # A lost attempt that may have changed an environment pauses that environment.
    is_lost = attempt.result.state is State.LOST
    has_paused_environment = is_lost and pauses.note_loss(tx, attempt.id, may_have_begun=may_have_effects)
    if attempt.cancel_reason is not None or has_paused_environment or task is None:
        return False
    if may_have_effects and not task.may_repeat_steps_after(failure):
        return False
    if task.wait and probes.is_overdue(tx, key):
        return False
    if attempt.failures[failure] > task.retry.limits.get(failure, 0):
        return False

    earlier_failures = sum(attempt.failures.values()) - 1
    ready_at = tx.at + _delay_ms(task.retry.backoff, earlier_failures, attempt.id)
    raised_memory = memory_retries.raise_limit(tx, key, task) if failure is FailureClass.OOM else None
    _queue_again(tx, attempt, ready_at, memory_bytes=raised_memory)
    queued_tasks.announce(tx, key.run_id, key.position)
    return True


def _may_have_begun(db: sqlite3.Connection, attempt_id: str, *, has_unknown_steps: bool) -> bool:
    if begun_steps.has_reported_step(db, attempt_id):
        return True
    return has_unknown_steps and begun_steps.was_free_to_begin(db, attempt_id)


def _queue_again(
    tx: Transaction,
    attempt: _EndedAttempt,
    ready_at: int,
    *,
    provider_deadline: int | None = None,
    memory_bytes: int | None = None,
    is_returned: bool = False,
) -> None:
    """Queue a running task for its next attempt. `memory_bytes` is its new memory limit, if that was raised.

    The caller must then hand the task to the scheduler with `queued_tasks.announce`.
    """
    key = attempt.key
    check_transition(str(key), State.RUNNING, State.QUEUED)
    (number,) = tx.db.execute("SELECT attempts FROM task WHERE run_id = ? AND position = ?", key.id).fetchone()
    cause = _reason_of(tx, attempt) or Reason.load("")  # a `Reason` with an empty message
    reason = ReasonCode.RETRYING.of(attempt=number, cause=cause)
    if provider_deadline is not None:
        reason = ReasonCode.WAITS_FOR_PROVIDER.of(until=waits.time_text(provider_deadline), cause=cause)
    tx.db.execute(
        "UPDATE task SET state = 'queued', reason = ?, ready_at = ?, failures = ?"
        " WHERE run_id = ? AND position = ? AND state = 'running'",
        (stored_reason(tx, reason), ready_at, json.dumps(attempt.failures, sort_keys=True), *key.id),
    )
    optional_fields = {"is_returned": True} if is_returned else {}
    tx.record(
        key.run_id,
        "task_retried",
        task=key.name,
        attempt=attempt.id,
        failure=attempt.result.failure,
        reason=stored_reason(tx, cause),
        ready_at=ready_at,
        memory_bytes=memory_bytes,
        **optional_fields,
    )


def _delay_ms(backoff: Backoff, number: int, attempt_id: str) -> int:
    """Return the exponential backoff, with jitter, before the retry `number`. The first retry has the number 0."""
    delay_s = min(backoff.initial_s, backoff.max_s)
    for _ in range(min(number, 64)):  # avoids pow(), whose last bit differs between platforms
        delay_s = min(delay_s * backoff.factor, backoff.max_s)
    # The jitter must be the same on every master, so derive it from the attempt id, which has 80 random bits.
    share = int.from_bytes(hashlib.sha256(attempt_id.encode()).digest()[:4], "big") / 2**32
    deviation = 2 * share - 1  # between -1 and 1
    return round(1000 * delay_s * (1 + backoff.jitter * deviation))


def _store_for_later_tasks(
    tx: Transaction, attempt: _EndedAttempt, row: _EndingRow, outputs: str, observed: ObservedInputs | None
) -> None:
    """Store a finished task's outputs, and record its result for the `reuse` and `paths` of later runs."""
    state = attempt.result.state
    if outputs:
        tx.db.execute(_KEEP_OUTPUTS, (*attempt.key.id, outputs))
    if row.has_reuse:
        task_results.note_end(tx, attempt.key, state, observed)
    if row.git_event is not None and state is State.SUCCEEDED:
        task_results.note_pass(tx, attempt.key)


def _advance_run(tx: Transaction, key: TaskKey, result: Result) -> None:
    """Update the rest of the run after a task has finished."""
    if not _advance_matrix(tx, key, result):
        states.settle(tx, key.run_id, [key.position])  # queues or skips the dependent tasks
    if result.state in {State.FAILED, State.LOST}:
        cancellation.cancel_other_items(tx, key)


def _advance_matrix(tx: Transaction, key: TaskKey, result: Result) -> bool:
    """Queue the next jobs of a matrix after one job has finished, and return whether the matrix continues.

    True means that the caller need not update the rest of the run. Return False if the finished task is not a matrix
    job, or was the last unfinished job. If the job failed and the matrix has `fail_fast`, cancel the other jobs and
    return False.
    """
    found = legs.matrix_of(tx, key)
    if found is None:
        return False
    matrix, fails_fast, has_unfinished_jobs = found
    if not has_unfinished_jobs:
        return False
    if fails_fast and result.state in {State.FAILED, State.LOST}:
        cancellation.cancel_matrix_jobs(tx, matrix, ReasonCode.FAIL_FAST.of(job=key.name))
        return False
    for leg in legs.next_of(tx, key.run_id, matrix.position):
        states.queue_task(tx, leg)
    waits.park_if_idle(tx, key.run_id)  # if the run now only waits, free its slot in its queue
    return True


def _reason_of(tx: Transaction, attempt: _EndedAttempt, *, problem: str = "") -> Reason | str:
    """Return the reason that an attempt's result gives its task: the cancellation, or else the failure and its step."""
    result = attempt.result
    cancel_reason = attempt.cancel_reason
    if not result.reason:
        return ""
    if result.state is State.CANCELLED and cancel_reason:
        cancelled = loaded_reason(tx.db, cancel_reason)
        agent_message = {} if result.reason == cancel_reason else {"message": result.reason}
        return Reason(cancelled.code, {**cancelled.fields, **agent_message})
    ended = {"failure": result.failure, "exit_code": result.exit_code}
    step = None
    task = _load_task(tx.db, attempt.key) if result.failure else None
    if task:
        cursor = tx.db.execute(_STEP_RESULTS, (attempt.id,))
        rows = [sqlite3.Row(cursor, tuple(row)) for row in cursor]  # `failed_step_of` reads the columns by name
        step = failed_step_of(task, ended, {row["id"]: row for row in rows})
    advice = {"problem": problem} if problem and result.failure is FailureClass.REFUSED else {}
    return ReasonCode.ATTEMPT_ENDED.of(message=result.reason, step=step.id if step else None, **ended, **advice)


def _load_task(db: sqlite3.Connection, key: TaskKey) -> Task | None:
    # `legs.SPEC` is the task's plan. A matrix job without a plan of its own uses that of its matrix.
    (spec,) = db.execute(f"SELECT {legs.SPEC} FROM task WHERE run_id = ? AND position = ?", key.id).fetchone()
    task: Task | None = codec.from_json_or_none(Task, spec)  # a task with a corrupt plan is not retried
    return task
