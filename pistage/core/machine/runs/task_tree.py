"""Reads the tasks of a run as a tree, with the columns that `states` needs to decide which of them can start.

The root pipeline's tasks are at the top. Two kinds of task have children, and stay pending until those have finished:

- A matrix has jobs.
- A call has members. They are the tasks of the called pipeline or, if the call is repeated for several values, its
  "items", each of which is a call itself.
"""

from __future__ import annotations

import json
from collections.abc import Container, Sequence
from itertools import compress
from typing import NamedTuple

from pistage.core.machine.outcome import Transaction
from pistage.core.machine.placement.colocation import FATAL_VOLUME_LOSS
from pistage.core.model import State


class SettlingTask(NamedTuple):
    """The columns of a task that determine whether it can start."""

    position: int
    name: str
    state: str
    needs: str  # a JSON list of task names
    run_when: str
    is_skip_planned: int  # not 0 if the task was skipped in a way that does not block its dependents
    late_state: str | None  # the progress of its runtime expressions; see the module `states`
    leg_of: int | None  # set only for a matrix job ("leg"): the position of its matrix
    legs_max: int | None  # set only for a matrix or a call: how many of its jobs or items may run at once
    may_fail: int | None  # 1 if the task itself may fail, 2 if only a call around it may
    reuse_state: str | None  # the progress of its reuse key; see the module `states`
    call_of: int | None  # set only for a member of a call: the position of that call
    call_kind: str | None  # set only for a call: whether its members are tasks or items
    fails_fast: int | None
    wait_until: int | None  # the deadline of its `wait`, once that has begun
    fatal_volume_loss: str | None  # the stored `Reason`, if the task cannot run because its volumes are lost

    def needs_among(self, siblings: Container[str]) -> list[str]:
        """Return the dependencies that are members of the same call; see `core.plans.calls`."""
        return [name for name in json.loads(self.needs) if name in siblings]

    @property
    def is_split(self) -> bool:
        """Return whether this task is a matrix that is waiting for its jobs, or a call for its members."""
        return self.legs_max is not None and self.late_state == "known" and self.state == State.PENDING

    @property
    def awaits_needs(self) -> bool:
        """Return whether this task is pending, and is neither a matrix job nor waiting for its own jobs or members."""
        return self.state == State.PENDING and self.leg_of is None and not self.is_split


# The last field of `SettlingTask` is computed by the SQL expression `FATAL_VOLUME_LOSS`, and the others are columns.
_TASKS = f"SELECT {', '.join(SettlingTask._fields[:-1])}, {FATAL_VOLUME_LOSS} FROM task"
_TASK = f"{_TASKS} WHERE run_id = ? AND position = ?"
# The unary `+` keeps SQLite from using an index on `call_of`.
_ROOT_TASKS = f"{_TASKS} WHERE run_id = ? AND +call_of IS ? ORDER BY position"
_MEMBERS = f"{_TASKS} INDEXED BY task_member WHERE run_id = ? AND call_of = ? ORDER BY position"
# Selects one boolean for each `State`, in order: whether the run has a task in that state.
_STATES_IN = "SELECT " + ", ".join(
    f"EXISTS (SELECT 1 FROM task WHERE state = '{state}' AND run_id = :run_id"
    f"{' AND may_fail IS NULL' if state in {State.FAILED, State.LOST} else ''})"
    for state in State
)


def load_task(tx: Transaction, run_id: str, position: int) -> SettlingTask | None:
    """Return the task at `position`, or None if the run has none."""
    row = tx.db.execute(_TASK, (run_id, position)).fetchone()
    return None if row is None else SettlingTask(*row)


def load_members(tx: Transaction, run_id: str, call: int | None) -> list[SettlingTask]:
    """Return the members of the call at the position `call`, or for None the tasks of the root pipeline."""
    query = _ROOT_TASKS if call is None else _MEMBERS
    return [SettlingTask(*row) for row in tx.db.execute(query, (run_id, call)).fetchall()]


def load_states(tx: Transaction, run_id: str) -> set[State]:
    """Return the states in which a run has a task. Allowed failures are left out, since they do not affect the run."""
    return set(compress(State, tx.db.execute(_STATES_IN, {"run_id": run_id}).fetchone()))


def dependency_graph(rows: Sequence[SettlingTask]) -> dict[str, list[str]]:
    """Map each task's name to the names of the tasks that it waits for.

    A matrix task waits for its own jobs, as well as for its declared dependencies.
    """
    names = {row.name for row in rows}
    needs = {row.name: row.needs_among(names) for row in rows}
    name_of = {row.position: row.name for row in rows}
    for row in rows:
        if row.leg_of is not None:
            needs[name_of[row.leg_of]].append(row.name)
    return needs
