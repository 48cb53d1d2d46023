"""Performs the state transitions of runs and tasks.

A command that changes a task calls a transition such as `end_task`, and then `settle`. To *settle* is to make every
further transition that the new states allow. For example, when `build` fails, settling skips `test`, which needs it,
and then fails the run. Matrices and calls have tasks of their own (see `task_tree`), and end after the last of them.

Before a ready task is queued, the leader may have to evaluate its runtime expressions (the column `late_state`) or
compute its reuse key (`reuse_state`). Either column is NULL if the task has no such work. Otherwise it starts as
'waiting', and setting it to 'due' asks the leader. Once the expressions are evaluated, `late_state` is 'known'.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from pistage.core import commands as c
from pistage.core import limits
from pistage.core.changes import RunActivated, RunEnded, RunReprioritised, TaskUnqueued
from pistage.core.commands import versions
from pistage.core.machine import commit_statuses, deployments, idle_time, notices
from pistage.core.machine.deployments import good_releases
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import ReleaseRun, TaskKey, Transaction
from pistage.core.machine.repository_runs import APPROVAL_POSITION
from pistage.core.machine.runs import (
    approval_requests,
    calls,
    empty_runs,
    logs,
    matrix,
    queued_tasks,
    run_reasons,
    stored_bytes,
    task_tree,
    waits,
)
from pistage.core.machine.runs.dependencies import PendingTask, run_state, transitions_of
from pistage.core.machine.runs.due_afters import mark_due_afters
from pistage.core.machine.runs.task_tree import SettlingTask
from pistage.core.machine.runs.untrusted import STARTED_RUNS
from pistage.core.machine.schedule_history import schedule_results
from pistage.core.machine.stored_reasons import loaded_reason, stored_reason
from pistage.core.model import State, check_transition
from pistage.core.plans.plan import When
from pistage.core.reasons import Reason, ReasonCode
from pistage.errors import Code, PistageError

#: The column `may_fail` of a task whose failure counts as a success for its dependents and the run. With 2, only a call
#: around the task may fail, so its dependents see the failure. With NULL, the run sees it too.
_COUNTS_AS_SUCCESS = 1
#: The column `is_skip_planned` of a task that was skipped during the run, as by a false condition, and does not block
#: its dependents. With 1, the plan has skipped the task, which does not block them either. With 0, a skip blocks them.
_SKIPPED_DURING_RUN = 2
_UNAPPROVED = ReasonCode.COMMIT_NOT_APPROVED.of()

_MARK_SKIP_NON_BLOCKING = f"UPDATE task SET is_skip_planned = {_SKIPPED_DURING_RUN} WHERE run_id = ? AND position = ?"
# Does the same for the member at the position ?2 of the run ?1, if the skip of its call at ?3 does not block either.
_INHERIT_SKIP = f"""
UPDATE task SET is_skip_planned = {_SKIPPED_DURING_RUN} WHERE run_id = ?1 AND position = ?2
AND (SELECT is_skip_planned FROM task WHERE run_id = ?1 AND position = ?3)
"""
# Finds a dependency (`need`) that would have blocked a task (`own`), if the task's `when` were `success`.
_UNMET_NEED = """
SELECT 1 FROM task AS own JOIN task AS need USING (run_id)
WHERE run_id = ? AND own.position = ? AND own.run_when != 'success' AND need.state != 'succeeded'
  AND need.name IN (SELECT value FROM json_each(own.needs)) AND NOT need.is_skip_planned
  AND need.call_of IS own.call_of AND NOT (need.may_fail IS 1 AND need.state IN ('failed', 'lost'))
