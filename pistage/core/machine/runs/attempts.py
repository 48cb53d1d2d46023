"""Applies the attempt events that agents report, and finishes or retries the attempts' tasks.

When an attempt ends, `end` gives its task the first of these outcomes that applies:

1. The task fails, because the volumes that it shares with other tasks were lost. `_fails_for_volumes` has exceptions.
2. It is queued again without using a retry, because the agent returned the attempt before any step started.
3. It waits again, because the attempt was a probe whose condition is not met yet. A "probe" is an attempt of a task
   that polls for a condition with `wait.every`.
4. It is queued again without using a retry, because the Git provider is down and `provider_wait_ms` has not passed.
5. It is retried, if it has retries left for this class of failure. `counted` holds its failures by class.
6. It finishes with the attempt's result.

A cancelled task is never queued again. A "gang" is a group of tasks that must share one agent. After a task changes,
`states.settle` queues or skips the tasks that depend on it, and updates the run's state. `queued_tasks.announce` hands
a queued task to the scheduler.

`command_version` is the newest version of the Raft commands that all masters support.
"""

from __future__ import annotations

import hashlib
import json
import sqlite3
from collections.abc import Sequence
from typing import Any, NamedTuple, assert_never

from pistage.core import codec, limits
from pistage.core import commands as c
from pistage.core import demand as demands
from pistage.core.attempt_events import ImageResolved
from pistage.core.changes import AttemptEnded
from pistage.core.commands import versions
from pistage.core.failed_steps import failed_step_of
from pistage.core.machine import deployments, task_results, timings
from pistage.core.machine.deployments import pauses
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import SeekOtherAgent, TaskKey, Transaction
from pistage.core.machine.placement import images, provider_waits, returned_attempts
from pistage.core.machine.placement.colocation import FATAL_VOLUME_LOSS
from pistage.core.machine.runs import (
    artifacts_and_caches,
    cancellation,
    debug_marks,
    holds,
    lost_volumes,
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
from pistage.core.model import Result, State, StreamEnd, check_transition
from pistage.core.plans.plan import Backoff, FailureClass, Task
from pistage.core.plans.reuse import ObservedInputs
from pistage.core.plans.service_steps import is_service_step
from pistage.core.plans.transforms import with_more_memory
from pistage.core.reasons import Reason, ReasonCode
from pistage.errors import PistageError
from pistage.value import replace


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


def _apply_event(tx: Transaction, event: c.AttemptEvent, *, run_id: str, task: str) -> None:
    match event:
        case c.Accepted():
            _accept(tx, event, run_id, task)
        case c.AttemptWaits():
            _wait(tx, event, run_id, task)
        case ImageResolved():
            images.record_image(tx, event)
        case c.StepStarted():
            _start_step(tx, event, run_id, task)
        case c.StepHeld():
            holds.begin(tx, event, run_id=run_id, task=task)
        case c.HoldEnded():
            holds.end(tx, event)
        case c.ShellOpened():
            debug_marks.add_debugger(tx, event.by, run_id=run_id, task=task, step=event.step)
        case c.StepFinished():
            _finish_step(tx, event, run_id, task)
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


def _wait(tx: Transaction, event: c.AttemptWaits, run_id: str, task: str) -> None:
    """Record why an attempt is waiting on its agent, for example for an image pull or for free capacity.

    Users see the text as the task's `reason`, which is otherwise empty while a task runs. If the agent lacks capacity,
    the attempt is "unplaced", and the leader is asked to search for another agent.
    """
    message = event.reason[: limits.REASON_CHARS_MAX]
    reason = stored_reason(tx, ReasonCode.AGENT_WAITS.of(message=message) if message else "")  # "" ends the wait
    if tx.db.execute(_WAIT, {"reason": reason, "attempt": event.attempt_id, "is_pull": event.is_pull}).rowcount:
        timings.note_wait(tx, event)
        is_unplaced = bool(reason) and not event.is_pull and command_version(tx.db) >= versions.RETURNS_SINCE
        tx.db.execute(_NOTE_PLACE, (is_unplaced, tx.at, event.attempt_id))
        more = {"is_unplaced": True} if is_unplaced else {}
        tx.record(run_id, "attempt_waits", task=task, attempt=event.attempt_id, reason=reason, **more)
        if is_unplaced:
            tx.effects.append(SeekOtherAgent())


# Sets the reason of an attempt's task, if it differs. A restarted agent repeats its events, so once a step has started,
# only image pulls count as waits.
_WAIT = """
UPDATE task SET reason = :reason
WHERE (run_id, position) = (SELECT run_id, position FROM attempt WHERE id = :attempt) AND reason != :reason
AND (:is_pull OR NOT EXISTS (SELECT 1 FROM step WHERE attempt_id = :attempt))
"""
# Sets `unplaced_at`: since when a task has waited for capacity on its agent, or NULL if it does not wait.
# ?1 is whether it waits now, ?2 the current time, and ?3 its attempt. The last condition lets only a change through:
# - A wait begins: `unplaced_at` is NULL, and ?1 is true.
# - A wait ends: `unplaced_at` is set, and ?1 is false.
# A repeated report is neither, so it keeps the original time.
_NOTE_PLACE = """
UPDATE task SET unplaced_at = IIF(?1, ?2, NULL)
WHERE (run_id, position) = (SELECT run_id, position FROM attempt WHERE id = ?3) AND (unplaced_at IS NULL) = ?1
"""


def add_notes(tx: Transaction, run_id: str, notes: tuple[str, ...]) -> None:
    """Add user-visible notes to a run, skipping those that it already has."""
    if notes:
        (text,) = tx.db.execute("SELECT notes FROM run WHERE id = ?", (run_id,)).fetchone()
        known = json.loads(text)
        merged = known + [note for note in notes if note not in known]
        tx.db.execute("UPDATE run SET notes = ? WHERE id = ?", (json.dumps(merged, ensure_ascii=False), run_id))


def _start_step(tx: Transaction, event: c.StepStarted, run_id: str, task: str) -> None:
    note = event.note[: limits.REASON_CHARS_MAX] or None
    added = tx.db.execute(
        "INSERT INTO step (attempt_id, id, state, reason, container, note, started_at)"
        " VALUES (?, ?, 'running', '', ?, ?, ?) ON CONFLICT (attempt_id, id) DO NOTHING",
        (event.attempt_id, event.step, event.container, note, event.at),
    )
    if added.rowcount:
        _add_phases(tx, event)
        more = {"note": note} if note else {}
        tx.record(run_id, "step_started", task=task, attempt=event.attempt_id, step=event.step, **more)


def _add_phases(tx: Transaction, event: c.StepStarted | c.Finished) -> None:
    if event.phases:
        # The column holds the items of a JSON list without its brackets, so that further items can be appended.
        sql = "UPDATE attempt SET phases = COALESCE(phases || ',', '') || ? WHERE id = ?"
        tx.db.execute(sql, (codec.canonical_json(event.phases)[1:-1], event.attempt_id))


def _finish_step(tx: Transaction, event: c.StepFinished, run_id: str, task: str) -> None:
    result = event.result
    out = event.stdout or StreamEnd(length=0, sha256="")
    err = event.stderr or StreamEnd(length=0, sha256="")
    ended = (result.state, result.failure, result.exit_code, result.reason, event.at)
    streams = (out.length, out.sha256, out.missing, err.length, err.sha256, err.missing)
    changed = tx.db.execute(
        "INSERT INTO step (attempt_id, id, state, failure, exit_code, reason, finished_at, container,"
        " stdout_bytes, stdout_sha256, stdout_missing, stderr_bytes, stderr_sha256, stderr_missing)"
        " VALUES (?, ?, ?, ?, ?, ?, ?, '', ?, ?, ?, ?, ?, ?)"
        " ON CONFLICT (attempt_id, id) DO UPDATE SET state = excluded.state, failure = excluded.failure,"
        " exit_code = excluded.exit_code, reason = excluded.reason, finished_at = excluded.finished_at,"
        " stdout_bytes = excluded.stdout_bytes, stdout_sha256 = excluded.stdout_sha256,"
        " stdout_missing = excluded.stdout_missing, stderr_bytes = excluded.stderr_bytes,"
        " stderr_sha256 = excluded.stderr_sha256, stderr_missing = excluded.stderr_missing"
        " WHERE step.state = 'running'",
        (event.attempt_id, event.step, *ended, *streams),
    )
    if not changed.rowcount:
        return
    if event.usage is not None and command_version(tx.db) >= 4:  # older masters do not store usage
        tx.db.execute(_KEEP_USAGE, (event.usage.cpu_ms, event.usage.memory_bytes, event.attempt_id, event.step))
    if not is_service_step(event.step):
        tx.record(
            run_id,
            "step_finished",
            task=task,
            attempt=event.attempt_id,
            step=event.step,
            state=result.state,
            exit_code=result.exit_code,
            reason=result.reason,
        )


def _finish(tx: Transaction, event: c.Finished, run_id: str, task: str) -> None:
    add_notes(tx, run_id, event.notes)
    if event.notes and command_version(tx.db) >= 4:  # older masters would assign different ids to later events
        tx.record(run_id, "attempt_noted", task=task, attempt=event.attempt_id, notes=list(event.notes))
    _add_phases(tx, event)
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
    )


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
) -> None:
    """Finish a running attempt, and either retry or finish its task. The module's docstring lists the outcomes.

    `Finished` documents the keyword arguments. `provider_wait_ms` is 0 unless the Git provider failed the attempt.
    """
    row, timing_columns = _load_ending(tx.db, attempt_id)
    key = TaskKey(row.run_id, row.position, row.name)
    cancel_reason = row.cancel_reason
    has_reuse = row.reuse_state is not None
    timings.note_end(tx, timing_columns, at or tx.at)
    if row.unplaced_at is not None:
        tx.db.execute(_NOTE_PLACE, (False, tx.at, attempt_id))  # it no longer waits for capacity
    # A failed attempt invalidates the task's reusable results, unless the task itself is not to blame.
    is_blameless = is_returned or bool(provider_wait_ms)
    if has_reuse and not is_blameless:
        task_results.note_attempt(tx, key, result.state, observed)
    _close(tx, attempt_id, result, at or tx.at)
    counted: dict[str, int] = json.loads(row.failures)  # the number of failed attempts, by failure class

    if _fail_if_volumes_lost(tx, key, row, result):
        return  # outcome 1

    if is_returned and _take_back(tx, key, counted, cancel_reason, attempt_id=attempt_id, result=result):
        if cancel_reason is None:
            return  # outcome 2: `_take_back` has queued the task again
        result = Result(state=State.CANCELLED, reason=cancel_reason)

    if cancel_reason is None and probes.wait_again(tx, key, result):
        return  # outcome 3

    provider_wait = _provider_wait_of(tx, key, attempt_id, provider_wait_ms, cancel_reason)
    timeout_reason: Reason | None = None
    if provider_wait is not None:
        deadline, tries = provider_wait
        if tx.at < deadline:
            _wait_for_provider(tx, key, counted, deadline, tries, attempt_id=attempt_id, result=result)
            return  # outcome 4
        # The provider stayed down until the deadline, so the task fails without a retry.
        cause = _reason_of(tx, key, attempt_id, result)
        timeout_reason = ReasonCode.PROVIDER_TIMEOUT.of(timeout_s=provider_wait_ms / 1000, cause=cause)
    elif _retry_if_allowed(tx, key, counted, cancel_reason, attempt_id=attempt_id, result=result):
        return  # outcome 5

    # Outcome 6: the task finishes.
    _keep_outputs(tx, key, outputs)
    _note_result(tx, key, result.state, observed, has_reuse=has_reuse, has_commit=row.git_event is not None)
    reason = timeout_reason or _reason_of(tx, key, attempt_id, result, cancel_reason, problem=problem)
    states.end_task(tx, key, State(row.state), result.state, reason)
    _propagate(tx, key, result)


