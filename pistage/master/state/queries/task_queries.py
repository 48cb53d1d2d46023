"""Queries for the tasks of a run, their attempts and their steps.

The terms of the table `task`:

- `spec` is a task's plan as JSON. `SPEC` reads it, or for a job whose `spec` is empty, that of its matrix.
- A matrix has `legs_max` set. Each of its jobs ("legs") has the matrix's position in `leg_of`.
- A "call" runs the tasks of another pipeline. Each called task has the call's position in `call_of`.
- A task is "late" if the leader must resolve something before it starts, such as runtime expressions. Its `late_state`
  then goes from "waiting" through "due" to "known".
- `kept_from` names an earlier run if a retry has carried over the task's result, or `reuse` found it. `ORIGINAL_TASK`
  is the run and position of the task that really ran.

`task_values` holds what a task gets during the run: the values of its runtime expressions (`late`), its `matrix`
values, its `outputs`, and the runs that it has waited for (`awaited`).

`@reads_details` makes a function also work for a run whose rows history compaction has compressed.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from sqlite3 import Row
from typing import Final

from pistage.core import codec, limits
from pistage.core.limits import NOT_YET
from pistage.core.machine.runs.calls import CALL_NAME, POSITION_OF
from pistage.core.machine.runs.matrix import MATRIX_NAME, ORIGINAL_TASK, SPEC
from pistage.core.machine.runs.waits import WAIT
from pistage.core.model import State
from pistage.core.plans.plan import Task
from pistage.core.reasons import Reason, ReasonCode
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.history_queries import reads_details
from pistage.master.state.queries.reuse_queries import IS_HELD

# --- tasks for display -----------------------------------------------------------------------------------------------

_ANY_LENGTH = 1 << 62
_SIZE_OF_OUTPUTS = (
    "SELECT COUNT(*) AS count, COALESCE(SUM(LENGTH(outputs)), 0) AS size FROM task_values WHERE run_id = ?"
)
# ?1 is the run, ?2 a task's name or NULL for all tasks, and ?3 the length above which a task's outputs are omitted.
# - `is_split` is true for a matrix whose late values are known and that has no `reason` to wait. Such a matrix is shown
#   as running, even if its state is pending. The name is unrelated to the key `split` of a pipeline file.
# - `unplaced_at` is since when the task has waited for capacity on its agent.
# - `leg_of` and `called_by` are not positions here, but the names of the task's matrix and call.
_TO_SHOW = f"""
SELECT task.run_id, task.position, name, state, reason, needs, queue_timeout_ms, cancel_reason, cleanup_until,
  kept_from, reuse_state, unplaced_at, started_at, finished_at, {SPEC} AS spec, task_values.late,
  CASE WHEN LENGTH(task_values.outputs) <= ?3 THEN task_values.outputs END AS outputs,
  LENGTH(task_values.outputs) > ?3 AS has_more_outputs, task_values.matrix, may_fail,
  legs_max IS NOT NULL AND late_state IS 'known' AND task.reason = '' AS is_split,
  late_state IS NOT NULL AS is_late,
  {MATRIX_NAME} AS leg_of, {CALL_NAME} AS called_by, task_values.awaited IS NOT NULL AS has_awaited_runs
FROM task LEFT JOIN task_values ON task_values.run_id = task.run_id AND task_values.position = task.position
WHERE task.run_id = ?1 AND name = COALESCE(?2, name) ORDER BY task.position
"""


@reads_details
async def tasks_to_show(snapshot: Snapshot, run_id: str, task_name: str | None) -> list[Row]:
    """Return a run's tasks for display. If `task_name` is given, return only that task.

    If all tasks are returned and their outputs exceed a total size limit, the large outputs are omitted.
    """
    [outputs] = await snapshot.rows(_SIZE_OF_OUTPUTS, (run_id,))
    is_small = task_name is not None or outputs["size"] <= limits.SHOWN_OUTPUTS_CHARS_MAX
    chars_max = _ANY_LENGTH if is_small else limits.SHOWN_OUTPUTS_CHARS_MAX // outputs["count"]
    return await snapshot.rows(_TO_SHOW, (run_id, task_name, chars_max))


# `is_held` marks a task whose check for a reusable result is due, but whose run waits for its concurrency group.
# It is unrelated to a `hold` for debugging. `reuse_state` tracks that check: "waiting", "due", then "hit" or "miss".
# `legs_open` counts the unfinished jobs of a matrix.
_TO_EXPLAIN = f"""
SELECT run_id, position, name, state, reason, needs, queue_timeout_ms, kept_from, reuse_state, ready_at, leg_of,
  unplaced_at, reuse_state IS 'due' AND (SELECT {IS_HELD} FROM run WHERE id = task.run_id) AS is_held,
  CASE WHEN json_valid({SPEC}) THEN json_extract({SPEC}, '$.retry.limits') END AS retry_limits,
  legs_max, call_of, call_kind, late_state,
  (SELECT COUNT(*) FROM task AS leg WHERE leg.run_id = task.run_id AND leg.leg_of = task.position
   AND leg.state IN ('pending', 'queued', 'running')) AS legs_open
