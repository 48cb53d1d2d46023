"""The template value `.needs.TASK.runs`, and the JSON in which a waiting task stores it.

The JSON maps each awaited pipeline to `{"run": ..., "tasks": {NAME: ...}}`. Outputs that are too large to store are
marked in two ways: a single task becomes null, or all of `tasks` becomes a string with the reason. Reading a marked
value is an error, which the `default` filter does not hide.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from pistage.core.definition.readers.matrix import JobRecord
from pistage.core.definition.templates.values import TemplateError, Value
from pistage.core.values.json_writer import dumps
from pistage.core.values.parameters import loads

#: The key under which each pipeline's entry lists all runs that the wait accepted. Templates do not see it.
ACCEPTED: Final = "accepted"
_TOO_LARGE: Final = "the outputs are too large for 'wait'; pass files instead"


def tasks_within_limit(tasks: Mapping[str, Value], chars_max: int) -> Value:
    """Replace the largest tasks with None until the JSON fits. If it never does, return the reason instead."""
    kept = dict(tasks)
    excess = len(dumps(tasks)) - chars_max
    sizes = sorted((len(dumps(task)), name) for name, task in tasks.items())
    while excess > 0 and sizes:
        size, name = sizes.pop()
        kept[name] = None
        excess -= size - len("null")
    return _TOO_LARGE if excess > 0 else kept


def awaited_runs_in(stored: str) -> Value:
    """Decode the stored JSON into the value of `.needs.TASK.runs`, which maps each pipeline to its awaited run.

    Outputs that were too large to store are replaced by a value that raises TemplateError when a template reads it.
    """
    runs = loads(stored)
    for pipeline, run in runs.items():
        run.pop(ACCEPTED, None)
        tasks = run["tasks"]
        if isinstance(tasks, str):
            run["tasks"] = _UnavailableOutputs(f"the tasks of {pipeline!r} cannot be read: {tasks}")
            continue
        for name, task in tasks.items():
            if task is None:
                tasks[name] = _UnavailableOutputs(f"the task {name!r} of {pipeline!r} cannot be read: {_TOO_LARGE}")
            elif "legs" in task:  # the jobs of a matrix
                task["legs"] = [JobRecord(leg) for leg in task["legs"]]
    return dict(runs)


class _UnavailableOutputs(Mapping[str, Value]):
    """A mapping that raises TemplateError for every access."""

    def __init__(self, reason: str) -> None:
        self._reason = reason

    def __getitem__(self, key: str) -> Value:
        raise TemplateError(self._reason)

    def __iter__(self) -> Iterator[str]:
        raise TemplateError(self._reason)

    def __len__(self) -> int:
        raise TemplateError(self._reason)
