"""Cancels runs and individual tasks, with a grace period for cleanup work.

A task that is not running ends at once. For a running task, its agent is asked to stop the attempt. A task that
contains other tasks is "split" once it has started them, and ends when they do. There are two kinds: a matrix contains
its jobs, and a "call" contains its "members", the tasks of another pipeline. A call with a matrix has one "item" for
each combination.

Cleanup work continues until a deadline, unless the cancellation is "final":

- A task's cleanup work is its steps with `when: always`, which the agent still runs.
- A run's cleanup work is its tasks with `when: always` that depend, directly or indirectly, on a task that had started.

Some rules apply only from a "command version", the version of the Raft commands that all masters understand, so that
all masters compute the same state. `settle` updates a run and its pending tasks after some of its tasks have changed.
"""

from __future__ import annotations

import json
from collections.abc import Container, Sequence
from typing import Final, NamedTuple

from pistage.core import commands as c
from pistage.core import limits
from pistage.core.commands import versions
from pistage.core.machine import deployments
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import CancelAttempt, TaskKey, Transaction
from pistage.core.machine.runs import calls
from pistage.core.machine.runs.matrix import SPEC
from pistage.core.machine.runs.states import end_task, settle
from pistage.core.machine.stored_reasons import stored_reason
from pistage.core.model import State
from pistage.core.plans.calls import calls_around, tasks_within
from pistage.core.plans.dependents import dependents_of
from pistage.core.plans.plan import When
from pistage.core.reasons import Reason, ReasonCode
from pistage.core.values.stable_unicode import stable_repr
from pistage.errors import Code, PistageError

#: SQL expression: the reason why a task was cancelled, or NULL. That is the task's own reason, or else its run's. A
#: task with a `cleanup_until` does not get the run's reason: without one of its own, it is cleanup work that continues.
#: With command version 1, no task has a `cleanup_until`, so the run's reason applies to all of its tasks.
CANCEL_REASON: Final = """
COALESCE(task.cancel_reason, CASE WHEN task.cleanup_until IS NULL THEN run.cancel_reason END)
"""


class _OpenTask(NamedTuple):
    """An unfinished task: a row of `_OPEN_TASKS`."""

    position: int
    name: str
    state: str
    attempt_id: str  # this and the next column are NULL unless the task is running
    agent_id: str
    leg_of: int | None  # for a matrix job, the position of its matrix
    is_split: int  # 1 for a matrix or a call that has started its jobs or members


class _GraphTask(NamedTuple):
    """The columns of a task that decide whether it is cleanup work."""

    name: str
    needs: str  # a JSON list of task names
    run_when: str
    attempts: int
    position: int


class _Cancellation(NamedTuple):
    """What one cancellation records for each task that it affects."""

    run_id: str
    stored_reason: str
    cleanup_until: int | None  # None at command version 1, which has no cleanup work

    def mark_task(self, tx: Transaction, position: int) -> None:
        """Store the reason and the deadline in a task's row."""
        task = {"run_id": self.run_id, "position": position}
        tx.db.execute(_CANCEL_TASK, task | {"reason": self.stored_reason, "until": self.cleanup_until})

    def limit_cleanup(self, tx: Transaction, position: int) -> None:
        """Give a cleanup task its deadline, without cancelling it."""
        tx.db.execute(_LIMIT_CLEANUP, {"run_id": self.run_id, "position": position, "until": self.cleanup_until})

    def stop_attempt(self, attempt_id: str, agent_id: str) -> CancelAttempt:
        """Return the effect that asks an agent to stop a running attempt."""
        return CancelAttempt(
            attempt_id=attempt_id, agent_id=agent_id, reason=self.stored_reason, cleanup_until=self.cleanup_until
        )