"""
# Marks the task at the position ?2 of the run ?1 or, if that task is a matrix, its jobs. `legs_max IS NULL` leaves out
# the row of the matrix itself.
_ASK_FOR_KEYS = """
UPDATE task SET reuse_state = 'due' WHERE run_id = ?1 AND (position = ?2 OR leg_of = ?2)
AND state = 'pending' AND reuse_state = 'waiting' AND legs_max IS NULL
"""
# The first parameter is whether all tasks have ended. Only then is the plan parsed for `must_run_steps`, which is
# otherwise NULL. The last column is whether the run has a deployment.
_RUN_PROGRESS = f"""
SELECT state, cancel_reason, idle_since, IIF(?, {empty_runs.MUST_RUN_STEPS}, NULL),
  EXISTS (SELECT 1 FROM deployment WHERE run_id = run.id) FROM run WHERE id = ?
"""


def expire(tx: Transaction, command: c.ExpireTask) -> dict[str, object]:
    """Fail a task whose queue timeout has expired. Rejected if the task is not queued or still has time left."""
    row = tx.db.execute(
        "SELECT name, state, ready_at, queue_timeout_ms FROM task WHERE run_id = ? AND position = ?",
        (command.run_id, command.position),
    ).fetchone()
    name, state, ready_at, timeout_ms = row or ("", None, 0, 0)  # an unknown task is rejected as not queued
    deadline = queued_tasks.expiry(ready_at, timeout_ms) if state == State.QUEUED else None
    if deadline is None or deadline > command.at:
        raise PistageError(Code.CONFLICT, f"task {command.position} of run {command.run_id} may wait")
    key = TaskKey(command.run_id, command.position, name)
    end_task(tx, key, State.QUEUED, State.FAILED, ReasonCode.QUEUE_TIMEOUT.of(timeout_s=timeout_ms / 1000))
    settle(tx, command.run_id, [key.position])
    return {}


def set_priority(tx: Transaction, command: c.SetRunPriority) -> dict[str, object]:
    """Change the priority of a run. This affects its waiting tasks."""
    row = tx.db.execute("SELECT state, priority FROM run WHERE id = ?", (command.run_id,)).fetchone()
    if row is None:
        raise PistageError(Code.NOT_FOUND, f"no run {command.run_id}", hint="see pistage ps")
    state, old = row
    if State(state).is_terminal:
        raise PistageError(Code.CONFLICT, f"the run has ended: it is {state}")
    if old != command.priority:
        tx.db.execute("UPDATE run SET priority = ? WHERE id = ?", (command.priority, command.run_id))
        tx.record(command.run_id, "run_reprioritised", old=old, priority=command.priority, owner=command.owner)
        tx.changes.append(RunReprioritised(command.run_id, command.priority))
    return {"priority": command.priority}


def settle(tx: Transaction, run_id: str, changed: Sequence[int] = ()) -> None:
    """Propagate changes in a run's tasks: queue or skip the pending tasks that depend on them, and update the run's own
    state.

    `changed` may hold the positions of all the tasks that have changed. If they are called tasks, only their calls
    are read, so that the cost does not grow with the number of items.
    """
    # Read all tasks only if one is pending, so that finishing one of 2,000 independent tasks does not read 2,000 rows.
    states = task_tree.load_states(tx, run_id)
    if State.PENDING in states:
        affects_root = [_settle_enclosing_calls(tx, run_id, position) for position in changed]
        needs_pass = not changed or any(affects_root)  # without `changed`, any task may have changed
        while needs_pass:
            needs_pass = _settle_tasks(tx, run_id)
        states = task_tree.load_states(tx, run_id)
    # A command that arrives late may name a run that was removed, or whose tasks were compacted (`task_counts` is then
    # set). Such a run has no task rows, so `states` is empty, and it must be left alone.
    if states or tx.db.execute("SELECT 1 FROM run WHERE id = ? AND task_counts IS NULL", (run_id,)).fetchone():
        _settle_run(tx, run_id, states)


# --- transitions of tasks ---


def release_task(tx: Transaction, key: TaskKey) -> None:
    """Queue a pending task that is ready: its runtime expressions are evaluated, and nothing blocks it.

    One special task only holds back a fork's run until a user approves. That task has no steps, so it succeeds
    immediately instead of being queued.

    The caller must then call `settle`, which updates the run and its pending tasks.
    """
    if key.position == APPROVAL_POSITION and _needs_approval(tx, key.run_id):
        end_task(tx, key, State.PENDING, State.SUCCEEDED, "")
    else:
        queue_task(tx, key)


def queue_task(tx: Transaction, key: TaskKey) -> None:
    """Queue a pending task, or begin its `wait`."""
    if not waits.hold_back(tx, key):
        queue_now(tx, key)


def queue_now(tx: Transaction, key: TaskKey) -> None:
    """Move a pending task to the queue, where it waits for an agent."""
    tx.db.execute(
        "UPDATE task SET state = 'queued', ready_at = ? WHERE run_id = ? AND position = ? AND state = 'pending'",
        (tx.at, key.run_id, key.position),
    )
    tx.record(key.run_id, "task_queued", task=key.name)
    queued_tasks.announce(tx, key.run_id, key.position)


def skip_task(tx: Transaction, key: TaskKey, reason: Reason) -> None:
    """Skip a pending task whose condition is false. The caller must then call `settle`.

    The skip does not block dependent tasks, and a retry decides it again. There is one exception. Suppose that `build`
    fails, and `notify`, which needs it and has `when: always`, is then skipped. That skip does block the dependents of
    `notify`, because it would otherwise hide the failure from them. Older command versions lack this exception.
    """
    knows_exception = command_version(tx.db) >= versions.TASK_STATES_SINCE
    would_hide_failure = knows_exception and tx.db.execute(_UNMET_NEED, key.id).fetchone()
    if not would_hide_failure:
        tx.db.execute(_MARK_SKIP_NON_BLOCKING, key.id)
    end_task(tx, key, State.PENDING, State.SKIPPED, reason)


def end_task(tx: Transaction, key: TaskKey, old: State, new: State, reason: Reason | str) -> None:
    """Move a task from the state `old` to the final state `new`.

    The caller must then call `settle`, which updates the run and its pending tasks.

    If a task with `may_fail` fails while still unapproved, the task is recorded as cancelled. Otherwise the tolerated
    failure would let dependent tasks run without the approval.
    """
    if (old, new) == (State.PENDING, State.FAILED) and approval_requests.may_fail_unapproved(tx.db, key):
        new = State.CANCELLED
    check_transition(str(key), old, new)
    if old is State.QUEUED:
        tx.changes.append(TaskUnqueued(key.run_id, key.position))
    if old is State.PENDING:
        approval_requests.withdraw(tx, key)
    stored = stored_reason(tx, reason)
    tx.db.execute(
        "UPDATE task SET state = ?, reason = ?, finished_at = ? WHERE run_id = ? AND position = ? AND state = ?",
        (new, stored, tx.at, key.run_id, key.position, old),
    )
    deployments.note_end(tx, key, new, reason)
    tx.record(key.run_id, "task_finished", task=key.name, state=new, reason=stored)


def ask_for_keys(tx: Transaction, run_id: str, position: int) -> None:
    """Ask the leader to check whether a task with `reuse` can use an earlier result instead of running.

    For a matrix, each job is checked.
    """
    tx.has_due_tasks |= tx.db.execute(_ASK_FOR_KEYS, (run_id, position)).rowcount > 0


# --- transitions of runs ---


def start(tx: Transaction, run_id: str) -> None:
    """Move a queued run to the state `running`, when its first task is assigned to an agent, or resume a parked run.

    A run is parked while it does nothing but `wait`. It then does not count towards the limits of queue and project.

    This affects no other task, so the caller need not update the run's tasks with `settle`.
    """
    row = tx.db.execute(f"SELECT state, is_parked, {waits.HAS_DEADLINE} FROM run WHERE id = ?", (run_id,)).fetchone()
    state, is_parked, has_deadline = row
    if state == State.QUEUED:
        move_run(tx, run_id, State.QUEUED, State.RUNNING)
        tx.has_due_waits |= bool(has_deadline)  # wakes the leader's timer for waits, if the run has a `run_timeout`
    elif is_parked:
        waits.unpark(tx, run_id)


def move_run(tx: Transaction, run_id: str, old: State, new: State, reason: Reason | str = "") -> None:
    """Change a run's state.

    If the run finishes, also release its agent resources, activate `after` triggers and create notifications.
    """
    check_transition(f"run {run_id}", old, new)
    reason = stored_reason(tx, reason)
    output_bytes = logs.stored_log_bytes(tx.db, run_id) if new.is_terminal else None
    has_started = new is State.RUNNING
    # The two CASE expressions set `started_at` only if the run starts, and `finished_at` only if it finishes.
    # RETURNING gives whether the run belongs to a scheduled time: a schedule created it (`nominal`), or it is
    # downstream of such a run (`time_follower`). There is no row if the run was not in the state `old`.
    scheduled_rows = tx.db.execute(
        "UPDATE run SET state = ?, reason = ?, started_at = CASE WHEN ? THEN ? ELSE started_at END,"
        " finished_at = CASE WHEN ? THEN ? ELSE finished_at END, output_bytes = ? WHERE id = ? AND state = ?"
        " RETURNING nominal IS NOT NULL OR id IN (SELECT run_id FROM time_follower)",
        (new, reason, has_started, tx.at, new.is_terminal, tx.at, output_bytes, run_id, old),
    ).fetchall()
    if has_started:
        tx.record(run_id, "run_started")
        tx.changes.append(RunActivated(*tx.db.execute(f"{STARTED_RUNS} WHERE id = ?", (run_id,)).fetchone()))
    if new is State.CANCELLED:
        commit_statuses.note_cancelled(tx, run_id)
    if new.is_terminal:
        may_be_scheduled = not scheduled_rows or any(is_scheduled for (is_scheduled,) in scheduled_rows)
        stored_bytes.count_for_run(tx, run_id, output_bytes or 0)
        _announce_end_of_run(tx, run_id, new, reason, may_be_scheduled=may_be_scheduled)


# --- settling the tasks of one pipeline ---


def _settle_tasks(tx: Transaction, run_id: str, call: int | None = None) -> bool:
    """Move the pending tasks of the root pipeline, or of a `call`. Return whether another pass is required."""
    rows = task_tree.load_members(tx, run_id, call)
    if call is None and _cancel_if_unapproved(tx, run_id, rows):
        return False
    call_rows = [row for row in rows if row.call_kind]
    has_call_ended = False
    for row in call_rows:
        if _settle_call(tx, run_id, row) != row.state:
            has_call_ended = True
    if has_call_ended:  # `rows` is out of date
        return True
    states = {row.name: _state_for_others(State(row.state), row.may_fail) for row in rows}
    _settle_matrices(tx, run_id, rows, states)
    has_failed = _move_pending_tasks(tx, run_id, rows, states)
    # The members of a call that has just been skipped end in the next pass.
    has_skipped_call = any(states[row.name] is State.SKIPPED and row.state != State.SKIPPED for row in call_rows)
    return has_failed or has_skipped_call


def _cancel_if_unapproved(tx: Transaction, run_id: str, rows: Sequence[SettlingTask]) -> bool:
    """Cancel all tasks of a fork's run that was not approved, including those with `when: always`.

    In such a run, the task at `APPROVAL_POSITION` stands for the approval. Return whether the run was refused.
    """
    approval_state = State(rows[APPROVAL_POSITION].state)
    is_refused = approval_state.is_terminal and approval_state is not State.SUCCEEDED
    if not is_refused or not _needs_approval(tx, run_id):
        return False
    for row in rows:
        key = TaskKey(run_id, row.position, row.name)
        if row.state == State.PENDING:
            end_task(tx, key, State.PENDING, State.CANCELLED, _UNAPPROVED)
        _end_members(tx, key, State.CANCELLED)
    return True


def _move_pending_tasks(tx: Transaction, run_id: str, rows: Sequence[SettlingTask], states: dict[str, State]) -> bool:
    """Advance or end each pending task whose dependencies decide its fate. Return whether one has failed.

    `states` maps each task's name to its state as its dependents see it. `transitions_of` updates that mapping.
    """
    non_blocking_skips = {row.name for row in rows if row.is_skip_planned}
    pending = [
        PendingTask(row.position, row.name, row.needs_among(states), When(row.run_when))
        for row in rows
        if row.awaits_needs
    ]
    # `transitions_of` needs the whole dependency graph only for a cancelled task or `when: failure`. Masters of the
    # first command version never used the graph.
    needs_graph = State.CANCELLED in states.values() or any(task.run_when is When.FAILURE for task in pending)
    uses_graph = needs_graph and command_version(tx.db) != versions.FIRST
    row_at = {row.position: row for row in rows}
    has_failed = False
    for move in transitions_of(
        pending, states, non_blocking_skips, task_tree.dependency_graph(rows) if uses_graph else None
    ):
        key = TaskKey(run_id, move.position, move.name)
        if move.to is not State.QUEUED:
            end_task(tx, key, State.PENDING, move.to, move.reason)
        elif loss := row_at[move.position].fatal_volume_loss:
            end_task(tx, key, State.PENDING, State.FAILED, Reason.load(loss))
            has_failed = True
        else:
            _advance_ready_task(tx, key, row_at[move.position])
    return has_failed


def _advance_ready_task(tx: Transaction, key: TaskKey, row: SettlingTask) -> None:
    """Queue a task whose dependencies allow it to run, unless the leader has work to do for it first."""
    if row.late_state is not None:
        # If the expressions are already evaluated, this does nothing. The task is then waiting for approval.
        _ask_for_expressions(tx, key)
    elif row.reuse_state is not None:
        ask_for_keys(tx, key.run_id, key.position)
    else:
        queue_task(tx, key)


def _ask_for_expressions(tx: Transaction, key: TaskKey) -> None:
    """Ask the leader to evaluate the runtime expressions of a task, unless it has already been asked."""
    changed = tx.db.execute(
        "UPDATE task SET late_state = 'due' WHERE run_id = ? AND position = ? AND late_state = 'waiting'", key.id
    )
    tx.has_due_tasks = tx.has_due_tasks or changed.rowcount > 0


def _state_for_others(state: State, may_fail: int | None) -> State:
    """Return a task's state as its dependents see it, for whom an allowed failure is a success."""
    is_allowed_failure = may_fail == _COUNTS_AS_SUCCESS and state in {State.FAILED, State.LOST}
    return State.SUCCEEDED if is_allowed_failure else state


