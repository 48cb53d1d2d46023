"""Raises the memory limit of a task that is retried because it ran out of memory.

A task's "demand" is what it requires of an agent, so the demand rises with the limit. So do the demands of the task's
"gang", the tasks that must run on the same agent.
"""

from __future__ import annotations

from pistage.core import codec
from pistage.core import demand as demands
from pistage.core.machine.outcome import TaskKey, Transaction
from pistage.core.machine.runs import queued_tasks
from pistage.core.model import State
from pistage.core.plans.plan import Task
from pistage.core.plans.transforms import with_more_memory
from pistage.errors import PistageError
from pistage.value import replace

_LARGEST_AGENT = "SELECT COALESCE(MAX(memory_bytes), 0) FROM agent WHERE state = 'up'"


def raise_limit(tx: Transaction, key: TaskKey, task: Task) -> int | None:
    """Give a task more memory for its next attempt. Return the new limit in bytes, or None if it is unchanged."""
    (largest_agent_bytes,) = tx.db.execute(_LARGEST_AGENT).fetchone()
    larger_task = with_more_memory(task, int(largest_agent_bytes))
    if larger_task is None:
        return None
    _store_limit(tx, key, larger_task)
    return larger_task.resources.memory_bytes


def _store_limit(tx: Transaction, key: TaskKey, task: Task) -> None:
    """Store `task`, whose memory limit was raised after it ran out of memory, and raise its demand to match."""
    (stored_demand,) = tx.db.execute("SELECT demand FROM task WHERE run_id = ? AND position = ?", key.id).fetchone()
    memory_bytes = task.resources.memory_bytes or 0
    raised_demand = demands.to_json(demands.with_memory(demands.from_json(stored_demand), memory_bytes))
    tx.db.execute(
        "UPDATE task SET spec = ?, demand = ?, memory_bytes = ? WHERE run_id = ? AND position = ?",
        (codec.to_json(Task, task), raised_demand, memory_bytes, *key.id),
    )
    if task.gang is not None:
        _raise_demands_of_gang(tx, key, task.gang, memory_bytes)


def _raise_demands_of_gang(tx: Transaction, key: TaskKey, gang: str, memory_bytes: int) -> None:
    """Make all tasks that must share an agent with the task `key` require at least `memory_bytes` of memory.

    Call this when the memory limit of the task `key` is raised, so that the shared agent is large enough. `gang` names
    the group of tasks that share the agent.
    """
    others = tx.db.execute(
        "SELECT position, state, demand FROM task WHERE run_id = ? AND gang = ? AND position <> ? ORDER BY position",
        (key.run_id, gang, key.position),
    ).fetchall()
    for position, state, text in others:
        try:
            demand = demands.from_json(text)
        except PistageError:  # a corrupt row is never scheduled, and must not affect other tasks
            continue
        # `demand.whole` is the minimum total capacity that the task's agent must have.
        if memory_bytes > (demand.whole.memory_bytes or 0):
            wider = demands.to_json(replace(demand, whole=replace(demand.whole, memory_bytes=memory_bytes)))
            row = (wider, key.run_id, position)
            tx.db.execute("UPDATE task SET demand = ? WHERE run_id = ? AND position = ?", row)
            if state == State.QUEUED:
                queued_tasks.announce(tx, key.run_id, position)