FROM task WHERE run_id = ? ORDER BY position
"""


@reads_details
async def tasks_to_explain(snapshot: Snapshot, run_id: str) -> list[Row]:
    """Return the tasks of a run, with the columns needed to explain what each is waiting for."""
    return await snapshot.rows(_TO_EXPLAIN, (run_id,))


# --- attempts and steps ----------------------------------------------------------------------------------------------

# Joins each task with its attempts. For a task that was carried over or reused, these are the original task's.
_TASKS_WITH_ATTEMPTS = f"""
task JOIN attempt ON (attempt.run_id, attempt.position) = {ORIGINAL_TASK}
"""
#: SQL expression: the name of the agent of `attempt`. For a retired agent, it comes from the remaining credential.
AGENT_NAME: Final = "COALESCE(agent.name, (SELECT MAX(name) FROM agent_credential WHERE agent_id = attempt.agent_id))"
#: Selects the attempts of a run's tasks, in order. A task with `wait` can repeat a check at an interval, and exits with
#: the code `NOT_YET` while its condition is not met. `is_not_yet` marks such attempts. Read it only with `bool`:
#: it is the interval in seconds for these attempts, and 0 or NULL for all others. The `failure` 'failure' means that
#: a step itself failed. An attempt `is_returned` if its agent gave it back before any step started.
ATTEMPTS: Final = f"""
SELECT attempt.id, task.position, attempt.number, attempt.agent_id, attempt.fence,
  {AGENT_NAME} AS agent_name, attempt.is_returned,
  IIF(attempt.exit_code = {NOT_YET} AND attempt.failure = 'failure', json_extract({WAIT}, '$.every_s'), 0)
    AS is_not_yet,
  attempt.state, attempt.failure, attempt.exit_code, attempt.reason, attempt.runtime, attempt.assigned_at,
  attempt.started_at, attempt.finished_at, attempt.images
FROM {_TASKS_WITH_ATTEMPTS} LEFT JOIN agent ON agent.id = attempt.agent_id
WHERE task.run_id = ? ORDER BY task.position, attempt.number
"""


@reads_details
async def attempts_by_position(snapshot: Snapshot, run_id: str) -> dict[int, list[Row]]:
    """Return the attempts of a run's tasks, keyed by task position, oldest first."""
    found: dict[int, list[Row]] = {}
    for attempt in await snapshot.rows(ATTEMPTS, (run_id,)):
        found.setdefault(attempt["position"], []).append(attempt)
    return found


# `held_ms` is how long a step was paused for debugging. It is computed only for a step whose CPU time was measured.
_STEPS = f"""
SELECT step.attempt_id, step.id, step.state, step.failure, step.exit_code, step.reason, step.container, step.note,
  step.started_at, step.finished_at, step.stdout_bytes, step.stdout_sha256, step.stdout_missing,
  step.stderr_bytes, step.stderr_sha256, step.stderr_missing, step.cpu_ms, step.memory_bytes,
  IIF(step.cpu_ms IS NULL, NULL, (
    SELECT SUM(ended_at - held_at) FROM hold
    WHERE hold.run_id = attempt.run_id AND hold.attempt_id = attempt.id AND hold.step = step.id)) AS held_ms
FROM {_TASKS_WITH_ATTEMPTS} JOIN step ON step.attempt_id = attempt.id WHERE task.run_id = ?
"""


@reads_details
async def steps_by_attempt(snapshot: Snapshot, run_id: str) -> dict[str, dict[str, Row]]:
    """Return the started steps of a run, keyed by attempt id and step id."""
    found: dict[str, dict[str, Row]] = {}
    for step in await snapshot.rows(_STEPS, (run_id,)):
        found.setdefault(step["attempt_id"], {})[step["id"]] = step
    return found


