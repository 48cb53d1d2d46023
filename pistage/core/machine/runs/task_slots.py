"""Derives the slots of the concurrency groups of tasks from live attempts, so that nothing has to release them."""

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
from pistage.errors import Code, PistageError

#: SQL expression for queries on `task` and `run`: the argument of `slot_in`. It is NULL for a task without a slot, and
#: otherwise the JSON array [project, stranger, group, limit, holder]. A group that is a runtime expression is read from
#: the task's evaluated values, at the path that `slot_column` has stored.
SLOT: Final = """CASE WHEN task.slot IS NOT NULL THEN json_array(run.project, run.stranger,
  COALESCE(json_extract(task.slot, '$.group'), (
    SELECT json_extract(late, json_extract(task.slot, '$.late')) FROM task_values
    WHERE run_id = task.run_id AND position = task.position)),
  json_extract(task.slot, '$.limit'), task.name || ' of ' || run.name || '#' || run.number) END"""
_HELD: Final = f"""
SELECT task.run_id, task.position, {SLOT} FROM task INDEXED BY task_with_slot
CROSS JOIN attempt ON attempt.id = task.attempt_id CROSS JOIN run ON run.id = task.run_id
WHERE task.slot IS NOT NULL AND task.state = 'running' AND attempt.state IN ('queued', 'running')
"""


def slot_column(task: Task) -> str | None:
    """Return the value of `task.slot`: the limit, and the group or its path in the task's runtime values."""
    if task.concurrency is None:
        return None
    late = next((index for index, one in enumerate(task.late) if one.kind is LateKind.GROUP), None)
    group = {"group": task.concurrency.group} if late is None else {"late": f"$[{late}]"}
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
            raise PistageError(Code.CONFLICT, f"the concurrency group {slot.group!r} has no free slot")
        self._taken.take(task, slot)

    @cached_property
    def _taken(self) -> TaskSlots:
        taken = TaskSlots()
        for run_id, position, slot in self._db.execute(_HELD):
            taken.take((run_id, position), slot_in(slot))
        return taken


def refuse_to_abandon(db: sqlite3.Connection, agent_id: str, name: str) -> None:
    """Raise PistageError `conflict` if an agent holds a slot. Once removed, it would work until its lease expires."""
    row = db.execute(f"{_HELD} AND attempt.agent_id = ? ORDER BY 1, 2", (agent_id,)).fetchone()
    if row is not None and (slot := slot_in(row[2])):
        message = f"agent {name} may still be running {slot.holder}, which has a concurrency limit"
        hint = "cancel that task, or stop the agent and wait until it is lost; then remove the agent"
        raise PistageError(Code.CONFLICT, message, hint=hint)
