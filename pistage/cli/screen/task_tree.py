"""Arranges the tasks of a run, a plan or an explanation by the calls and matrices that contain them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any


class TaskTree:
    """The tasks of an API response.

    A matrix job names its matrix in `leg_of`, and a task of a called pipeline names the calling task in `called_by`.
    `members` maps the name of each matrix or call to the tasks directly within it. `uncalled` has the tasks that no
    task of this response calls.
    """

    def __init__(self, tasks: Sequence[Any]) -> None:
        self._tasks = {task["name"]: task for task in tasks}
        self.members: dict[str, list[Any]] = {}
        for task in tasks:
            if parent := task.get("leg_of") or task.get("called_by"):
                self.members.setdefault(parent, []).append(task)
        self.uncalled = [task for task in tasks if task.get("called_by") not in self._tasks]

    def walk(self, name: str, indent: str = "") -> Iterator[tuple[str, Any]]:
        """Yield a task and all the tasks within it, each with its indentation. An unknown name yields nothing."""
        if name in self._tasks:
            yield indent, self._tasks[name]
        for member in self.members.get(name, ()):
            yield from self.walk(member["name"], f"{indent}  ")

    def leaves(self, name: str | None = None) -> list[Any]:
        """Return the tasks within the task `name`, or within the whole run if `name` is None.

        Tasks that only contain other tasks are left out. For example, a matrix gives its jobs, but not itself.
        """
        tasks = self._tasks.values() if name is None else (task for _, task in self.walk(name))
        return [task for task in tasks if task["name"] not in self.members]

    def needs_of(self, task: Any) -> list[str]:
        """Return the names of the tasks that `task` depends on and that are in the same pipeline.

        Two tasks are in the same pipeline if they have the same `called_by`. This leaves out the dependencies between a
        calling task and the tasks of the pipeline that it calls.
        """
        call = task.get("called_by")
        return [name for name in task.get("needs") or () if self._tasks.get(name, {}).get("called_by") == call]
