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

    A task's blocker is the one among its direct and indirect dependencies that finished last. Its window is the time
    from the end of its blocker to its own end. An unfinished task ends at infinity. A matrix depends on its jobs and is
    never a blocker itself: the job that finished last takes its place.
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
        # `latest` has, for each task, whichever of it and its blocker finished later. That is the blocker if the task
        # was cancelled before its dependencies finished.
        latest: dict[str, str | None] = {}
        for name in TopologicalSorter(needs).static_order():
            blocker = self._last_of([latest[need] for need in needs[name]])
            self._blockers[name] = blocker
            latest[name] = blocker if name in self._matrices else self._last_of([blocker, name])

    def window_of(self, name: str) -> tuple[int, int] | None:
        """Return when the last dependency of a task finished, and when the task did.

        Return None if the task is unfinished, took no time, or is a matrix, for which its jobs stand.
        """
        blocker = self._blockers[name]
        end = self._ends[name]
        ready = max(self._created_at, 0 if blocker is None else self._ends[blocker])
        return (int(ready), int(end)) if ready < end < math.inf and name not in self._matrices else None

    def critical_path(self) -> list[str]:
        """Return the tasks whose windows lead from the run's creation to its last result, or [] before that result."""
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
        return max(filter(None, names), key=self._ends.__getitem__, default=None)