# `states` is a JSON object that maps the id of each step to its state.
_RUNNING_WITH_ASYNC_STEPS = f"""
SELECT position, {SPEC} AS spec,
  (SELECT json_group_object(id, state) FROM step WHERE attempt_id = task.attempt_id) AS states
FROM task WHERE run_id = ? AND state = 'running' AND {SPEC} LIKE '%"is_async":true%'
"""


async def running_with_async_steps(snapshot: Snapshot, run_id: str) -> list[tuple[int, Task, dict[str, State]]]:
    """Return the position, plan and step states of each running task that has an `async` step."""
    return [
        (position, codec.from_json(Task, spec), {step: State(state) for step, state in json.loads(states).items()})
        for position, spec, states in await snapshot.rows(_RUNNING_WITH_ASYNC_STEPS, (run_id,))
    ]


# --- late tasks that the leader must resolve -------------------------------------------------------------------------

# Each task that the leader must resolve is found by exactly one of three queries:
# - `_DUE_UNCHANGED` finds the tasks that their `changed` key would skip. For these, `_UNCHANGED_SINCE` is the commit
#   that the files were compared with. For all other tasks, it is ''.
# - `_DUE_SPLITS` finds the other tasks that have `split`. It starts at FROM, and each caller adds its own SELECT.
# - `_DUE_EXPRESSIONS` finds the rest.
_UNCHANGED_SINCE: Final = "COALESCE(IIF(json_valid(spec), json_extract(spec, '$.unchanged_since'), NULL), '')"
_HAS_SPLIT: Final = "IIF(json_valid(spec), json_type(spec, '$.split') IS 'object', 0)"
_IS_DUE: Final = "late_state = 'due' AND state = 'pending'"
_DUE_COLUMNS: Final = """
run_id, position, spec, needs, IIF(json_valid(spec), json_array_length(spec, '$.gates'), 0) AS has_gates"""
_SKIPPED_DURING_RUN: Final = """
SELECT name, reason FROM task WHERE run_id = ? AND (is_skip_planned = 2 OR state = 'pending') ORDER BY position
"""
_DUE_EXPRESSIONS: Final = f"""
SELECT {_DUE_COLUMNS} FROM task INDEXED BY task_due
WHERE {_IS_DUE} AND {_UNCHANGED_SINCE} = '' AND NOT {_HAS_SPLIT} ORDER BY run_id, position LIMIT ?
"""
_DUE_SPLITS: Final = f"FROM task INDEXED BY task_split_due WHERE {_IS_DUE} AND {_UNCHANGED_SINCE} = '' AND {_HAS_SPLIT}"
_DUE_UNCHANGED: Final = f"""
SELECT run_id, position, name, {_UNCHANGED_SINCE} AS since, json_extract(spec, '$.refusal') AS refusal
FROM task INDEXED BY task_unchanged_due WHERE {_IS_DUE} AND {_UNCHANGED_SINCE} != '' ORDER BY run_id, position
"""


async def due_to_resolve(snapshot: Snapshot, count: int) -> list[Row]:
    """Return the next tasks whose runtime expressions the leader must evaluate."""
    return await snapshot.rows(_DUE_EXPRESSIONS, (count,))


async def skipped_by_conditions(snapshot: Snapshot, run_id: str) -> tuple[str, ...]:
    """Return the tasks that the leader has skipped during a run. Those that a rollback leaves out do not count.

    Pending tasks count too. A partial retry evaluates a skipped task again, while its dependents keep their results.
    """
    rows = await snapshot.rows(_SKIPPED_DURING_RUN, (run_id,))
    return tuple(name for name, reason in rows if Reason.load(reason).code is not ReasonCode.ROLLBACK_ONLY)


async def runs_due_to_split(snapshot: Snapshot) -> list[str]:
    """Return the runs with a task that has the key `split`, and whose files the leader must divide among its jobs."""
    return [run_id for (run_id,) in await snapshot.rows(f"SELECT DISTINCT run_id {_DUE_SPLITS} ORDER BY run_id")]


async def due_to_split(snapshot: Snapshot, run_id: str) -> Row | None:
    """Return the next task of a run whose files the leader must divide."""
    sql = f"SELECT {_DUE_COLUMNS} {_DUE_SPLITS} AND run_id = ? ORDER BY position LIMIT 1"
    return await snapshot.row(sql, (run_id,))


