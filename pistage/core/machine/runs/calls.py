"""Queries and updates the rows of calls and their members; see `core.plans.calls`.

A call is a task that adds another pipeline's tasks to the run. These are its members, and have its position in
`call_of`. If the call has a matrix, its members are "items" instead: each is one copy of the called pipeline.

Like a matrix, a call stays pending while its members run. It is open once the leader has evaluated its condition, and
only then does `end_of` apply to it.

A task's position is its number within its run. `call.id`, in query parameters, is the pair of the run's id and the
call's position. The column `may_fail` is 1 if the task itself may fail, 2 if only its call may fail, and otherwise
NULL. So `may_fail IS 1` selects the tasks whose failure does not fail their call.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Sequence
from enum import StrEnum
from typing import Final, NamedTuple

from pistage.core import limits
from pistage.core.machine.outcome import TaskKey, Transaction
from pistage.core.machine.stored_reasons import loaded_reason, task_ended
from pistage.core.model import State
from pistage.core.plans.calls import tasks_within
from pistage.core.plans.plan import Task
from pistage.core.reasons import Reason, ReasonCode


class CallKind(StrEnum):
    """What the members of a call are."""

    TASKS = "tasks"
    ITEMS = "items"


#: SQL expression for queries on `task`: the name of the call that the task is a member of, or NULL.
CALL_NAME: Final = "(SELECT name FROM task AS call WHERE call.run_id = task.run_id AND call.position = task.call_of)"
#: Selects the name of each called task of a run, and the name of its call.
CALLERS: Final = f"SELECT name, {CALL_NAME} FROM task INDEXED BY task_called WHERE run_id = ? AND call_of IS NOT NULL"
#: SQL expression: the position of a task, given the run's id as ?1 and an expression for the task's name as `{0}`.
#: The first SELECT is fast, because the names of called tasks have an index. The second scans the run's tasks, and is
#: evaluated only if the first finds nothing.
POSITION_OF: Final = """COALESCE(
  (SELECT position FROM task INDEXED BY task_called WHERE run_id = ?1 AND name = {0} AND call_of IS NOT NULL),
  (SELECT position FROM task WHERE run_id = ?1 AND name = {0} LIMIT 1))"""
# In the queries that use this, ?1 is the run's id and ?2 is the call's position.
_MEMBERS: Final = "FROM task INDEXED BY task_member WHERE run_id = ?1 AND call_of = ?2"
_UNFINISHED: Final = f"SELECT 1 {_MEMBERS} AND state IN ('pending', 'queued', 'running') LIMIT 1"
_UNSTARTED: Final = f"SELECT position, name, state, call_kind {_MEMBERS} AND state IN ('pending', 'queued') ORDER BY 1"
# The results of the members in the order in which they finished. An allowed failure counts as a success. The jobs of a
# member with a matrix (`leg_of` is set) are left out, because that member has their result.
_ENDS: Final = f"""
SELECT name, IIF(may_fail IS 1 AND state IN ('failed', 'lost'), 'succeeded', state), reason, is_skip_planned
{_MEMBERS} AND leg_of IS NULL ORDER BY finished_at, position
"""
# The `late_state` of a pending item goes through these values:
# 1. 'waiting': it may not start yet.
# 2. 'due': it has started, and the leader has yet to evaluate its runtime expressions.
# 3. 'known': these are evaluated. Like a 'due' item, it counts as in progress.
# In `_PENDING_ITEMS`, ?3 is the `late_state` to select, and ?4 is the maximum number of items.
_PENDING_ITEMS: Final = (
    f"SELECT position, name {_MEMBERS} AND state = 'pending' AND late_state = ?3 ORDER BY position LIMIT ?4"
)
_STARTED_ITEMS: Final = f"SELECT COUNT(*) {_MEMBERS} AND state = 'pending' AND late_state IN ('due', 'known')"
_FAILED_ITEM: Final = f"SELECT name {_MEMBERS} AND state = 'failed' AND may_fail IS NOT 1 ORDER BY position LIMIT 1"
# Makes a task a member of a call. ?1 is the run's id, ?2 is the task's position, and ?3 is the call's name.
# The subquery reads the call's row, which `POSITION_OF` finds by name. From that row, the member gets:
# - The call's position, as `call_of`.
# - The reason and the deadline for cleanup, which are set if the call is being cancelled.
# - A `may_fail` of 2 if the call may fail, unless the member has a value of its own (`task.may_fail`).
_LINK: Final = f"""
UPDATE task SET (call_of, cancel_reason, cleanup_until, may_fail) = (
  SELECT position, cancel_reason, cleanup_until, COALESCE(task.may_fail, IIF(may_fail, 2, NULL))
  FROM task AS call WHERE run_id = ?1 AND position = {POSITION_OF.format("?3")})
