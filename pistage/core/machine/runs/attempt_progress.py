"""Records the progress of a running attempt: what it waits for on its agent, and the start and result of each step."""

from __future__ import annotations

from pistage.core import codec, limits
from pistage.core import commands as c
from pistage.core.commands import versions
from pistage.core.machine import timings
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import SeekOtherAgent, Transaction
from pistage.core.machine.stored_reasons import stored_reason
from pistage.core.model import StreamEnd
from pistage.core.plans.service_steps import is_service_step
from pistage.core.reasons import ReasonCode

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
_KEEP_USAGE = "UPDATE step SET cpu_ms = ?, memory_bytes = ? WHERE attempt_id = ? AND id = ?"


def note_wait(tx: Transaction, event: c.AttemptWaits, run_id: str, task: str) -> None:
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
        optional_fields = {"is_unplaced": True} if is_unplaced else {}
        tx.record(run_id, "attempt_waits", task=task, attempt=event.attempt_id, reason=reason, **optional_fields)
        if is_unplaced:
            tx.effects.append(SeekOtherAgent())


def end_wait_for_capacity(tx: Transaction, attempt_id: str) -> None:
    """Record that an attempt no longer waits for capacity on its agent."""
    tx.db.execute(_NOTE_PLACE, (False, tx.at, attempt_id))


def start_step(tx: Transaction, event: c.StepStarted, run_id: str, task: str) -> None:
    """Record that a step has started. A repeated event has no effect."""
    note = event.note[: limits.REASON_CHARS_MAX] or None
    added = tx.db.execute(
        "INSERT INTO step (attempt_id, id, state, reason, container, note, started_at)"
        " VALUES (?, ?, 'running', '', ?, ?, ?) ON CONFLICT (attempt_id, id) DO NOTHING",
        (event.attempt_id, event.step, event.container, note, event.at),
    )
    if added.rowcount:
        add_phases(tx, event)
        optional_fields = {"note": note} if note else {}
        tx.record(run_id, "step_started", task=task, attempt=event.attempt_id, step=event.step, **optional_fields)


def add_phases(tx: Transaction, event: c.StepStarted | c.Finished) -> None:
    """Append the phases that an event reports to those of its attempt."""
    if event.phases:
        # The column holds the items of a JSON list without its brackets, so that further items can be appended.
        sql = "UPDATE attempt SET phases = COALESCE(phases || ',', '') || ? WHERE id = ?"
        tx.db.execute(sql, (codec.canonical_json(event.phases)[1:-1], event.attempt_id))


def finish_step(tx: Transaction, event: c.StepFinished, run_id: str, task: str) -> None:
    """Record a step's result, even if the step never started. A step that has already finished stays as it is."""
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
