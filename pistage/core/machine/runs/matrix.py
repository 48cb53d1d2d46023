"""Expands a matrix into matrix jobs ("legs" in identifiers) during a run, and derives its result from theirs.

The matrix task stays pending while its jobs run, so its dependents wait. A job's result affects only its matrix.

The matrix and its jobs are rows of `task`, in which these columns matter:

- `legs_max` is the matrix's `max_parallel`. A call of another pipeline has it too, but also has `call_kind`.
- `leg_of` is set only for a job, and is the position of its matrix.
- `spec` is the task's plan, and `demand` is what the task requires of an agent. Both are JSON.
- `may_fail` is 1 if the task itself may fail, and 2 if only the call around it may. Within a matrix, only 1 counts.
  The queries therefore select `may_fail IS 1`.
- `wait_until` is set while the task's key `wait` delays it. The task is still pending then.
- `kept_from` and `kept_position` point to the task of an earlier run whose result this task takes over.

Jobs normally share the plan of their matrix. If the planner made several plans for them ("variants"), or their step
names contain matrix values, `job_plans` gives each job a `spec` of its own.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence
from typing import Final, NamedTuple

from pistage.core import codec, limits
from pistage.core import commands as c
from pistage.core import demand as demands
from pistage.core.machine import last_passes
from pistage.core.machine.outcome import TaskKey, Transaction
from pistage.core.machine.repository_runs import IS_REMOTE
from pistage.core.machine.runs import job_plans
from pistage.core.machine.stored_reasons import loaded_reason, stored_reason
from pistage.core.model import State
from pistage.core.plans.calls import free_name
from pistage.core.plans.plan import Constraint, Task
from pistage.core.reasons import Reason, ReasonCode

#: SQL expression for queries on `task`: the task's plan. A matrix job without one uses that of its matrix.
SPEC: Final = """
COALESCE(NULLIF(task.spec, ''),
  (SELECT matrix.spec FROM task AS matrix WHERE matrix.run_id = task.run_id AND matrix.position = task.leg_of))
"""
#: SQL expression for queries on `task`: the name of a job's matrix, or NULL for other tasks.
MATRIX_NAME: Final = """
(SELECT matrix.name FROM task AS matrix WHERE matrix.run_id = task.run_id AND matrix.position = task.leg_of)
"""
#: SQL expression for queries on `task`: the run and position that hold the task's attempts and artifacts. For a task
#: that was carried over or reused, these are the original task's.
ORIGINAL_TASK: Final = "(COALESCE(task.kept_from, task.run_id), COALESCE(task.kept_position, task.position))"
# Creates a job from its matrix's row, which is at the position `:matrix`. The columns are in three groups: those
# that differ between jobs, those that start afresh, and those that are copied. `spec` stays empty (see `SPEC`).
_MAKE: Final = """
INSERT INTO task (
  position, name, state, reason, is_skip_planned, demand, finished_at, may_fail,
  leg_of, ready_at, attempts, failures,
  run_id, needs, run_when, gang, has_volumes, queue_timeout_ms, cancel_reason, cleanup_until,
  cpus_milli, memory_bytes, gpus, call_of, reuse_state, volume_loss, slot, spec)
SELECT
  :position, :name, :state, :reason, :is_skipped, :demand, :finished_at, :may_fail,
  position AS leg_of, 0 AS ready_at, 0 AS attempts, '{}' AS failures,
  run_id, needs, run_when, gang, has_volumes, queue_timeout_ms, cancel_reason, cleanup_until,
  cpus_milli, memory_bytes, gpus, call_of, reuse_state, volume_loss, slot, ''
FROM task WHERE run_id = :run_id AND position = :matrix
"""
_DEMAND_AND_MAY_FAIL: Final = "SELECT demand, may_fail FROM task WHERE run_id = ? AND position = ?"
# Stores the values of a job's runtime expressions (`late`, from `leg.values`) and its matrix values (`matrix`, from
# `leg.matrix`). The job has no outputs yet.
_INSERT_VALUES: Final = "INSERT INTO task_values (run_id, position, late, matrix, outputs) VALUES (?, ?, ?, ?, '')"
_NAMES_AND_POSITIONS: Final = "SELECT name, position FROM task WHERE run_id = ?"
# Selects four facts from which a task's demand is computed again:
# - the run's commit, and its Git event;
# - whether the current demand lists `dates`, the agent feature that provides variables with the run's logical date;
# - whether the run is remote, which means that it runs a user's uploaded working tree.
_RUN_FACTS: Final = f"""
SELECT git_commit, git_event,
  EXISTS (SELECT 1 FROM json_each(IIF(json_valid(demand), demand, '{{}}'), '$.features') WHERE value = 'dates'),
  {IS_REMOTE}
