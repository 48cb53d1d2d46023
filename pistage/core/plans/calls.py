"""The part of a plan that describes a `call`, which adds the tasks of another pipeline to the run.

The calling task never runs itself. Its members are named `CALL/TASK`, and start once its dependencies and its condition
allow it. With a matrix, its members are items named `CALL:LABEL`, each of which is a call without a matrix.

The `needs` of all tasks form one acyclic graph for the whole run. Suppose that the call `deploy` needs `build`, and its
pipeline has the tasks `push` and then `verify`. In the plan, `deploy/push` also needs `build`, and `deploy` also needs
its members. The state machine ignores these added edges, and follows only those between members of the same call.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Iterator, Mapping
from typing import Annotated

from pistage.core.field_versions import Since
from pistage.value import Frozen, field

#: The outputs or artifacts that a call offers to its caller. Each key is the name that the caller reads. Its value is
#: a pair: the member that produces the output or artifact, and the name that it has in that member.
Exports = Mapping[str, tuple[str, str]]


class Call(Frozen):
    """What a calling task has instead of steps."""

    pipeline: str  # the value of `call`
    has_items: bool = False
    max_parallel: int | None = None
    fail_fast: bool = False
    values: str = ""  # for an item, its matrix values as JSON
    has_paths: bool = False  # the members have the `paths` of the call, and are skipped only together
    outputs: Exports = field(default_factory=dict)
    artifacts: Exports = field(default_factory=dict)
    computed: Annotated[tuple[str, ...], Since(8)] = ()  # with `has_items`; see `Matrix.computed`


def member_name(call: str | None, name: str) -> str:
    """Return the name in the run of the task `name` of a called pipeline. Without a `call`, that is `name`."""
    return f"{call}/{name}" if call else name


def free_name(name: str, taken: Container[str], endings: Collection[str] = ("",)) -> str:
    """Return an unused name for a matrix job or item: `name`, or else `name (2)`, `name (3)` and so on.

    A name counts as used if `taken` contains it followed by any of the `endings`.
    """
    free = name
    number = 2
    while any(free + ending in taken for ending in endings):
        free = f"{name} ({number})"
        number += 1
    return free


def calls_around[K](task: K, callers: Mapping[K, K | None]) -> Iterator[K]:
    """Yield the calls that contain a task, innermost first. `callers` maps each task to its call."""
    call = callers.get(task)
    while call is not None:
        yield call
        call = callers.get(call)


def tasks_within[K](calls: Collection[K], callers: Mapping[K, K | None]) -> set[K]:
    """Return the tasks that any of `calls` contains, at any depth."""
    return {task for task in callers if any(call in calls for call in calls_around(task, callers))}
