"""Queries for trace export: finished runs in order, and the tasks, attempts and steps that become spans."""

from __future__ import annotations

from sqlite3 import Row
from typing import Final

from pistage.core import codec
from pistage.core.machine import meta
from pistage.core.plans.plan import Task
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.call_queries import WITH_MEMBERS
from pistage.master.state.queries.task_queries import AGENT_NAME

_RUN: Final = """
SELECT id, project, name, number, state, queue, retry_of, created_at, finished_at, repository, git_ref, git_commit,
  pull_request, source
FROM run WHERE id = ?
"""
# Selects the tasks of the run ?1. A "call" is a task that runs another pipeline, whose tasks are its "members". Only a
# call has a `call_kind`.
# - `parent` is the position of a job's matrix (`leg_of`), or of a member's call (`call_of`).
# - `kept_from` is the earlier run from which the task's result was carried over or reused, if any.
# - `failure` comes from the task's last attempt, unless the agent returned that attempt before it started.
# - `matrix` holds the values of a matrix job, or those of a call.
# - `started_at` is the task's own start time. Without one, a matrix gets the earliest start of its jobs, and a call
#   gets the earliest start of its members. `WITH_MEMBERS` extends a query for a position to the members of the call
#   at that position, including those of nested calls.
_TASKS: Final = f"""
SELECT task.position, name, task.state, leg_of, COALESCE(leg_of, call_of) AS parent, kept_from, task.finished_at,
  attempt.failure, IIF(call_kind IS NULL, task_values.matrix, json_extract(spec, '$.call.values')) AS matrix,
  COALESCE(task.started_at, (
    SELECT MIN(started_at) FROM task AS leg INDEXED BY task_leg WHERE leg.run_id = ?1 AND leg.leg_of = task.position
  ), (
    SELECT MIN(started_at) FROM task AS called
    WHERE called.run_id = ?1 AND called.position IN {WITH_MEMBERS.format("SELECT task.position")}
  )) AS started_at
FROM task LEFT JOIN attempt ON attempt.id = task.attempt_id AND attempt.is_returned IS NULL
LEFT JOIN task_values ON task_values.run_id = task.run_id AND task_values.position = task.position
WHERE task.run_id = ?1 ORDER BY task.position
"""
_ATTEMPTS: Final = f"""
SELECT attempt.id, number, attempt.state, failure, assigned_at AS started_at, finished_at, runtime, agent_id,
  is_returned, {AGENT_NAME} AS agent
FROM attempt LEFT JOIN agent ON agent.id = agent_id WHERE run_id = ? AND position = ? ORDER BY number, fence
"""
_STEPS: Final = "SELECT id, state, failure, exit_code, started_at, finished_at FROM step WHERE attempt_id = ?"


async def cursor(snapshot: Snapshot) -> int | None:
    """Return the id of the event up to which traces have been exported, or None if tracing was never enabled."""
    text = await snapshot.value("SELECT value FROM meta WHERE key = ?", (meta.TRACED_UNTIL,))
    return None if text is None else int(text)


async def last_event(snapshot: Snapshot) -> int:
    """Return the id of the newest run event in the cluster, or 0 if there is none."""
    return int(await snapshot.value("SELECT MAX(id) FROM event") or 0)


async def first_unexported_end(snapshot: Snapshot) -> int | None:
    """Return when the oldest run finished whose trace is still to be exported, or None if there is none."""
    sql = "SELECT at FROM event WHERE id > ? AND kind = 'run_finished' ORDER BY id LIMIT 1"
    at: int | None = await snapshot.value(sql, (await cursor(snapshot),))
    return at


async def events_after(snapshot: Snapshot, event_id: int, count: int) -> list[Row]:
    """Return up to `count` run events with an id above `event_id`, across all runs, for exporting traces.

    A row's `is_end` is true if the event reports that its run finished.
    """
    sql = "SELECT id, run_id, at, kind = 'run_finished' AS is_end FROM event WHERE id > ? ORDER BY id LIMIT ?"
    return await snapshot.rows(sql, (event_id, count))


async def run_with_tasks(snapshot: Snapshot, run_id: str) -> tuple[Row | None, list[Row]]:
    """Load a run and its tasks in order to export them as a trace.

    Return the run's row, which is None if it was deleted, and the task rows.

    A matrix or call comes before the tasks within it, and starts with the first of them.
    """
    return await snapshot.row(_RUN, (run_id,)), await snapshot.rows(_TASKS, (run_id,))


async def plan_of_task(snapshot: Snapshot, run_id: str, position: int) -> Task | None:
    """Return the plan of a task that is not a matrix job, or None if it was deleted or is corrupt."""
    spec = await snapshot.value("SELECT spec FROM task WHERE run_id = ? AND position = ?", (run_id, position))
    task: Task | None = codec.from_json_or_none(Task, spec or "")
    return task


async def attempts(snapshot: Snapshot, run_id: str, position: int) -> list[Row]:
    """Return a task's attempts in this run, oldest first."""
    return await snapshot.rows(_ATTEMPTS, (run_id, position))


async def steps(snapshot: Snapshot, attempt_id: str) -> list[Row]:
    """Return the steps and services that an attempt has reported."""
    return await snapshot.rows(_STEPS, (attempt_id,))