def _fail_if_volumes_lost(tx: Transaction, key: TaskKey, row: _EndingRow, result: Result) -> bool:
    """Fail the task if the loss of its shared volumes requires that. Return whether it has failed."""
    if row.volume_loss and _fails_for_volumes(tx, key, result, is_fatal=bool(row.fatal_volume_loss)):
        states.end_task(tx, key, State(row.state), State.FAILED, Reason.load(row.volume_loss))
        states.settle(tx, key.run_id, [key.position])
        return True
    return False


def _take_back(
    tx: Transaction,
    key: TaskKey,
    counted: dict[str, int],
    cancel_reason: str | None,
    *,
    attempt_id: str,
    result: Result,
) -> bool:
    """Accept an attempt that its agent has returned, and queue the task again unless it was cancelled.

    Return whether the attempt counts as returned. It does not if a step has started, or if the task was returned too
    often. Nothing is changed then.
    """
    times = returned_attempts.mark_returned(tx, key, attempt_id, result)
    if times is None:
        return False
    if cancel_reason is None:
        # The task keeps its original `ready_at`, so that its `queue_timeout` does not restart. `not_before` is the
        # earliest time at which it may be scheduled again.
        ready_at, not_before = times
        _queue_again(tx, key, counted, attempt_id=attempt_id, result=result, ready_at=ready_at, is_returned=True)
        queued_tasks.announce(tx, *key.id, not_before=not_before)
    return True