FROM task JOIN run ON run.id = run_id WHERE run_id = ? AND position = ?
"""
# Selects the plans of a task and its `gang`, the tasks that must run on the same agent. Since AND binds tighter than
# OR, `other` is either the task itself, or a member of its gang that is not a matrix job.
_SPECS_OF_GANG: Final = """
SELECT other.position, other.spec FROM task JOIN task AS other
ON other.run_id = task.run_id AND (other.position = task.position OR other.gang = task.gang AND other.leg_of IS NULL)
WHERE task.run_id = ? AND task.position = ? ORDER BY other.position
"""
_UNFINISHED_STATES: Final = "('pending', 'queued', 'running')"
# Selects a job's matrix, whether the job itself may fail, and whether any job of the matrix is unfinished.
_MATRIX_OF: Final = f"""
SELECT matrix.position, matrix.name, matrix.fails_fast, leg.may_fail IS 1,
  EXISTS (SELECT 1 FROM task WHERE run_id = leg.run_id AND leg_of = leg.leg_of AND state IN {_UNFINISHED_STATES})
FROM task AS leg JOIN task AS matrix ON matrix.run_id = leg.run_id AND matrix.position = leg.leg_of
WHERE leg.run_id = ? AND leg.position = ?
"""
# How many more jobs of a matrix may start: its limit, minus the jobs that are queued or running, minus the pending
# jobs whose `wait` has begun.
_FREE_SLOTS: Final = """
SELECT matrix.legs_max
  - (SELECT COUNT(*) FROM task
     WHERE run_id = matrix.run_id AND leg_of = matrix.position AND state IN ('queued', 'running'))
  - (SELECT COUNT(*) FROM task INDEXED BY task_leg_waiting
     WHERE run_id = matrix.run_id AND leg_of = matrix.position AND state = 'pending' AND wait_until IS NOT NULL)
