"""Finds the `async` steps that a task is still waiting for, to explain why the task has not finished."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from pistage.core.model import State
from pistage.core.plans.plan import Block, Step, Task
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import task_queries


async def background_steps(snapshot: Snapshot, run_id: str) -> dict[int, list[str]]:
    """Return the names of unfinished `async` steps, by task position, for tasks whose other steps have all finished."""
    running = await task_queries.running_with_async_steps(snapshot, run_id)
    awaited = {position: still_awaited(task, states) for position, task, states in running}
    return {position: names for position, names in awaited.items() if names}


def still_awaited(task: Task, states: Mapping[str, State]) -> list[str]:
    """Return the names of a task's unfinished `async` steps if all its other steps have finished, otherwise [].

    `states` has the state of each step that has started.
    """
    open_steps = [(step, is_async) for step, is_async in _steps(task.body) if not _has_ended(states.get(step.id))]
    if not all(is_async for _, is_async in open_steps):
        return []
    return [step.name for step, _ in open_steps]


def _steps(block: Block, *, is_async: bool = False) -> Iterator[tuple[Step, bool]]:
    """Yield each step with whether it is `async`, either itself or because a block around it is."""
    for child in block.children:
        if isinstance(child, Block):
            yield from _steps(child, is_async=is_async or child.is_async)
        else:
            yield child, is_async or child.is_async


def _has_ended(state: State | None) -> bool:
    return state is not None and state.is_terminal