def _provider_wait_of(
    tx: Transaction, key: TaskKey, attempt_id: str, provider_wait_ms: int, cancel_reason: str | None
) -> tuple[int, int] | None:
    """Return the deadline of a task's wait for its Git provider and the tries so far, or None if it may not wait."""
    if not provider_wait_ms or cancel_reason is not None or probes.is_overdue(tx, key):
        return None
    return provider_waits.deadline_and_tries(tx, key, attempt_id, provider_wait_ms)


def _retry_if_allowed(
    tx: Transaction,
    key: TaskKey,
    counted: dict[str, int],
    cancel_reason: str | None,
    *,
    attempt_id: str,
    result: Result,
) -> bool:
    """Add an attempt's failure to `counted`, and retry its task if it has retries left. Return whether it is retried.

    A lost attempt that may have changed an environment pauses that environment, and is not retried.
    """
    if result.failure is None:
        return False
    counted[result.failure] = counted.get(result.failure, 0) + 1
    has_paused = result.state is State.LOST and pauses.note_loss(tx, attempt_id)
    if cancel_reason is not None or has_paused:
        return False
    task = _task_to_retry(tx, key)
    if task is None or counted[result.failure] > task.retry.limits.get(result.failure, 0):
        return False
    _retry(tx, key, task, counted, attempt_id=attempt_id, result=result)
    return True


