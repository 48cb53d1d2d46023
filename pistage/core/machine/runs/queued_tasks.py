"""Reads queued tasks from the state in the form that the scheduler needs."""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Iterable, Sequence
from typing import Any

from pistage.core.changes import TaskQueued, WaitingTask
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.runs.task_slots import SLOT, slot_in
from pistage.value import replace

#: Selects tasks for `waiting_task`. Append a WHERE clause. The two subqueries give the agents that have refused the
#: task, as a JSON list, and the agent that returned its latest attempt to the queue. Both are NULL without attempts.
WAITING = f"""
SELECT task.run_id, task.position, task.name, run.queue, run.owner, run.priority, run.created_at, task.ready_at,
  task.demand, task.queue_timeout_ms, task.gang, run.concurrency, run.concurrency_limit, run.is_untrusted,
  run.is_backfill, run.project, IIF(task.attempts = 0, NULL, (
    SELECT json_group_array(agent_id) FROM attempt
    WHERE run_id = task.run_id AND position = task.position AND is_returned AND failure = 'refused')),
  IIF(task.attempts = 0, NULL, (SELECT agent_id FROM attempt WHERE id = task.attempt_id AND is_returned)),
  {SLOT} AS slot, task.attempts
FROM task JOIN run ON run.id = task.run_id
"""
#: Selects the agents on which a task has had attempts.
TRIED_ON = "SELECT DISTINCT agent_id FROM attempt WHERE run_id = ? AND position = ? ORDER BY agent_id"


def waiting_task(row: Sequence[Any], tried_on: Iterable[str] = ()) -> WaitingTask:
    """Build the scheduler's description of a queued task from a row of the `WAITING` query.

    `tried_on` lists the agents that ran earlier attempts of the task.
    """
    run_id, position, name, queue, owner, priority, created_at, ready_at, demand, timeout_ms, gang, *more = row
    group, group_limit, is_untrusted, is_backfill, project, refused_by, returned_by, slot, _ = more
    return WaitingTask(
        run_id=run_id,
        position=position,
        name=name,
        queue=queue,
        owner=owner,
        priority=priority,
        created_at=created_at,
        ready_at=ready_at,
        demand=demand,
        expires_at=expiry(ready_at, timeout_ms),
        gang=gang,
        group=group,
        group_limit=group_limit,
        tried_on=frozenset(tried_on),
        is_untrusted=bool(is_untrusted),
        is_backfill=bool(is_backfill),
        project=project,
        refused_by=frozenset(json.loads(refused_by) if refused_by else ()),
        returned_by=returned_by,
        slot=slot_in(slot),
    )


def expiry(ready_at: int, timeout_ms: int | None) -> int | None:
    """Return the time at which a task's queue timeout expires, or None if it has no timeout."""
    return None if timeout_ms is None else ready_at + timeout_ms


def announce(tx: Transaction, run_id: str, position: int, *, not_before: int = 0) -> None:
    """Hand a queued task to the scheduler, optionally with the earliest time at which the task may start.

    That time, `not_before`, is held only in memory. A new leader may therefore start the task earlier.
    """
    row = tx.db.execute(WAITING + " WHERE task.run_id = ? AND task.position = ?", (run_id, position)).fetchone()
    *_, attempts = row
    tried_on = _tried_on(tx.db, run_id, position) if attempts else ()
    task = waiting_task(row, tried_on)
    tx.changes.append(TaskQueued(replace(task, ready_at=not_before) if not_before > task.ready_at else task))


def _tried_on(db: sqlite3.Connection, run_id: str, position: int) -> list[str]:
    return [agent_id for (agent_id,) in db.execute(TRIED_ON, (run_id, position))]