def _needs_approval(tx: Transaction, run_id: str) -> bool:
    return bool(tx.db.execute("SELECT needs_approval FROM run WHERE id = ?", (run_id,)).fetchone()[0])


# --- settling matrices ---


def _settle_matrices(tx: Transaction, run_id: str, rows: Sequence[SettlingTask], states: dict[str, State]) -> None:
    """Settle each matrix among `rows` that is waiting for its jobs, and store its new state in `states`."""
    for row in rows:
        if row.is_split and row.call_kind is None:
            if row.reuse_state is not None:
                ask_for_keys(tx, run_id, row.position)
            states[row.name] = _settle_matrix(tx, TaskKey(run_id, row.position, row.name), row.may_fail)


def _settle_matrix(tx: Transaction, key: TaskKey, may_fail: int | None) -> State:
    """Finish a matrix task if all its jobs have finished, or else queue as many of its jobs as may run now.

    Return the state of the matrix as dependent tasks should see it. That state can differ from the real one if the
    matrix is allowed to fail (`may_fail`).
    """
    ended = matrix.end_of(tx, key)
    if ended is None:
        due = matrix.next_of(tx, key.run_id, key.position)
        # `due` lists the jobs that may start now. The matrix may still have to wait for its environment's lock, and
        # then for approval. Each `hold_back` requests what is missing. The approval shows the first job's message.
        if due and not deployments.hold_back(tx, key) and not approval_requests.hold_back(tx, key, due[0]):
            for leg in due:
                queue_task(tx, leg)
        return State.PENDING
    state, reason = ended
    end_task(tx, key, State.PENDING, state, reason)
    return _state_for_others(state, may_fail)


