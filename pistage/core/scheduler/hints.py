"""Scheduling hints from earlier runs of a pipeline: where each task ran, and how long its remaining path was.

A task's "path" is its duration plus that of the longest chain of tasks that wait for it. Within a run, the task with
the longest path is placed first.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from graphlib import TopologicalSorter
from typing import Final

from pistage.value import Frozen

# How many past runs of a task to compare. One run underestimates a path if later tasks failed, were skipped or reused.
_SAMPLES: Final = 3


class PastTask(Frozen):
    """A task of a finished run.

    For a matrix job, `matrix` is the name of its matrix task. `agent_id` and `duration_ms` are set only if the task ran
    and passed.
    """

    name: str
    needs: Sequence[str] = ()
    matrix: str | None = None
    agent_id: str | None = None
    duration_ms: int = 0


class TaskHint(Frozen):
    """What earlier runs tell the scheduler about a task. The scheduler uses it only to break ties.

    `agent_id` is the agent on which the task ran, or "" if that is unknown. `path_s` is the length of the task's path.
    """

    agent_id: str = ""
    path_s: int = 0  # whole seconds, so that noise does not reorder short tasks


#: The hints from one run, by task name.
RunHints = Mapping[str, TaskHint]
NO_HINT: Final = TaskHint()


def hints_of(tasks: Sequence[PastTask]) -> RunHints:
    """Derive the hints from one run, in time linear in its tasks and their needs."""
    dependents: dict[str, list[str]] = {task.name: [] for task in tasks}
    durations_ms = dict.fromkeys(dependents, 0)
    for task in tasks:
        node = task.matrix or task.name  # a matrix takes as long as its longest job
        durations_ms[node] = max(durations_ms[node], task.duration_ms)
        for need in task.needs:
            if need in dependents:
                dependents[need].append(node)
    after_ms: dict[str, int] = {}  # the duration of the longest chain of tasks that wait for each task
    # The sorter yields a task only after all of its dependents, so their `after_ms` is already known.
    for name in TopologicalSorter(dependents).static_order():
        after_ms[name] = max((durations_ms[one] + after_ms[one] for one in dependents[name]), default=0)
    hints = {}
    for task in tasks:
        if task.agent_id is not None:
            path_ms = task.duration_ms + after_ms[task.matrix or task.name]
            hints[task.name] = TaskHint(agent_id=task.agent_id, path_s=path_ms // 1000)
    return hints


def hint_for(name: str, history: Sequence[RunHints]) -> TaskHint:
    """Return a task's latest agent, and the longest of its latest paths. `history` starts with the newest run."""
    found = [hints[name] for hints in history if name in hints][:_SAMPLES]
    if not found:
        return NO_HINT
    return TaskHint(agent_id=found[0].agent_id, path_s=max(one.path_s for one in found))
