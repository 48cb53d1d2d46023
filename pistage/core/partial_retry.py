"""Decides which tasks of an ended run keep their results when the run is retried in part."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence

from pistage.core.model import State
from pistage.errors import Code, PistageError
from pistage.value import Frozen, replace

_NAMED_MAX = 20
#: States of tasks that must run again. A skipped task is not among them: its state follows from other tasks.
_FAILED = frozenset({State.FAILED, State.LOST, State.CANCELLED})


class EndedTask(Frozen):
    """A task of the run to retry: how it ended, what it needs, and its gang, the tasks that share its agent."""

    name: str
    state: State
    needs: tuple[str, ...] = ()
    gang: str | None = None
    leg_of: str | None = None  # the matrix that it is a leg of; that needs it
    is_skip_planned: bool = False  # skipped by the plan itself: it never runs, and no task waits for it
    lacks_files_of: tuple[str, ...] = ()  # tasks whose artifacts it begins with, and which have been removed
    is_replaced: bool = False  # it has deployed, and another deployment has begun there since


def kept_when_retrying_failed(tasks: Sequence[EndedTask]) -> tuple[str, ...]:
    """The tasks to keep when the failed tasks, and those affected by them, are retried.

    PistageError `conflict` if no task has failed.
    """
    failed = [task.name for task in tasks if task.state in _FAILED]
    if not failed:
        raise PistageError(
            Code.CONFLICT,
            "no task of the run has failed, so there is nothing to retry",
            hint="retry it whole, or from a task on with --from TASK",
        )
    return _without(tasks, failed)


def kept_when_retrying_from(tasks: Sequence[EndedTask], start: str) -> tuple[str, ...]:
    """The tasks to keep when `start`, the failed tasks, and all tasks affected by them are retried.

    PistageError `not_found` if there is no such task, `conflict` if the plan skips it.
    """
    found = next((task for task in tasks if task.name == start), None)
    if found is None:
        known = ", ".join(task.name for task in tasks[:_NAMED_MAX])
        more = ", …" if len(tasks) > _NAMED_MAX else ""
        raise PistageError(Code.NOT_FOUND, f"the run has no task {start!r}", hint=f"it has {known}{more}")
    if found.is_skip_planned:
        raise PistageError(
            Code.CONFLICT,
            f"task {start!r} is skipped by the plan, also in a retry",
            hint="submit the pipeline again with other parameters or another start task",
        )
    legs = [task.name for task in tasks if task.leg_of == start]
    return _without(tasks, [start, *legs, *(task.name for task in tasks if task.state in _FAILED)])


def kept_when_rolling_back(tasks: Sequence[EndedTask], start: str, title: str) -> tuple[str, ...]:
    """The tasks to keep when the deployment `start` of the run `title` is repeated: all that succeeded before it.

    PistageError `conflict` if artifacts would have to be made again.
    """
    begun = [start, *(task.name for task in tasks if task.leg_of == start)]
    again = _run_again([replace(task, lacks_files_of=()) for task in tasks], begun)
    if makers := sorted({maker for task in tasks if task.name in again for maker in task.lacks_files_of} - again):
        message = f"the artifacts of {makers[0]!r} in {title} were removed, so that run cannot be deployed again"
        raise PistageError(Code.CONFLICT, message, hint="name another run with --to, or revert the commit and push")
    return tuple(task.name for task in tasks if task.state is State.SUCCEEDED and task.name not in again)


def _without(tasks: Sequence[EndedTask], begun: Sequence[str]) -> tuple[str, ...]:
    again = _run_again(tasks, begun)
    while replaced := _replaced_before(tasks, again):
        again = _run_again(tasks, [*again, *replaced])
    return tuple(task.name for task in tasks if task.state is State.SUCCEEDED and task.name not in again)


def _replaced_before(tasks: Sequence[EndedTask], again: set[str]) -> set[str]:
    """The replaced deployments that `again` would rely on, directly or indirectly. These cannot be kept."""
    needs = {task.name: list(task.needs) for task in tasks}
    for task in tasks:
        if task.leg_of is not None:
            needs[task.leg_of].append(task.name)
    before, waiting = set(again), list(again)
    while waiting:
        waiting += (new := set(needs.get(waiting.pop(), ())) - before)
        before |= new
    return {task.name for task in tasks if task.is_replaced and task.name in before} - again


def _run_again(tasks: Sequence[EndedTask], begun: Sequence[str]) -> set[str]:
    """`begun`, the tasks that need one of them or share networks or volumes with one, and those whose files one lacks.

    Networks and volumes are created again for the new run, so volumes start empty.
    """
    after: dict[str, list[str]] = {}
    gangs: dict[str, list[str]] = {}
    gang_of: dict[str, str] = {}
    for task in tasks:
        if task.is_skip_planned:
            continue
        for need in task.needs:
            after.setdefault(need, []).append(task.name)
        after.setdefault(task.name, []).extend(task.lacks_files_of)
        if task.leg_of is not None:
            after.setdefault(task.name, []).append(task.leg_of)
        if task.gang is not None:
            gangs.setdefault(task.gang, []).append(task.name)
            gang_of[task.name] = task.gang

    def brought_by(name: str) -> Iterator[str]:
        yield from after.get(name, ())
        yield from gangs.pop(gang_of.get(name, ""), ())  # each gang once

    found, waiting = set(begun), deque(begun)
    while waiting:
        for name in brought_by(waiting.popleft()):
            if name not in found:
                found.add(name)
                waiting.append(name)
    return found