async def due_unchanged(snapshot: Snapshot) -> list[Row]:
    """Return the tasks that their `changed` key would skip, and that wait for the result of an earlier run."""
    return await snapshot.rows(_DUE_UNCHANGED)


# --- the upstream tasks that a late task reads -----------------------------------------------------------------------

# Defines the table `needed`. ?1 is the run, ?2 a JSON list with the names of the needed tasks, and ?3 a JSON list with
# the names of those whose outputs are read. The table is filled by three SELECTs:
# 1. The first adds each task in ?2, and sets `is_read` if the task is also in ?3.
# 2. The second adds the matrix jobs of each task that is read.
# 3. The third adds the tasks that are called by each task that is read. Only these get a `call_of`.
# The tasks from 2 and 3 count as read too, so the recursion continues into them. `POSITION_OF` finds a task's position
# from its name, and CROSS JOIN only fixes the order in which SQLite reads the tables.
_WITH_NEEDED: Final = f"""
WITH RECURSIVE needed (position, is_read, call_of) AS (
  SELECT {POSITION_OF.format("need.value")}, need.value IN (SELECT value FROM json_each(?3)), NULL
  FROM json_each(?2) AS need
  UNION ALL SELECT task.position, 1, NULL FROM needed CROSS JOIN task INDEXED BY task_leg
  WHERE is_read AND run_id = ?1 AND leg_of = needed.position
  UNION ALL SELECT task.position, 1, task.call_of FROM needed CROSS JOIN task INDEXED BY task_member
  WHERE is_read AND run_id = ?1 AND task.call_of = needed.position AND leg_of IS NULL)
"""
_SIZE_OF_READ_OUTPUTS: Final = f"""
{_WITH_NEEDED} SELECT SUM(LENGTH(outputs)) FROM needed CROSS JOIN task_values USING (position)
WHERE run_id = ?1 AND is_read
"""
# Selects the tasks in `needed`. A task that is not read is left out if it is pending or has succeeded. The columns are
# the fields of `_Needed` in `planning/runtime_expressions.py`, in order:
# - the task's name, state and plan,
# - its outputs, or '' if it is not read,
# - its position, and whether it has jobs of its own,
# - for a matrix job, the position of its matrix and its matrix values,
# - the runs that it has waited for, or NULL if it is not read,
# - the position of its call,
# - its exit code: 0 after a success, that of the last attempt if a step failed with one, and otherwise NULL.
_NEEDED: Final = f"""
{_WITH_NEEDED} SELECT task.name, task.state, task.spec,
  IIF(is_read, COALESCE(task_values.outputs, ''), ''),
  task.position,
  task.legs_max IS NOT NULL,
  task.leg_of, task_values.matrix,
  IIF(is_read, awaited, NULL),
  needed.call_of,
  CASE task.state
    WHEN 'succeeded' THEN 0
    WHEN 'failed' THEN (
      SELECT IIF(failure = 'failure', NULLIF(exit_code, 0), NULL) FROM attempt
      WHERE (attempt.run_id, attempt.position) = {ORIGINAL_TASK} ORDER BY number DESC LIMIT 1)
  END
FROM needed CROSS JOIN task ON task.run_id = ?1 AND task.position = needed.position
LEFT JOIN task_values ON task_values.run_id = task.run_id AND task_values.position = task.position
WHERE is_read OR task.state NOT IN ('pending', 'succeeded') ORDER BY task.position
"""


async def needed_by(snapshot: Snapshot, due: Row, read: Sequence[str]) -> tuple[int, list[Row]]:
    """Load the upstream tasks whose outputs are needed to evaluate a task's runtime expressions.

    `due` is the row of the task to evaluate, and `read` names the tasks whose outputs the expressions refer to.

    Return the total length of those outputs, and the rows of the upstream tasks. The list of rows is empty if the
    length exceeds `READ_OUTPUTS_CHARS_MAX`. Otherwise it also has the other needed tasks that are neither pending nor
    successful, without their outputs.
    """
    if not read:
        return 0, []
    parameters = (due["run_id"], due["needs"], json.dumps(read))
    size = int(await snapshot.value(_SIZE_OF_READ_OUTPUTS, parameters) or 0)
    if size > limits.READ_OUTPUTS_CHARS_MAX:
        return size, []
    return size, await snapshot.rows(_NEEDED, parameters)