# --- settling calls ---


def _settle_enclosing_calls(tx: Transaction, run_id: str, position: int) -> bool:
    """Settle the calls around a changed task, from the innermost outward.

    Return whether the change may affect the tasks of the root pipeline. It cannot while one of the calls is unfinished.
    """
    row = task_tree.load_task(tx, run_id, position)
    if row is None:
        return True
    # A member of a call or a task with `wait` that has only been queued has no result that others could react to.
    if row.state == State.QUEUED and (row.call_of is not None or row.wait_until is not None):
        return False
    if row.call_of is None:  # the changed task is itself in the root pipeline
        return True
    if row.call_kind is not None and not _settle_call(tx, run_id, row).is_terminal:  # it is itself an unfinished call
        return False
    while row.call_of is not None:
        row = task_tree.load_task(tx, run_id, row.call_of)
        assert row is not None, "a member has a call"
        # The only item that has changed is the one that the loop comes from, and that is settled already.
        if row.call_kind is not None and not _settle_call(tx, run_id, row, settles_items=False).is_terminal:
            return False
    return True  # the outermost call has ended


def _settle_call(tx: Transaction, run_id: str, row: SettlingTask, *, settles_items: bool = True) -> State:
    """Move the members of a call, and finish the call after the last of them. Return the call's state."""
    key = TaskKey(run_id, row.position, row.name)
    state = State(row.state)
    if state.is_terminal:
        _end_members(tx, key, state)
    if not row.is_split or row.call_kind is None:
        return state
    if row.call_kind == calls.CallKind.ITEMS:
        if settles_items:
            for item in task_tree.load_members(tx, run_id, row.position):
                _settle_call(tx, run_id, item)
        _start_items(tx, key, row)
    else:
        while _settle_tasks(tx, run_id, row.position):
            pass
    if (ended := calls.end_of(tx, key, row.call_kind)) is None:
        return state
    state, reason = ended
    # `skip_task` lets the dependents of a skipped call run, while `end_task` blocks them. A member that a rollback has
    # left out as unrelated (ROLLBACK_ONLY) is a blocking skip, so its call blocks too.
    if state is State.SKIPPED and isinstance(reason, Reason) and reason.code is not ReasonCode.ROLLBACK_ONLY:
        skip_task(tx, key, reason)
    else:
        end_task(tx, key, State.PENDING, state, reason)
    return state