# Selects the unfinished tasks of a run. `legs_max` is set only for a matrix or a call. `late_state` tracks what is
# decided about a task during the run, and becomes 'known' when such a task is split.
_OPEN_TASKS = """
SELECT task.position, task.name, task.state, attempt.id, attempt.agent_id, task.leg_of,
  task.legs_max IS NOT NULL AND task.late_state IS 'known' AS is_split FROM task
LEFT JOIN attempt ON attempt.id = task.attempt_id AND task.state = 'running'
WHERE task.run_id = ? AND task.finished_at IS NULL ORDER BY task.position
"""
# A repeated request never extends the grace period. `MIN` is NULL if the task has no deadline yet.
_CANCEL_TASK = """
UPDATE task SET cancel_reason = COALESCE(cancel_reason, :reason),
  cleanup_until = COALESCE(MIN(cleanup_until, :until), :until)
WHERE run_id = :run_id AND position = :position
"""
# The longest grace period of a run's unfinished tasks, or that of the task :task. `SPEC` is a task's plan, as JSON.
# NULL for corrupt plans, and for tasks that were planned before `cleanup_s` existed.
_CLEANUP_S = f"""
SELECT MAX(CASE WHEN json_valid({SPEC}) THEN json_extract({SPEC}, '$.cleanup_s') END) FROM task
WHERE run_id = :run_id AND finished_at IS NULL AND (name = :task OR :task IS NULL)
"""
# The call around a failed task, and whether `fail_fast` must be applied to it. A task with `may_fail` gives no row.
# The column `fails_fast` is 1 for a call with `fail_fast`, and becomes 2 when the other items are cancelled. It is
# applied only once, because a later failure would otherwise cancel the item that failed first.
_FAILING_CALL = """
SELECT call.position, call.name, call.fails_fast = 1 AND call.state = 'pending'
FROM task JOIN task AS call ON call.run_id = task.run_id AND call.position = task.call_of
WHERE task.run_id = ? AND task.position = ? AND task.may_fail IS NOT 1
"""
_LIMIT_CLEANUP = "UPDATE task SET cleanup_until = :until WHERE run_id = :run_id AND position = :position"


# --- whole runs --------------------------------------------------------------------------------------------------


def cancel(tx: Transaction, command: c.CancelRun) -> dict[str, object]:
    """Cancel a run: cancel its waiting tasks, and ask agents to stop the running ones.

    Repeating the request, or cancelling a finished run, has no effect. Cleanup work continues unless `is_final` is set.
    `is_final` also takes effect on a run that is already being cancelled.
    """
    row = tx.db.execute("SELECT state, cancel_reason FROM run WHERE id = ?", (command.run_id,)).fetchone()
    if row is None:
        raise PistageError(Code.NOT_FOUND, f"no run {command.run_id}", hint="see pistage ps")
    state, cancel_reason = row
    if State(state).is_terminal or (cancel_reason is not None and not command.is_final):
        return {"state": state, "is_new": False}
    cancel_now(tx, command.run_id, _reason_of_request(command), owner=command.owner, is_final=command.is_final)
    return {"state": State.RUNNING, "is_new": True}


def cancel_outdated(tx: Transaction, run_id: str, reason: Reason | str) -> None:
    """Cancel a run without a person's request, but spare the tasks that only a person may cancel.

    In a rollback, which is a retry that deploys an earlier run again, all tasks are spared. In any other run, the
    running deployments are spared, with the later tasks that verify them, such as a smoke test.

    If any task is spared, so are the run's cleanup tasks. They would otherwise get a deadline, whose expiry would
    cancel the whole run. This rule came with the command version `TEST_WAITS_SINCE`.
    """
    if spared := deployments.uninterruptible_tasks(tx, run_id):
        if command_version(tx.db) >= versions.TEST_WAITS_SINCE:
            cleanup_names = _cleanup_tasks(tx, run_id, spared)
            spared |= {task.position for task in _open_tasks(tx, run_id) if task.name in cleanup_names}
        _cancel_tasks(tx, run_id, reason, spared, is_final=False)
    else:
        cancel_now(tx, run_id, reason)


def cancel_overdue(tx: Transaction, run_id: str, reason: Reason) -> None:
    """Cancel a run that has exceeded its `run_timeout`, except the tasks that `cancel_outdated` spares."""
    if command_version(tx.db) < versions.TEST_WAITS_SINCE:  # older masters spare nothing
        cancel_now(tx, run_id, reason)
        return
    # Use the column `reason`. The spared tasks would inherit a `cancel_reason` of the run (see `CANCEL_REASON`).
    tx.db.execute("UPDATE run SET reason = ? WHERE id = ?", (stored_reason(tx, reason), run_id))
    tx.runs[run_id] = None  # adds the run to the ordered set of changed runs
    cancel_outdated(tx, run_id, reason)


def cancel_now(
    tx: Transaction, run_id: str, reason: Reason | str, *, owner: str | None = None, is_final: bool = False
) -> None:
    """Cancel all tasks of a run that the caller knows to be unfinished. Cleanup work continues unless `is_final`.

    `owner` is None if the cluster itself cancels the run.
    """
    stored = stored_reason(tx, reason)
    tx.db.execute("UPDATE run SET cancel_reason = COALESCE(cancel_reason, ?) WHERE id = ?", (stored, run_id))
    final_field = {"is_final": True} if is_final else {}  # the event omits the field if it is false
    tx.record(run_id, "run_cancelling", reason=stored, owner=owner, **final_field)
    _cancel_tasks(tx, run_id, reason, spared=(), is_final=is_final)


# --- some tasks of a run -----------------------------------------------------------------------------------------