def _task_to_retry(tx: Transaction, key: TaskKey) -> Task | None:
    """Load a task for a retry. Return None if it is unreadable, or is a probe whose deadline has passed."""
    task = _load_task(tx.db, key)
    if task is not None and task.wait and probes.is_overdue(tx, key):
        return None
    return task


def _note_result(
    tx: Transaction, key: TaskKey, state: State, observed: ObservedInputs | None, *, has_reuse: bool, has_commit: bool
) -> None:
    """Record a task's final result for the `reuse` and `paths` of later runs."""
    if has_reuse:
        task_results.note_end(tx, key, state, observed)
    if has_commit and state is State.SUCCEEDED:
        task_results.note_pass(tx, key)


def _keep_outputs(tx: Transaction, key: TaskKey, outputs: str) -> None:
    if outputs:
        tx.db.execute(_KEEP_OUTPUTS, (*key.id, outputs))


def _propagate(tx: Transaction, key: TaskKey, result: Result) -> None:
    """Update the rest of the run after a task has finished."""
    if not _advance_matrix(tx, key, result):
        states.settle(tx, key.run_id, [key.position])
    if result.state in {State.FAILED, State.LOST}:
        cancellation.cancel_other_items(tx, key)


def _fails_for_volumes(tx: Transaction, key: TaskKey, result: Result, *, is_fatal: bool) -> bool:
    """Return whether the loss of its volumes fails a task.

    The loss is fatal for every task except cleanup work, which runs even without the files. A success of such a task
    is unreliable, so it becomes a failure if another task or the run's result could depend on it.
    """
    if is_fatal:
        return result.state is not State.CANCELLED
    return result.state is State.SUCCEEDED and not tx.db.execute(_IS_RESULT_UNUSED, key.id).fetchone()