def _start_items(tx: Transaction, key: TaskKey, row: SettlingTask) -> None:
    """Start as many items of a call as its limit allows. After a failure, `fail_fast` cancels the waiting items."""
    if row.fails_fast and (failed := calls.failed_item(tx, key)):
        for item in calls.next_items(tx, key, most=limits.LEGS_MAX):  # the highest limit yields all waiting items
            end_task(tx, item, State.PENDING, State.CANCELLED, ReasonCode.FAIL_FAST.of(job=failed))
            _end_members(tx, item, State.CANCELLED)
    for item in calls.next_items(tx, key, most=row.legs_max or 0):
        _ask_for_expressions(tx, item)  # an item is a call, whose members move once its `late_state` is 'known'


def _end_members(tx: Transaction, call: TaskKey, state: State) -> None:
    """End the tasks within a call that has ended without them, including those with `when: always`."""
    is_call_cancelled = state is State.CANCELLED
    for key, old in calls.unstarted_within(tx, call):
        can_be_skipped = old is State.PENDING and not is_call_cancelled
        new = State.SKIPPED if can_be_skipped else State.CANCELLED
        tx.db.execute(_INHERIT_SKIP, (*key.id, call.position))
        end_task(tx, key, old, new, ReasonCode.CALL_ENDED.of(task=call.name, state=state))