def cancel_task(tx: Transaction, command: c.CancelTask) -> dict[str, object]:
    """Cancel one task: immediately if it is waiting, otherwise by asking its agent to stop it.

    Repeating the request, or cancelling a finished task, has no effect. Unless `is_final` is set, the task's cleanup
    steps still run, and so does a task that is the cleanup work of a cancelled run.
    """
    row = tx.db.execute(
        "SELECT position, state, cancel_reason, cleanup_until, attempt_id,"
        " legs_max IS NOT NULL AND late_state IS 'known' FROM task WHERE run_id = ? AND name = ?",
        (command.run_id, command.task),
    ).fetchone()
    if row is None:
        raise PistageError(
            Code.NOT_FOUND, f"run {command.run_id} has no task {stable_repr(command.task)}", hint="see pistage show"
        )
    position, stored_state, cancel_reason, cleanup_until, attempt_id, is_split = row  # see `_OpenTask`
    key = TaskKey(command.run_id, position, command.task)
    state = State(stored_state)
    is_cleanup = cleanup_until is not None and command_version(tx.db) >= versions.KEPT_CLEANUPS_SINCE
    is_cancelling = cancel_reason is not None or is_cleanup
    if state.is_terminal or (is_cancelling and not command.is_final):
        return {"state": state, "is_new": False}
    until = _cleanup_until(tx, command.run_id, command.task, is_final=command.is_final)
    reason = _reason_of_request(command)
    cancellation = _Cancellation(command.run_id, stored_reason(tx, reason), until)
    cancellation.mark_task(tx, position)
    tx.record(
        command.run_id, "task_cancelling", task=command.task, reason=cancellation.stored_reason, owner=command.owner
    )
    members = calls.positions_within(tx, key) if is_split else None  # empty for a matrix, whose jobs are no members
    if members:  # a call
        cancel_some(tx, command.run_id, members, reason, is_final=command.is_final)
    elif is_split:  # a matrix
        cancel_matrix_jobs(tx, key, reason, is_final=command.is_final)
        settle(tx, command.run_id)
    elif state is State.RUNNING:
        (agent_id,) = tx.db.execute("SELECT agent_id FROM attempt WHERE id = ?", (attempt_id,)).fetchone()
        tx.effects.append(cancellation.stop_attempt(attempt_id, agent_id))
    else:
        end_task(tx, key, state, State.CANCELLED, reason)
        settle(tx, command.run_id)
    return {"state": state, "is_new": True}


def cancel_some(
    tx: Transaction, run_id: str, positions: Container[int | None], reason: Reason | str, *, is_final: bool = False
) -> None:
    """Cancel the tasks at `positions` with their matrix jobs. Those with `when: always` get their grace period.

    `positions` never contains None. Its type only allows looking up a `leg_of` that is None.
    """
    tasks = _open_tasks(tx, run_id)
    spared = {task.position for task in tasks if task.position not in positions and task.leg_of not in positions}
    _cancel_tasks(tx, run_id, reason, spared, is_final=is_final)


def cancel_other_items(tx: Transaction, failed: TaskKey) -> None:
    """Apply `fail_fast` in the calls around a task that has failed.

    Only the other items of such a call are cancelled. The item that contains the failed task continues, just as the
    called pipeline would if it ran alone.
    """
    member = failed  # moves outward: the failed task, then each call around it
    while row := tx.db.execute(_FAILING_CALL, member.id).fetchone():
        position, name, fails_fast = row
        call = TaskKey(member.run_id, position, name)
        if fails_fast:
            others = calls.positions_within(tx, call) - calls.positions_within(tx, member) - {member.position}
            tx.db.execute("UPDATE task SET fails_fast = 2 WHERE run_id = ? AND position = ?", call.id)
            cancel_some(tx, call.run_id, others, ReasonCode.FAIL_FAST.of(job=failed.name))
        member = call


def cancel_unstarted(tx: Transaction, tasks: Sequence[TaskKey], reason: Reason | str) -> None:
    """Cancel unfinished tasks of which no attempt is running. The caller must then call `settle`."""
    for key in tasks:
        cancel_matrix_jobs(tx, key, reason)  # does nothing for a task without matrix jobs
        (old,) = tx.db.execute("SELECT state FROM task WHERE run_id = ? AND position = ?", key.id).fetchone()
        end_task(tx, key, State(old), State.CANCELLED, reason)


