"""Applies the values of runtime expressions, which the leader evaluates once a task's dependencies have finished.

A task with runtime expressions ("late" in identifiers) stays pending until they are resolved. It is then queued, or
waits for approval. The values are stored separately, and never change the task's plan.

The column `late_state` is 'due' while a task waits for the leader's values, and 'known' once they are applied. If the
expressions define a matrix, the resolution has `legs`: one for each job, or for each item of a call.
"""

from __future__ import annotations

import json
from typing import Final, NamedTuple

from pistage.core import codec
from pistage.core import commands as c
from pistage.core.machine import deployments
from pistage.core.machine.outcome import TaskKey, Transaction
from pistage.core.machine.runs import approval_requests, attempts, call_items, matrix, splits, states
from pistage.core.model import State
from pistage.core.plans.plan import Constraint, Task
from pistage.core.plans.runtime_expressions import LateKind
from pistage.core.reasons import ReasonCode

_TASK: Final = (
    "SELECT name, state, late_state, spec, reuse_state, call_kind FROM task WHERE run_id = ? AND position = ?"
)
_KEEP_VALUES: Final = """
INSERT INTO task_values (run_id, position, late, outputs) VALUES (?, ?, ?, '')
ON CONFLICT (run_id, position) DO UPDATE SET late = excluded.late
"""


def resolve(tx: Transaction, command: c.ResolveTasks) -> dict[str, object]:
    """Store the values that the leader computed for tasks' runtime expressions, and queue, skip or fail each task
    accordingly.

    Tasks that were not waiting for these values are left unchanged, and listed under `refused` in the result.
    """
    refused = []
    for one in command.resolutions:
        row = tx.db.execute(_TASK, (one.run_id, one.position)).fetchone()
        task = None if row is None else _TaskRow(*row)
        if task is None or task.state != State.PENDING or task.late_state != "due":
            refused.append([one.run_id, one.position])  # cancelled, or resolved by an earlier leader
            continue
        key = TaskKey(one.run_id, one.position, task.name)
        tx.db.execute("UPDATE task SET late_state = 'known' WHERE run_id = ? AND position = ?", key.id)
        attempts.add_notes(tx, one.run_id, tuple(f"{key.name}: {note}" for note in one.notes))
        # For a task with `split`, remember which job got each test file, so that later runs can do the same.
        splits.note_partitions(tx, one.run_id, one.partitions)
        failure = _create_legs(tx, key, task, one.legs) if one.legs else one.failure
        if failure is not None:
            states.end_task(tx, key, State.PENDING, State.FAILED, ReasonCode.REFUSED.of(message=failure))
        elif one.skip_reason is not None:
            states.skip_task(tx, key, ReasonCode.SKIPPED.of(message=one.skip_reason))
        elif not one.legs and not task.call_kind:  # matrix jobs and called tasks are queued later, by `settle`
            tx.db.execute(_KEEP_VALUES, (*key.id, json.dumps(one.values, ensure_ascii=False)))
            _constrain(tx, key, task.spec, one.constraints)
            _proceed(tx, key, has_reuse=task.reuse_state is not None)
    for run_id in dict.fromkeys(one.run_id for one in command.resolutions):
        states.settle(tx, run_id, [one.position for one in command.resolutions if one.run_id == run_id])
    return {"refused": refused}


class _TaskRow(NamedTuple):
    """A row of the query `_TASK`."""

    name: str
    state: str
    late_state: str | None
    spec: str
    reuse_state: str | None
    call_kind: str | None


def _create_legs(tx: Transaction, key: TaskKey, task: _TaskRow, legs: tuple[c.Leg, ...]) -> str | None:
    """Add the items of a call, or the jobs of a matrix, to the run. Return an error message, or None on success."""
    if task.call_kind:
        return call_items.make(tx, key, legs)
    return matrix.make(tx, key, legs)


def _proceed(tx: Transaction, key: TaskKey, *, has_reuse: bool) -> None:
    """Queue a task whose values are known, unless it must first wait for a reuse check, a deployment or an approval."""
    if has_reuse:
        states.ask_for_keys(tx, *key.id)  # the leader then looks for an earlier result with the same inputs
        return
    if deployments.hold_back(tx, key):
        return
    # `first` is the task that holds the message for approvers. It differs from `key` only for a matrix.
    awaits_approval = approval_requests.hold_back(tx, key, first=key)
    if not awaits_approval:
        states.release_task(tx, key)


def _constrain(tx: Transaction, key: TaskKey, spec: str, constraints: tuple[Constraint, ...]) -> None:
    """Add the agent constraints that came from runtime expressions to a task's requirements."""
    task: Task | None = codec.from_json_or_none(Task, spec)
    if task is None or all(one.kind is not LateKind.AGENT for one in task.late):
        return
    demand = matrix.demand_with(tx.db, key, constraints)
    tx.db.execute("UPDATE task SET demand = ? WHERE run_id = ? AND position = ?", (demand, *key.id))
