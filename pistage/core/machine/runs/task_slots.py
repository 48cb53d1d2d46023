"""Enforces the `concurrency` key of tasks.

A concurrency group with the limit 2 has two slots, and each queued or running attempt of a task in the group holds one.
The held slots are not stored. They are computed from the attempts, so a slot is free as soon as its attempt ends.
"""

from __future__ import annotations

import json
import sqlite3
from functools import cached_property
from typing import Final

from pistage.core import codec
from pistage.core.machine.runs.untrusted import group_namespace
from pistage.core.plans.plan import Task
from pistage.core.plans.runtime_expressions import LateKind
from pistage.core.task_slots import TaskSlot, TaskSlots
from pistage.core.values.stable_unicode import stable_repr
from pistage.errors import Code, PistageError

#: SQL expression for queries on `task` and `run`: the slot that the task needs, or NULL. Decode it with `slot_in`.
#: The value is a JSON array of:
#:
#: - the project;
#: - `stranger`: the external contributor who caused the run, or NULL;
#: - the group's name, in one of the two forms that `slot_column` describes;
#: - the group's limit;
#: - the holder, which names the task in messages, such as "deploy of CI#12".
SLOT: Final = """CASE WHEN task.slot IS NOT NULL THEN json_array(run.project, run.stranger,
  COALESCE(json_extract(task.slot, '$.group'), (
    SELECT json_extract(late, json_extract(task.slot, '$.late')) FROM task_values
    WHERE run_id = task.run_id AND position = task.position)),
  json_extract(task.slot, '$.limit'), task.name || ' of ' || run.name || '#' || run.number) END"""
# Selects the tasks that hold a slot. `INDEXED BY` and `CROSS JOIN` make SQLite start from the few such tasks.
_HELD: Final = f"""
SELECT task.run_id, task.position, {SLOT} FROM task INDEXED BY task_with_slot
CROSS JOIN attempt ON attempt.id = task.attempt_id CROSS JOIN run ON run.id = task.run_id
WHERE task.slot IS NOT NULL AND task.state = 'running' AND attempt.state IN ('queued', 'running')
"""


def slot_column(task: Task) -> str | None:
    """Return the JSON for the column `task.slot`, or None if the task has no `concurrency`.

    A fixed group gives `{"group": "db", "limit": 1}`. A group that is computed during the run gives, for example,
    `{"late": "$[2]", "limit": 1}`. "$[2]" is the JSON path of the group's name in `task_values.late`, the list of the
    values of the task's runtime expressions.
    """
    if task.concurrency is None:
        return None
    late_index = next((index for index, one in enumerate(task.late) if one.kind is LateKind.GROUP), None)
    group = {"group": task.concurrency.group} if late_index is None else {"late": f"$[{late_index}]"}
    return codec.canonical_json({**group, "limit": task.concurrency.limit})


def slot_in(selected: str | None) -> TaskSlot | None:
    """Convert the value of the expression `SLOT`."""
    if selected is None:
        return None
    project, stranger, group, limit, holder = json.loads(selected)
    return TaskSlot(group=f"{group_namespace(project, stranger)}/{group}", limit=limit, holder=holder)


class FreeSlots:
    """Hands out slots during one command. The live attempts are read at most once."""

    def __init__(self, db: sqlite3.Connection) -> None:
        self._db = db

    def take(self, task: tuple[str, int], slot: TaskSlot) -> None:
        """Take a slot, or raise PistageError `conflict` if its group is full."""
        if not self._taken.count_free(slot.group, slot.limit):
            raise PistageError(Code.CONFLICT, f"the concurrency group {stable_repr(slot.group)} has no free slot")
        self._taken.take(task, slot)

    @cached_property
    def _taken(self) -> TaskSlots:
        taken = TaskSlots()
        for run_id, position, slot in self._db.execute(_HELD):
            taken.take((run_id, position), slot_in(slot))
        return taken


def refuse_to_abandon(db: sqlite3.Connection, agent_id: str, name: str) -> None:
    """Raise PistageError `conflict` if an agent that is about to be removed runs a task that holds a slot.

    The removal would free the slot, but the agent would keep running the task until its lease expires.
    """
    row = db.execute(f"{_HELD} AND attempt.agent_id = ? ORDER BY 1, 2", (agent_id,)).fetchone()
    if row is None:
        return
    _run_id, _position, slot_json = row
    if slot := slot_in(slot_json):
        message = f"agent {name} may still be running {slot.holder}, which has a concurrency limit"
        hint = "cancel that task, or stop the agent and wait until it is lost; then remove the agent"
        raise PistageError(Code.CONFLICT, message, hint=hint)