def cancel_matrix_jobs(tx: Transaction, matrix: TaskKey, reason: Reason | str, *, is_final: bool = False) -> None:
    """Cancel the unfinished jobs of a matrix.

    The caller must then call `settle`, which updates the run and its pending tasks.
    """
    until = _cleanup_until(tx, matrix.run_id, matrix.name, is_final=is_final)
    cancellation = _Cancellation(matrix.run_id, stored_reason(tx, reason), until)
    for job in _open_tasks(tx, matrix.run_id):
        if job.leg_of != matrix.position:
            continue
        cancellation.mark_task(tx, job.position)
        if job.state == State.RUNNING:
            tx.effects.append(cancellation.stop_attempt(job.attempt_id, job.agent_id))
        else:
            end_task(tx, TaskKey(matrix.run_id, job.position, job.name), State(job.state), State.CANCELLED, reason)


# --- helpers -----------------------------------------------------------------------------------------------------


def _cancel_tasks(
    tx: Transaction, run_id: str, reason: Reason | str, spared: Container[int], *, is_final: bool
) -> None:
    """Cancel a run's unfinished tasks, except at the positions in `spared`. Cleanup tasks only get a deadline."""
    until = _cleanup_until(tx, run_id, is_final=is_final)
    cancellation = _Cancellation(run_id, stored_reason(tx, reason), until)
    allows_cleanup = until is not None and not is_final
    cleanup_names = _cleanup_tasks(tx, run_id, spared) if allows_cleanup else frozenset()
    stops: list[CancelAttempt] = []
    for task in _open_tasks(tx, run_id):
        if task.position in spared:
            continue
        if task.name in cleanup_names:
            cancellation.limit_cleanup(tx, task.position)
        elif task.is_split:
            pass  # a matrix or a call finishes when its jobs or members do
        elif task.state != State.RUNNING:
            end_task(tx, TaskKey(run_id, task.position, task.name), State(task.state), State.CANCELLED, reason)
        else:
            if until is not None:
                cancellation.mark_task(tx, task.position)
            stops.append(cancellation.stop_attempt(task.attempt_id, task.agent_id))
    stops.sort(key=lambda effect: effect.attempt_id)
    tx.effects += stops
    settle(tx, run_id)


def _open_tasks(tx: Transaction, run_id: str) -> list[_OpenTask]:
    return [_OpenTask(*row) for row in tx.db.execute(_OPEN_TASKS, (run_id,))]


def _reason_of_request(command: c.CancelRun | c.CancelTask) -> Reason | str:
    if not command.reason:
        return ""
    return ReasonCode.CANCELLED.of(by=command.owner, message=command.reason)


def _cleanup_until(tx: Transaction, run_id: str, task: str | None = None, *, is_final: bool) -> int | None:
    """Return the deadline for the cleanup work (`when: always`) of a cancelled run or task.

    The tasks of a run clean up together, so the longest grace period among them applies. With `is_final`, there is no
    grace period. Return None while the cluster is at command version 1, because masters of that version cannot store a
    deadline.
    """
    if command_version(tx.db) == versions.FIRST:
        return None
    if is_final:
        return tx.at
    (cleanup_s,) = tx.db.execute(_CLEANUP_S, {"run_id": run_id, "task": task}).fetchone()
    return tx.at + round(1000 * (limits.CLEANUP_S if cleanup_s is None else cleanup_s))


def _cleanup_tasks(tx: Transaction, run_id: str, spared: Container[int]) -> frozenset[str]:
    """Return the tasks with `when: always` that depend, directly or indirectly, on a task that has started.

    If one of them is a call, all its tasks are included.

    A task at a position in `spared` is not being cancelled, so its `when: always` is ignored. For example, suppose that
    a call has `when: always`, and only one of its members is cancelled. The call itself is spared. If it counted as
    cleanup work, so would all its members, and the cancelled one would keep running.
    """
    rows = tx.db.execute(
        "SELECT name, needs, run_when, attempts, position FROM task WHERE run_id = ? ORDER BY position", (run_id,)
    ).fetchall()
    tasks = [_GraphTask(*row) for row in rows]
    always = {task.name for task in tasks if task.run_when == When.ALWAYS and task.position not in spared}
    if not always:
        return frozenset()
    needs = {task.name: json.loads(task.needs) for task in tasks}
    callers = calls.callers_in(tx, run_id)  # the name of each member's call, by the member's name
    started = {task.name for task in tasks if task.attempts}
    # A call has no attempts. It counts as started if a task inside it has started, at any depth.
    started |= {call for name in started for call in calls_around(name, callers)}
    # A called pipeline cleans up only after its own tasks, as it would if it ran alone. So keep only the dependencies
    # between tasks of the same call.
    for name, all_needs in needs.items():
        needs[name] = [need for need in all_needs if callers.get(need) == callers.get(name)]
    cleanup_names = always & dependents_of(started, needs)
    return frozenset(cleanup_names | tasks_within(cleanup_names, callers))