def _reason_of(
    tx: Transaction,
    key: TaskKey,
    attempt_id: str,
    result: Result,
    cancel_reason: str | None = None,
    *,
    problem: str = "",
) -> Reason | str:
    """Return the reason that an attempt's result gives its task: the cancellation, or else the failure and its step."""
    if not result.reason:
        return ""
    if result.state is State.CANCELLED and cancel_reason:
        cancelled = loaded_reason(tx.db, cancel_reason)
        agent_message = {} if result.reason == cancel_reason else {"message": result.reason}
        return Reason(cancelled.code, {**cancelled.fields, **agent_message})
    ended = {"failure": result.failure, "exit_code": result.exit_code}
    step = None
    task = _load_task(tx.db, key) if result.failure else None
    if task:
        cursor = tx.db.execute(_STEP_RESULTS, (attempt_id,))
        rows = [sqlite3.Row(cursor, tuple(row)) for row in cursor]  # `failed_step_of` reads the columns by name
        step = failed_step_of(task, ended, {row["id"]: row for row in rows})
    advice = {"problem": problem} if problem and result.failure is FailureClass.REFUSED else {}
    return ReasonCode.ATTEMPT_ENDED.of(message=result.reason, step=step.id if step else None, **ended, **advice)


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
_KEEP_USAGE = "UPDATE step SET cpu_ms = ?, memory_bytes = ? WHERE attempt_id = ? AND id = ?"
_KEEP_REPORT = """
INSERT INTO test_report (attempt_id, run_id, position, summary) SELECT id, run_id, position, ? FROM attempt WHERE id = ?
"""
# `late` holds the values of the task's runtime expressions. A new row has none.
_KEEP_OUTPUTS = """
INSERT INTO task_values (run_id, position, late, outputs) VALUES (?, ?, '[]', ?)
ON CONFLICT (run_id, position) DO UPDATE SET outputs = excluded.outputs
"""


def _load_task(db: sqlite3.Connection, key: TaskKey) -> Task | None:
    # `legs.SPEC` is the task's plan. A matrix job without a plan of its own uses that of its matrix.
    (spec,) = db.execute(f"SELECT {legs.SPEC} FROM task WHERE run_id = ? AND position = ?", key.id).fetchone()
    task: Task | None = codec.from_json_or_none(Task, spec)  # a task with a corrupt plan is not retried
    return task


def _retry(
    tx: Transaction, key: TaskKey, task: Task, counted: dict[str, int], *, attempt_id: str, result: Result
) -> None:
    failure_count = sum(counted.values())
    ready_at = tx.at + _delay_ms(task.retry.backoff, failure_count - 1, attempt_id)
    grown = with_more_memory(task, _largest_memory(tx.db)) if result.failure is FailureClass.OOM else None
    if grown is not None:
        _grow(tx, key, grown)
    _queue_again(
        tx,
        key,
        counted,
        attempt_id=attempt_id,
        result=result,
        ready_at=ready_at,
        memory_bytes=grown.resources.memory_bytes if grown else None,
    )
    queued_tasks.announce(tx, key.run_id, key.position)


def _wait_for_provider(
    tx: Transaction, key: TaskKey, counted: dict[str, int], until: int, tries: int, *, attempt_id: str, result: Result
) -> None:
    """Queue a task again during an outage of its Git provider. `tries` counts its earlier attempts in this outage."""
    (gang,) = tx.db.execute(f"SELECT task.gang {_OF_ATTEMPT}", (attempt_id,)).fetchone()
    returned_attempts.release(tx, key, attempt_id, gang)  # marks the attempt as returned, as in outcome 2
    ready_at = min(until, tx.at + _delay_ms(provider_waits.BACKOFF, tries, attempt_id))
    _queue_again(
        tx, key, counted, attempt_id=attempt_id, result=result, ready_at=ready_at, until=until, is_returned=True
    )
    queued_tasks.announce(tx, *key.id)


def _queue_again(
    tx: Transaction,
    key: TaskKey,
    counted: dict[str, int],
    *,
    attempt_id: str,
    result: Result,
    ready_at: int,
    until: int | None = None,
    **more: object,
) -> None:
    """Queue a running task for its next attempt. `until` is the deadline of a wait for the Git provider.

    `more` has further fields for the event `task_retried`.
    """
    check_transition(str(key), State.RUNNING, State.QUEUED)
    (number,) = tx.db.execute("SELECT attempts FROM task WHERE run_id = ? AND position = ?", key.id).fetchone()
    cause = _reason_of(tx, key, attempt_id, result) or Reason.load("")  # a `Reason` with an empty message
    reason = ReasonCode.RETRYING.of(attempt=number, cause=cause)
    if until is not None:
        reason = ReasonCode.WAITS_FOR_PROVIDER.of(until=waits.time_text(until), cause=cause)
    tx.db.execute(
        "UPDATE task SET state = 'queued', reason = ?, ready_at = ?, failures = ?"
        " WHERE run_id = ? AND position = ? AND state = 'running'",
        (stored_reason(tx, reason), ready_at, json.dumps(counted, sort_keys=True), *key.id),
    )
    tx.record(
        key.run_id,
        "task_retried",
        task=key.name,
        attempt=attempt_id,
        failure=result.failure,
        reason=stored_reason(tx, cause),
        ready_at=ready_at,
        **({"memory_bytes": None} | more),  # the event always has this field: the raised memory limit, or None
    )