FROM task AS matrix WHERE matrix.run_id = ? AND matrix.position = ?
"""
# The next jobs to start. `reuse_state` is NULL for a job without `reuse`. A job with `reuse` starts only after a miss,
# when it is known that there is no result to reuse.
_NEXT_JOBS: Final = """
SELECT position, name FROM task WHERE run_id = ? AND leg_of = ? AND state = 'pending' AND wait_until IS NULL
AND COALESCE(reuse_state, 'miss') = 'miss' ORDER BY position LIMIT ?
"""
_JOB_RESULTS: Final = (
    "SELECT name, state, reason, may_fail IS 1 FROM task WHERE run_id = ? AND leg_of = ? ORDER BY position"
)
_MAY_FAIL_ITSELF: Final = 1  # a value of the column `may_fail`
_NAMED_MAX: Final = 5  # how many failed jobs the reason of a failed matrix names


class _JobResult(NamedTuple):
    """A row of `_JOB_RESULTS`."""

    name: str
    state: State
    reason: str
    may_fail: int


def make(tx: Transaction, key: TaskKey, legs: Sequence[c.Leg]) -> str | None:
    """Create the jobs of a matrix (`legs`) as pending tasks of the run.

    Return None on success. If the run would have too many tasks, create nothing and return an error message.
    """
    positions_by_name = dict(tx.db.execute(_NAMES_AND_POSITIONS, (key.run_id,)).fetchall())
    if len(positions_by_name) + len(legs) > limits.RUN_TASKS_MAX:
        return f"with {len(legs)} legs the run would have more than {limits.RUN_TASKS_MAX} tasks"
    matrix_demand, matrix_may_fail = tx.db.execute(_DEMAND_AND_MAY_FAIL, key.id).fetchone()
    first_position = max(positions_by_name.values()) + 1
    own_plans = job_plans.rows_of(tx, key, legs, first_position)  # empty if the jobs share the plan of their matrix
    if own_plans is None:
        return "the plans of its jobs are too large: read $PISTAGE_MATRIX_NAME in scripts, instead of '.matrix'"
    demands_by_constraints: dict[tuple[Constraint, ...], str] = {(): matrix_demand}
    job_rows = []
    value_rows = []
    for position, leg in enumerate(legs, first_position):
        name = free_name(f"{key.name}:{leg.label}", positions_by_name)
        positions_by_name[name] = position
        is_skipped = leg.skip_reason is not None
        reason = stored_reason(tx, ReasonCode.SKIPPED.of(message=leg.skip_reason) if leg.skip_reason else "")
        # A job requires what its matrix does, plus its own label constraints. A job with a `variant` instead gets its
        # demand from `job_plans.SET` below.
        constraints = leg.constraints if leg.variant is None else ()
        if constraints not in demands_by_constraints:
            demands_by_constraints[constraints] = demand_with(tx.db, key, constraints) or matrix_demand
        job_rows.append(
            {
                "run_id": key.run_id,
                "matrix": key.position,
                "position": position,
                "name": name,
                "state": State.SKIPPED if is_skipped else State.PENDING,
                "reason": reason,
                "is_skipped": int(is_skipped),
                "finished_at": tx.at if is_skipped else None,
                "demand": demands_by_constraints[constraints],
                "may_fail": _MAY_FAIL_ITSELF if leg.may_fail else matrix_may_fail,
            }
        )
        value_rows.append((key.run_id, position, codec.canonical_json(leg.values), leg.matrix))
    tx.db.executemany(_MAKE, job_rows)
    tx.db.executemany(job_plans.SET, own_plans)  # gives the new rows their own plans, if they have any
    tx.db.executemany(_INSERT_VALUES, value_rows)
    last_passes.trim(tx, key)  # limits how many records of the jobs' last successful runs this matrix keeps
    tx.record(key.run_id, "legs_made", task=key.name, count=len(legs))
    return None


def demand_with(db: sqlite3.Connection, key: TaskKey, constraints: tuple[Constraint, ...]) -> str | None:
    """Return, as JSON, what a task requires of an agent once the label `constraints` are added.

    The other requirements come from the run's stored plan. Return None if that plan is corrupt.
    """
    rows = db.execute(_SPECS_OF_GANG, (key.run_id, key.position)).fetchall()
    tasks: dict[int, Task | None] = {position: codec.from_json_or_none(Task, spec) for position, spec in rows}
    task = tasks.pop(key.position)
    gang = [other for other in tasks.values() if other is not None]
    if task is None:
        return None
    commit, event, needs_dates, is_remote = db.execute(_RUN_FACTS, key.id).fetchone()
    demand = demands.demand_with(
        task,
        constraints,
        gang,
        is_of_commit=commit is not None,
        event=event,
        needs_dates=needs_dates,
        is_remote=is_remote,
    )
    return demands.to_json(demand)


def is_matrix(tx: Transaction, key: TaskKey) -> bool:
    """Return whether a task is a matrix. This is also true for a call of another pipeline, which has `legs_max` too."""
    (legs_max,) = tx.db.execute("SELECT legs_max FROM task WHERE run_id = ? AND position = ?", key.id).fetchone()
    return legs_max is not None


def next_of(tx: Transaction, run_id: str, matrix: int) -> list[TaskKey]:
    """Return the pending jobs of a matrix that can be queued without exceeding its `max_parallel` limit."""
    (free_slots,) = tx.db.execute(_FREE_SLOTS, (run_id, matrix)).fetchone()
    rows = tx.db.execute(_NEXT_JOBS, (run_id, matrix, free_slots)).fetchall() if free_slots > 0 else []
    return [TaskKey(run_id, position, name) for position, name in rows]


def matrix_of(tx: Transaction, leg: TaskKey) -> tuple[TaskKey, bool, bool] | None:
    """Look up the matrix that the finished matrix job `leg` belongs to. Return None if the task is not a matrix job.

    Otherwise return three values: the matrix task, whether a failure of this job cancels the other jobs, and whether
    any job is still unfinished.
    """
    row = tx.db.execute(_MATRIX_OF, leg.id).fetchone()
    if row is None:
        return None
    position, name, fails_fast, may_fail, has_unfinished_jobs = row
    failure_cancels_others = bool(fails_fast) and not may_fail
    return TaskKey(leg.run_id, position, name), failure_cancels_others, bool(has_unfinished_jobs)


def end_of(tx: Transaction, matrix: TaskKey) -> tuple[State, Reason | str] | None:
    """Return the final state of a matrix and its reason, or None while any job is unfinished."""
    rows = tx.db.execute(_JOB_RESULTS, matrix.id).fetchall()
    jobs = [_JobResult(name, State(state), reason, may_fail) for name, state, reason, may_fail in rows]
    if any(not job.state.is_terminal for job in jobs):
        return None
    failed = [job.name for job in jobs if job.state in {State.FAILED, State.LOST} and not job.may_fail]
    if failed:
        more = len(failed[_NAMED_MAX:])
        return State.FAILED, ReasonCode.MATRIX_FAILED.of(jobs=failed[:_NAMED_MAX], more=more, total=len(jobs))
    cancel_reason = next((job.reason for job in jobs if job.state is State.CANCELLED), None)
    if cancel_reason is not None:
        return State.CANCELLED, loaded_reason(tx.db, cancel_reason)
    return State.SUCCEEDED, ""
