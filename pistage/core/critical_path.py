"""The critical path of a run: the chain of tasks, each waiting for the one before it, that determined its duration."""

from __future__ import annotations

import math
from collections.abc import Sequence
from graphlib import TopologicalSorter

from pistage.value import Frozen


class TaskEnd(Frozen):
    """A task's dependencies, and when it finished. A matrix job has the `needs` of its `matrix`."""

    name: str
    needs: Sequence[str]
    finished_at: int | None
    matrix: str | None = None


class RunGraph:
    """Finds the task that each task of a run waited for last. Building the graph takes linear time.

    - A task's "blocker" is the direct or indirect dependency that finished last.
    - A task's "window" is the time from the end of its blocker to its own end. For example, if `deploy` needs `build`
      (finished at 10) and `test` (finished at 30), and finishes at 35, its blocker is `test` and its window is from
      30 to 35.
    - An unfinished task ends at infinity.
    - A matrix depends on its jobs. It is never a blocker itself: the job that finished last takes its place.
    """

    def __init__(self, created_at: int, tasks: Sequence[TaskEnd]) -> None:
        self._created_at = created_at
        self._ends = {task.name: math.inf if task.finished_at is None else task.finished_at for task in tasks}
        needs = {}
        for task in tasks:
            needs[task.name] = [need for need in task.needs if need in self._ends]
        for task in tasks:
            if task.matrix is not None:
                needs[task.matrix].append(task.name)
        self._matrices = {task.matrix for task in tasks}
        self._blockers: dict[str, str | None] = {}
        # `latest[name]` is the task that finished last among `name` and all its dependencies. That is usually `name`
        # itself, but a task can be cancelled before its dependencies finish.
        latest: dict[str, str | None] = {}
        for name in TopologicalSorter(needs).static_order():
            blocker = self._last_of([latest[need] for need in needs[name]])
            self._blockers[name] = blocker
            latest[name] = blocker if name in self._matrices else self._last_of([blocker, name])

    def window_of(self, name: str) -> tuple[int, int] | None:
        """Return when the last dependency of a task finished, and when the task did.

        Return None if the task is unfinished or took no time. A matrix has no window either, but its jobs do.
        """
        blocker = self._blockers[name]
        end = self._ends[name]
        ready = max(self._created_at, 0 if blocker is None else self._ends[blocker])
        is_unfinished = end == math.inf
        if is_unfinished or end <= ready or name in self._matrices:
            return None
        return int(ready), int(end)

    def critical_path(self) -> list[str]:
        """Return the chain of blockers that ends with the last task to finish, or [] while any task is unfinished.

        Tasks without a window are left out.
        """
        if math.inf in self._ends.values():
            return []
        path = []
        name = self._last_of([name for name in self._ends if name not in self._matrices])
        while name is not None:
            if self.window_of(name) is not None:
                path.append(name)
            name = self._blockers[name]
        return path[::-1]

    def _last_of(self, names: Sequence[str | None]) -> str | None:
        """Return the task among `names` that finished last, or None if there is none. None values are ignored."""
        return max(filter(None, names), key=self._ends.__getitem__, default=None)
