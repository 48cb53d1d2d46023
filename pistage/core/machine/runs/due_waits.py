"""Applies the leader's checks of waiting tasks: releases them, queues their next probe, or fails them.

A task waits for a time, for the runs of other pipelines, or for a probe, which runs repeatedly until it succeeds.
`wait_until` is the end or the deadline of the wait. The task is "due" from `wait_due_at`, when the leader checks it
next.
"""

from __future__ import annotations

from typing import Final

from pistage.core import codec, limits
from pistage.core import commands as c
from pistage.core.commands.waits import AwaitedRuns, DueWait
from pistage.core.machine import task_results
from pistage.core.machine.outcome import TaskKey, Transaction
from pistage.core.machine.runs import cancellation, matrix, states, waits
from pistage.core.model import State
from pistage.core.plans.waits import Wait
from pistage.core.reasons import Reason, ReasonCode

_AT_ONCE: Final = 0  # a due time that has always passed
_DUE: Final = """
SELECT name, state, attempts, wait_until, wait_version FROM task
WHERE run_id = ? AND position = ? AND wait_due_at <= ? AND finished_at IS NULL
"""
_OVERDUE_RUNS: Final = f"{waits.RUN_DEADLINES} AND deadline <= ? ORDER BY deadline, id LIMIT ?"
# Stores the schedules whose new results make the task due at once, so that the leader need not poll.
_WATCH: Final = "UPDATE task SET wait_schedules = ? WHERE run_id = ? AND position = ?"
# Stores the awaited runs as JSON, which templates can read as `.needs.TASK.runs`.
_KEEP_RUNS: Final = "UPDATE task_values SET awaited = ? WHERE run_id = ? AND position = ?"
# Also returns the number of the task's containers, which is 0 for a task without steps.
_CLEAR_REASON: Final = f"""
UPDATE task SET reason = '' WHERE run_id = ? AND position = ? RETURNING json_array_length({matrix.SPEC}, '$.contexts')
"""


def advance(tx: Transaction, command: c.AdvanceWaits) -> dict[str, object]:
    """Advance the listed tasks, except those that have finished or are not due any more. Cancel overdue runs."""
    overdue = tx.db.execute(_OVERDUE_RUNS, (command.read_at, limits.WAITS_AT_ONCE)).fetchall()
    for run_id, started_at, deadline in overdue:
        cancellation.cancel_overdue(tx, run_id, ReasonCode.RUN_DEADLINE.of(timeout_s=(deadline - started_at) / 1000))
    advanced_runs = []
    for due in command.waits:
        if _advance(tx, due, command.read_at):
            advanced_runs.append(due.run_id)
    for run_id in dict.fromkeys(advanced_runs):
        states.settle(tx, run_id, [one.position for one in command.waits if one.run_id == run_id])
    return {}


def _advance(tx: Transaction, due: DueWait, now: int) -> bool:
    """Advance one waiting task. Return False, and change nothing, if it has finished or is not due."""
    if (row := tx.db.execute(_DUE, (due.run_id, due.position, now)).fetchone()) is None:
        return False
    name, state, attempts, until, version = row
    key = TaskKey(due.run_id, due.position, name)
    if due.runs is not None:  # a wait for other runs
        if version == due.version:
            waits.set_due(tx, key, until)  # only a new result makes it due before its deadline (see `_WATCH`)
            _apply_runs(tx, key, due.runs, until, now)
        else:  # an awaited result has changed since the leader read it, so the leader must check again
            waits.set_due(tx, key, _AT_ONCE)
    elif _is_probe(tx, key):
        _advance_probe(tx, key, State(state), attempts=attempts, until=until, now=now)
    else:  # a wait for a time, which has now come
        _release(tx, key, due_at=None)
    return True


def _advance_probe(tx: Transaction, key: TaskKey, state: State, *, attempts: int, until: int, now: int) -> None:
    """Queue the next try of a probe, or fail the task if its deadline `until` has passed."""
    if state == State.RUNNING:
        # The probe may finish despite its deadline. Check again later, in case its agent returns it to the queue.
        waits.set_due(tx, key, now + limits.OVERDUE_PROBE_CHECK_MS)
    elif until <= now:
        reason = ReasonCode.PROBE_TIMEOUT.of(until=waits.time_text(until), attempts=attempts)
        _fail(tx, key, state, reason)
    else:
        _release(tx, key, due_at=until)


def _is_probe(tx: Transaction, key: TaskKey) -> bool:
    wait = waits.load_wait(tx.db, key) or Wait()
    return bool(wait.every_s)


def _apply_runs(tx: Transaction, key: TaskKey, runs: AwaitedRuns, until: int, now: int) -> None:
    """Fail, release or keep waiting a task that waits for other runs, given what the leader found out about them."""
    causes = _causes(runs)
    if runs.failure:
        _fail(tx, key, State.PENDING, ReasonCode.REFUSED.of(message=runs.failure))
    elif not causes:
        tx.db.execute(_KEEP_RUNS, (runs.values, *key.id))
        _release(tx, key, due_at=None)
    elif until <= now:
        _fail(tx, key, State.PENDING, ReasonCode.RUNS_TIMEOUT.of(causes=causes, until=waits.time_text(until)))
    else:
        tx.db.execute(_WATCH, (codec.canonical_json(runs.schedules), *key.id))
        waits.explain(tx, key, ReasonCode.WAITS_FOR_RUNS.of(causes=causes, until=waits.time_text(until)))


def _causes(runs: AwaitedRuns) -> list[Reason]:
    """Return one reason for each awaited run that is still missing. An empty list means that the wait is over."""
    # Some missing runs will not happen unless a person starts them. Their reason also names the schedule to run.
    reruns = {name: {"schedule": schedule} for name, schedule in runs.reruns}
    return [
        ReasonCode.RUN_MISSING.of(pipeline=name, time=time, state=state, **reruns.get(name, {}))
        for name, time, state in runs.missing
    ]


def _release(tx: Transaction, key: TaskKey, *, due_at: int | None) -> None:
    """Queue a waiting task, or let it succeed if it has no steps. The leader checks it again at `due_at`, if set."""
    waits.set_due(tx, key, due_at)
    [(has_steps,)] = tx.db.execute(_CLEAR_REASON, key.id).fetchall()
    if has_steps:
        states.queue_now(tx, key)
    else:
        states.end_task(tx, key, State.PENDING, State.SUCCEEDED, "")
        task_results.note_pass(tx, key)  # records the success, as the baseline for detecting stale file patterns


def _fail(tx: Transaction, key: TaskKey, old: State, reason: Reason) -> None:
    """Fail a waiting task, and apply the `fail_fast` of its matrix and of the calls around it."""
    states.end_task(tx, key, old, State.FAILED, reason)
    if (found := matrix.matrix_of(tx, key)) is not None:
        matrix_key, fails_fast, _ = found
        if fails_fast:
            cancellation.cancel_matrix_jobs(tx, matrix_key, ReasonCode.FAIL_FAST.of(job=key.name))
    cancellation.cancel_other_items(tx, key)