WHERE run_id = ?1 AND position = ?2
"""
# A call shares two columns with a matrix: `legs_max` holds its `max_parallel`, and `fails_fast` its `fail_fast`.
_MARK_AS_CALL: Final = "UPDATE task SET call_kind = ?, legs_max = ?, fails_fast = ? WHERE run_id = ? AND position = ?"
# Selects the calls whose items are created during the run, ordered by position. Only those still have a matrix in their
# JSON, `spec`. Every call has a `legs_max`, but SQLite uses the partial index only if the query repeats its condition.
_EXPANDED: Final = """
SELECT name, position, needs FROM task INDEXED BY task_matrix
WHERE run_id = ? AND legs_max IS NOT NULL AND call_kind = 'items' AND json_type(spec, '$.matrix') = 'object' ORDER BY 2
"""
_NAMED_MAX: Final = 5


def link(tx: Transaction, run_id: str, tasks: Iterable[tuple[int, Task]]) -> None:
    """Mark the calls among new tasks, and tie members to their calls. A call must precede its members."""
    for position, task in tasks:
        if task.called_by is not None:
            tx.db.execute(_LINK, (run_id, position, task.called_by))
        if (call := task.call) is not None:
            kind = CallKind.ITEMS if call.has_items else CallKind.TASKS
            max_parallel = call.max_parallel or limits.LEGS_MAX  # by default, as many as a matrix can have
            tx.db.execute(_MARK_AS_CALL, (kind, max_parallel, call.fail_fast, run_id, position))


def callers_in(tx: Transaction, run_id: str) -> dict[str, str]:
    """Map the name of each called task of a run to the name of its call."""
    return dict(tx.db.execute(CALLERS, (run_id,)).fetchall())


def positions_within(tx: Transaction, call: TaskKey) -> set[int]:
    """Return the positions of all the tasks that a call contains."""
    sql = "SELECT position, call_of FROM task INDEXED BY task_member WHERE run_id = ? AND call_of IS NOT NULL"
    return tasks_within({call.position}, dict(tx.db.execute(sql, (call.run_id,)).fetchall()))


def unstarted_within(tx: Transaction, call: TaskKey) -> list[tuple[TaskKey, State]]:
    """Return the pending and queued tasks that a call contains."""
    found = []
    for position, name, state, kind in tx.db.execute(_UNSTARTED, call.id).fetchall():
        key = TaskKey(call.run_id, position, name)
        found.append((key, State(state)))
        if kind:  # the member is a call itself
            found += unstarted_within(tx, key)
    return found


def next_items(tx: Transaction, call: TaskKey, most: int) -> list[TaskKey]:
    """Return the items that can start while at most `most` are in progress."""

    def waiting_items(count: int) -> list[TaskKey]:
        rows = tx.db.execute(_PENDING_ITEMS, (call.run_id, call.position, "waiting", count)).fetchall()
        return [TaskKey(call.run_id, position, name) for position, name in rows]

    if not waiting_items(1):
        return []
    (in_progress,) = tx.db.execute(_STARTED_ITEMS, call.id).fetchone()
    return waiting_items(max(most - in_progress, 0))


def failed_item(tx: Transaction, call: TaskKey) -> str | None:
    """Return the name of an item whose failure fails the call."""
    return next((name for (name,) in tx.db.execute(_FAILED_ITEM, call.id).fetchall()), None)


def end_of(tx: Transaction, call: TaskKey, kind: str) -> tuple[State, Reason | str] | None:
    """Return the final state of an open call and its reason, or None while a member is unfinished."""
    if tx.db.execute(_UNFINISHED, call.id).fetchone():
        return None
    members = [_EndedMember(*row) for row in tx.db.execute(_ENDS, call.id).fetchall()]
    failed = [one for one in members if one.state in {State.FAILED, State.LOST}]
    if failed and kind == CallKind.ITEMS:
        names = [one.name for one in failed[:_NAMED_MAX]]
        return State.FAILED, ReasonCode.ITEMS_FAILED.of(names=names, more=len(failed) - len(names), total=len(members))
    if failed:  # the reason names the first member that failed, and includes that member's reason
        return State.FAILED, task_ended(tx.db, failed[0].name, failed[0].reason)
    cancelled = [one for one in members if one.state == State.CANCELLED]
    if cancelled:
        return State.CANCELLED, loaded_reason(tx.db, cancelled[0].reason)
    return _end_without_failure(tx, members)


class _EndedMember(NamedTuple):
    """A row of the query `_ENDS`."""

    name: str
    state: str
    reason: str  # as it is stored; `loaded_reason` decodes it
    is_skip_planned: int  # not 0 if the member was skipped in a way that does not block its dependents


def _end_without_failure(tx: Transaction, members: Sequence[_EndedMember]) -> tuple[State, Reason | str]:
    """Return the end of a call whose members have each succeeded or been skipped.

    The call succeeds, except that it is skipped in two cases:

    - A rollback, which repeats only part of a run, has left out a member (`ROLLBACK_ONLY`), and that skip keeps the
      member's dependents from running. The call's dependents must then not run either.
    - All members were skipped.
    """
    skipped = [one for one in members if one.state == State.SKIPPED]
    reasons = [loaded_reason(tx.db, one.reason) for one in skipped]
    for member, reason in zip(skipped, reasons, strict=True):
        if reason.code is ReasonCode.ROLLBACK_ONLY and not member.is_skip_planned:
            return State.SKIPPED, reason
    if len(skipped) < len(members):
        return State.SUCCEEDED, ""
    return State.SKIPPED, reasons[0]


def set_needs(tx: Transaction, call: TaskKey, needs: Sequence[str]) -> None:
    """Replace the dependencies of a call whose items have been created or removed."""
    tx.db.execute("UPDATE task SET needs = ? WHERE run_id = ? AND position = ?", (json.dumps(needs), *call.id))


def drop_stale_items(tx: Transaction, run_id: str, kept: Collection[str]) -> None:
    """Remove the items that a retried run has copied from the original run, where they may be out of date.

    A call can make its items from a list that another task outputs. If that task runs again, the list may change, so
    the items must be made anew. `kept` names the tasks whose results the retry keeps. If one of them is within the
    call, the call's items stay: that task depends on the list, so it would not be kept if the list were made anew.
    """
    for name, position, needs in tx.db.execute(_EXPANDED, (run_id,)).fetchall():
        call = TaskKey(run_id, position, name)
        names_within = tasks_within({name}, callers_in(tx, run_id))
        if names_within.isdisjoint(kept):
            stale = [(run_id, one) for one in sorted(positions_within(tx, call))]
            tx.db.executemany("DELETE FROM task_values WHERE run_id = ? AND position = ?", stale)
            tx.db.executemany("DELETE FROM task WHERE run_id = ? AND position = ?", stale)
            set_needs(tx, call, [one for one in json.loads(needs) if one not in names_within])