# --- settling the run ---


def _settle_run(tx: Transaction, run_id: str, states: Collection[State]) -> None:
    """Update a run's idle time and its own state, given the `states` in which it has tasks."""
    has_ended = all(one.is_terminal for one in states)
    # With `must_run_steps`, a local or remote run fails if no step ran. It is read only once all tasks have ended.
    state, cancel_reason, idle_since, must_run_steps, deploys = tx.db.execute(
        _RUN_PROGRESS, (has_ended, run_id)
    ).fetchone()
    if deploys:
        good_releases.update(tx, run_id)  # records whether the tests of the run's deployments have passed
    _update_idle_time(tx, run_id, states, idle_since)
    if State.PENDING in states and State.QUEUED not in states and State.RUNNING not in states:
        waits.park_if_idle(tx, run_id)
    old = State(state)
    new = run_state(old, states)
    # A finished run keeps its state, even if its tasks suggest another: a run can fail although none of its tasks did.
    if new is old or old.is_terminal:
        return
    if new is State.CANCELLED and not cancel_reason:
        # If `run_timeout` expired but let a deployment continue, the cause is in the column `reason` instead.
        (cancel_reason,) = tx.db.execute("SELECT NULLIF(reason, '') FROM run WHERE id = ?", (run_id,)).fetchone()
    if new is State.SUCCEEDED and must_run_steps and (reason := empty_runs.find_reason(tx.db, run_id)):
        # No step ran, so the run fails, because its success would be misleading.
        move_run(tx, run_id, old, State.FAILED, reason=reason)
    elif cancel_reason and (reason := loaded_reason(tx.db, cancel_reason)).code is ReasonCode.RUN_DEADLINE:
        # `run_timeout` stops the tasks by cancelling them, but the run counts as failed.
        # If everything passed except deployments that never ran, `note_cancelled` has it listed as "not deployed".
        commit_statuses.note_cancelled(tx, run_id)
        move_run(tx, run_id, old, State.FAILED, reason=reason)
    else:
        move_run(tx, run_id, old, new, reason=run_reasons.reason_for(tx, run_id, new, cancel_reason))