def _largest_memory(db: sqlite3.Connection) -> int:
    (largest,) = db.execute("SELECT COALESCE(MAX(memory_bytes), 0) FROM agent WHERE state = 'up'").fetchone()
    return int(largest)


def _grow(tx: Transaction, key: TaskKey, task: Task) -> None:
    """Store `task`, whose memory limit was raised after it ran out of memory, and raise its demand to match."""
    (stored_demand,) = tx.db.execute("SELECT demand FROM task WHERE run_id = ? AND position = ?", key.id).fetchone()
    memory_bytes = task.resources.memory_bytes or 0
    raised_demand = demands.to_json(demands.with_memory(demands.from_json(stored_demand), memory_bytes))
    tx.db.execute(
        "UPDATE task SET spec = ?, demand = ?, memory_bytes = ? WHERE run_id = ? AND position = ?",
        (codec.to_json(Task, task), raised_demand, memory_bytes, *key.id),
    )
    if task.gang is not None:
        _seek_room_for_gang(tx, key, task.gang, memory_bytes)


def _seek_room_for_gang(tx: Transaction, key: TaskKey, gang: str, memory_bytes: int) -> None:
    """Make all tasks that must share an agent with the task `key` require at least `memory_bytes` of memory.

    Call this when the memory limit of the task `key` is raised, so that the shared agent is large enough. `gang` names
    the group of tasks that share the agent.
    """
    others = tx.db.execute(
        "SELECT position, state, demand FROM task WHERE run_id = ? AND gang = ? AND position <> ? ORDER BY position",
        (key.run_id, gang, key.position),
    ).fetchall()
    for position, state, text in others:
        try:
            demand = demands.from_json(text)
        except PistageError:  # a corrupt row is never scheduled, and must not affect other tasks
            continue
        # `demand.whole` is the minimum total capacity that the task's agent must have.
        if memory_bytes > (demand.whole.memory_bytes or 0):
            wider = demands.to_json(replace(demand, whole=replace(demand.whole, memory_bytes=memory_bytes)))
            row = (wider, key.run_id, position)
            tx.db.execute("UPDATE task SET demand = ? WHERE run_id = ? AND position = ?", row)
            if state == State.QUEUED:
                queued_tasks.announce(tx, key.run_id, position)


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


def _load_ending(db: sqlite3.Connection, attempt_id: str) -> tuple[_EndingRow, Sequence[Any]]:
    """Return the task of an attempt that is ending, and the attempt's `timings.COLUMNS`."""
    columns = db.execute(_ENDING, (attempt_id,)).fetchone()
    count = len(_EndingRow._fields)
    return _EndingRow(*columns[:count]), columns[count:]


def _close(tx: Transaction, attempt_id: str, result: Result, at: int) -> None:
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


def _delay_ms(backoff: Backoff, number: int, attempt_id: str) -> int:
    """Return the exponential backoff, with jitter, before the retry `number`. The first retry has the number 0."""
    delay_s = min(backoff.initial_s, backoff.max_s)
    for _ in range(min(number, 64)):  # avoids pow(), whose last bit differs between platforms
        delay_s = min(delay_s * backoff.factor, backoff.max_s)
    # The jitter must be the same on every master, so derive it from the attempt id, which has 80 random bits.
    share = int.from_bytes(hashlib.sha256(attempt_id.encode()).digest()[:4], "big") / 2**32
    deviation = 2 * share - 1  # between -1 and 1
    return round(1000 * delay_s * (1 + backoff.jitter * deviation))


def live_attempts_of(db: sqlite3.Connection, agent_id: str) -> list[str]:
    """Return the ids of an agent's unfinished attempts, oldest first."""
    rows = db.execute(
        "SELECT id FROM attempt WHERE agent_id = ? AND state IN ('queued', 'running') ORDER BY id", (agent_id,)
    )
    return [attempt_id for (attempt_id,) in rows]
