"""Autoscaling demand: counts the tasks that would start now if there were enough agents.

More agents would not help a task that a concurrency limit or a quota holds back. `_Simulation` therefore pretends to
start the queued tasks in order of priority, and counts those that the limits allow.

It works on whole "lines", in which the scheduler keeps its queued tasks. All tasks of a line have the same:

- shape: their project and their requirements on an agent.
- band: their project, user, queue and priority.
- gate: the concurrency group of their run (`gate.group`), their own (`gate.task_group`), and whether their runs have
  begun (`gate.is_begun`). The limits on concurrent runs do not block the tasks of a run that has begun.

Iterating over a line yields the "place" of each task, which is its sort key: (creation time of its run, run ID, rank).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Final

from pistage.core.changes import TaskId
from pistage.core.demand import Demand
from pistage.core.limits import LEGS_MAX
from pistage.core.quotas import Quota
from pistage.core.scheduler.projects import ProjectLoad, amounts_of
from pistage.core.scheduler.queue_order import task_at
from pistage.core.scheduler.shapes import Shape
from pistage.core.scheduler.task_queues import ConcurrencyGate, RunLimits, WaitingLine
from pistage.core.scheduler.view import View
from pistage.value import Frozen

#: The most lines to examine per shape. There are more only if each run has its own queue or concurrency group. The rest
#: are counted once the first have started.
LINES_MAX: Final = 100
# A line is not sorted by when its tasks became ready, so this many at its front are searched for the longest wait.
_OLDEST_SEARCH_MAX: Final = 100
_UNGROUPED = ConcurrencyGate()


class Shortage(Frozen, not_compared="ready_at limited_task"):
    """The number of a project's tasks that have the same agent requirements (`demand`) and are waiting only for an
    agent.
    """

    project: str
    demand: Demand
    tasks: int
    followers: int = 0  # tasks that will share the agent of another waiting, co-located task
    begun: int = 0  # tasks whose runs have started
    ready_at: int = 0  # since when the oldest of the tasks has been ready to run, in milliseconds UTC
    # The oldest task, if a concurrency limit or a quota may have held it back since `ready_at`. The metrics then
    # measure its wait from when they first saw it here.
    limited_task: TaskId | None = None


def shortages(view: View, now: int, *, is_detailed: bool = False) -> list[Shortage]:
    """Count the tasks that could start now if there were more agents, as input for autoscalers.

    Tasks that are blocked by a concurrency limit or a quota are left out. For example, of 100 runs with `concurrency:
    1`, only one run counts. The cost depends on the number of distinct requirements and limits, not on the number of
    tasks.

    `is_detailed` adds two counts: tasks that share an agent with another task, and tasks whose run has started. These
    counts cover at most `LEGS_MAX` tasks in each line, which is the size of the largest matrix.
    """
    lines: list[WaitingLine] = []
    for shape in view.shapes:
        if shape.pin is None:  # more agents would not help a shape that is pinned to one agent
            lines += islice(_open_lines(view, shape), LINES_MAX)
    # The highest effective priority (`level`) comes first. Among equals, the place of the first task decides.
    lines.sort(key=lambda line: (-line.band.level(now), line.first))
    simulation = _Simulation(view)
    try:
        counts = {line: simulation.start_tasks(line) for line in lines}
    finally:
        simulation.undo()
    report = _ShortageReport(view, is_detailed=is_detailed)
    return [report.describe(line, count) for line, count in counts.items() if count]


class _Simulation:
    """Pretends to start tasks, so that each line gets only what the earlier lines have left of the limits.

    It changes the scheduler's own `RunLimits`, so the caller must call `undo`.
    """

    def __init__(self, view: View) -> None:
        self._view = view
        self._limits = view.gates
        self._begun_runs: list[str] = []
        self._slot_holders: list[TaskId] = []
        self._reserved: dict[ProjectLoad, list[int]] = {}  # each project's simulated use of CPU, memory and GPUs

    def start_tasks(self, line: WaitingLine) -> int:
        """Start as many tasks of `line` as the quota and the concurrency limits allow, and return their number."""
        project = line.shape.project
        per_task = amounts_of(line.shape.demand.resources)
        used = self._reserved.get(project, project.reserved)
        bounds = [len(line), *_quota_bounds(project.quota, used, per_task)]
        task_group = line.gate.task_group
        if task_group is not None:
            bounds.append(self._limits.slots.count_free(task_group, line.gate.task_limit))
        count = _let_through(self._limits, line, min(bounds), self._begun_runs)
        if task_group is not None:
            self._take_slots(line, count)
        self._reserved[project] = [before + count * amount for before, amount in zip(used, per_task, strict=True)]
        return count

    def undo(self) -> None:
        for task in self._slot_holders:
            self._limits.slots.release(task)
        for run_id in self._begun_runs:
            self._limits.release(run_id)

    def _take_slots(self, line: WaitingLine, count: int) -> None:
        """Give the first `count` tasks of `line` a slot in their own concurrency group."""
        for place in islice(line, count):
            if entry := self._view.entry(task_at(place)):
                self._limits.slots.take(entry.task.id, entry.task.slot)
                self._slot_holders.append(entry.task.id)


class _ShortageReport:
    """Describes the tasks that wait only for an agent, line by line.

    A "gang" is a set of tasks that must share one agent. Its first task, in any line, needs that agent. The others are
    its followers.
    """

    def __init__(self, view: View, *, is_detailed: bool) -> None:
        self._view = view
        self._examined_max = LEGS_MAX if is_detailed else 0  # tasks per line that count towards the details
        self._seen_gangs: set[tuple[str, str]] = set()  # (run ID, gang)

    def describe(self, line: WaitingLine, count: int) -> Shortage:
        """Describe the first `count` tasks of `line`."""
        followers = 0
        begun = 0
        for run_id, position in map(task_at, islice(line, min(count, self._examined_max))):
            if run_id in self._view.gates.begun:
                begun += 1
            entry = self._view.entry((run_id, position))
            if entry is None or entry.task.gang is None:
                continue
            gang = (run_id, entry.task.gang)
            if gang in self._seen_gangs:
                followers += 1
            self._seen_gangs.add(gang)

        front = (self._view.entry(task_at(place)) for place in islice(line, min(count, _OLDEST_SEARCH_MAX)))
        oldest = min((entry.task for entry in front if entry), key=lambda task: task.ready_at)
        has_concurrency_group = oldest.group is not None or bool(oldest.slot)
        has_queue_limit = line.band.queue.limit is not None
        has_quota = line.shape.project.quota != Quota()
        is_limited = has_concurrency_group or has_queue_limit or has_quota
        return Shortage(
            project=line.shape.project.name,
            demand=line.shape.demand,
            tasks=count,
            followers=followers,
            begun=begun,
            ready_at=oldest.ready_at,
            limited_task=(oldest.run_id, oldest.position) if is_limited else None,
        )


def _quota_bounds(quota: Quota, used: Sequence[int], per_task: Sequence[int]) -> Iterator[int]:
    """Yield, for each limited resource that a task requests, how many such tasks the rest of the quota allows."""
    for limit, reserved, requested in zip(quota.resources, used, per_task, strict=True):
        if limit is not None and requested:
            yield max(0, limit - reserved) // requested


def _open_lines(view: View, shape: Shape) -> Iterator[WaitingLine]:
    """Yield the lines of `shape` whose first task no concurrency limit holds back."""
    for key in shape.bands:
        band = view.bands[key]
        # Without a concurrency group, only the limits of the queue and project are checked, once for the whole band.
        may_begin = view.gates.is_open(band, _UNGROUPED)
        for gate, line in band.lines[shape].items():
            passes_band_limits = may_begin or gate.is_begun
            if passes_band_limits and view.gates.is_open(band, gate):  # this also checks the line's groups
                yield line


def _let_through(limits: RunLimits, line: WaitingLine, tasks_max: int, begun_runs: list[str]) -> int:
    """Count how many of the first `tasks_max` tasks of `line` the limits on concurrent runs allow.

    Each run that has to begin for that is counted as active in `limits`, and is appended to `begun_runs`.
    """
    band = line.band
    gate = line.gate
    has_run_limit = gate.group is not None or band.queue.limit is not None or band.project.quota.runs is not None
    if gate.is_begun or not has_run_limit:
        return tasks_max
    for count, (_created_at, run_id, _rank) in enumerate(islice(line, max(0, tasks_max))):
        if run_id not in limits.begun:
            if not limits.is_open(band, gate):
                return count
            limits.hold(run_id, band.queue.name, gate.group, band.project.name)
            begun_runs.append(run_id)
            if band.is_untrusted or band.is_backfill:  # queues and projects do not count these against ordinary runs
                limits.apart.add(run_id)
    return tasks_max