def _update_idle_time(tx: Transaction, run_id: str, states: Collection[State], idle_since: int | None) -> None:
    """Begin or end a period in which the run only waits. `idle_since` is None unless such a period is in progress."""
    is_idle = idle_time.is_idle(tx.db, run_id, states) and command_version(tx.db) >= versions.IDLE_TIME_SINCE
    if is_idle and idle_since is None:
        idle_time.begin(tx, run_id)
    elif not is_idle and idle_since is not None:
        idle_time.end(tx, run_id, idle_since)


def _announce_end_of_run(tx: Transaction, run_id: str, state: State, reason: str, *, may_be_scheduled: bool) -> None:
    """Tell the scheduler, the `after` triggers, the schedules, the agents and the notifications that a run is over."""
    tx.changes.append(RunEnded(run_id))
    tx.record(run_id, "run_finished", state=state, reason=reason)
    afters = mark_due_afters(tx, run_id)
    if may_be_scheduled:
        schedule_results.run_ended(tx, run_id, state, afters)
    agents = tx.db.execute(
        "SELECT DISTINCT agent_id FROM attempt WHERE run_id = ? ORDER BY agent_id", (run_id,)
    ).fetchall()
    tx.effects.append(ReleaseRun(run_id=run_id, agent_ids=tuple(agent for (agent,) in agents)))
    notices.run_ended(tx, run_id)
