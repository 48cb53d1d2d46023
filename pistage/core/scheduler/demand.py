"""Autoscaling demand: counts the tasks that would start now if there were enough agents.

The scheduler keeps queued tasks in "lines". All tasks of a line have the same:

- shape: their project and their requirements on an agent. A shape with a `pin` is tied to one agent, so
  more agents would not help it.
- band: their project, user, queue and priority.
- gate: the concurrency group of their run (`gate.group`), their own (`gate.task_group`), and whether their runs have
  begun (`gate.is_begun`).

A line is sorted by "places". A place is a task's sort key: (creation time of its run, run ID, rank in the run).

`view.gates` is not a list of gates, but the `RunLimits` that tracks the active runs. `hold` counts a run as active, and
`release` undoes that. An active run has "begun", and the limits on concurrent runs no longer block its tasks. A task
with a `concurrency` of its own also needs a "slot" in that group.

A "gang" is a set of tasks that must share one agent.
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
        if shape.pin is None:
            lines += islice(_open_lines(view, shape), LINES_MAX)
    # The highest effective priority (`level`) comes first. Among equals, the place of the first task decides.
    lines.sort(key=lambda line: (-line.band.level(now), line.first))
    counts = _count_startable(view, lines)
    gangs: set[tuple[str, str]] = set()
    examined = LEGS_MAX if is_detailed else 0
    return [_shortage(view, line, count, gangs, examined) for line, count in counts.items() if count]


def _count_startable(view: View, lines: Sequence[WaitingLine]) -> dict[WaitingLine, int]:
    """Count how many tasks of each line could start within the concurrency limits and quotas.

    This simulates starting the tasks, line by line, so that each line gets only what the earlier lines have left. The
    simulation changes `view`, and undoes its changes before it returns.
    """
    counts: dict[WaitingLine, int] = {}
    begun_runs: list[str] = []
    slot_holders: list[TaskId] = []
    reserved: dict[ProjectLoad, list[int]] = {}  # each project's simulated use of CPU, memory and GPUs
    try:
        for line in lines:
            project = line.shape.project
            want = amounts_of(line.shape.demand.resources)
            used = reserved.get(project, project.reserved)
            count = _let_through(view.gates, line, _most_tasks(view, line, used, want), begun_runs)
            counts[line] = count
            _take_slots(view, line, count, slot_holders)
            reserved[project] = [taken + count * each for taken, each in zip(used, want, strict=True)]
    finally:
        for task in slot_holders:
            view.gates.slots.release(task)
        for run_id in begun_runs:
            view.gates.release(run_id)
    return counts


def _most_tasks(view: View, line: WaitingLine, used: Sequence[int], want: Sequence[int]) -> int:
    """Return how many tasks of `line` fit into the rest of the project's quota and of their concurrency group."""
    bounds = [len(line), *_quota_bounds(line.shape.project.quota, used, want)]
    group = line.gate.task_group
    if group is not None:
        bounds.append(view.gates.slots.count_free(group, line.gate.task_limit))
    return min(bounds)


def _take_slots(view: View, line: WaitingLine, count: int, holders: list[TaskId]) -> None:
    """Give the first `count` tasks of `line` a slot in their concurrency group, if any, and add them to `holders`."""
    if line.gate.task_group is None:
        return
    for place in islice(line, count):
        if entry := view.entry(task_at(place)):
            view.gates.slots.take(entry.task.id, entry.task.slot)
            holders.append(entry.task.id)


def _quota_bounds(quota: Quota, used: Sequence[int], want: Sequence[int]) -> Iterator[int]:
    """Yield, for each limited resource that a task wants, how many such tasks the rest of the quota allows."""
    for most, taken, each in zip(quota.resources, used, want, strict=True):
        if most is not None and each:
            yield max(0, most - taken) // each


def _shortage(view: View, line: WaitingLine, count: int, gangs: set[tuple[str, str]], examined: int) -> Shortage:
    """Describe the first `count` tasks of `line`, which wait only for an agent.

    Only the first `examined` of them count towards `Shortage.begun` and `Shortage.followers`.

    `gangs` holds the (run ID, gang) pairs of the tasks that were counted so far, in any line, and this function adds to
    it. The first task of a gang needs an agent. The others are its followers.
    """
    followers = 0
    begun = 0
    for run_id, position in map(task_at, islice(line, min(count, examined))):
        if run_id in view.gates.begun:
            begun += 1
        entry = view.entry((run_id, position))
        if entry is None or entry.task.gang is None:
            continue
        gang = (run_id, entry.task.gang)
        if gang in gangs:
            followers += 1
        gangs.add(gang)
    shape = line.shape
    front = (view.entry(task_at(place)) for place in islice(line, min(count, _OLDEST_SEARCH_MAX)))
    oldest = min((entry.task for entry in front if entry), key=lambda task: task.ready_at)
    has_run_group = oldest.group is not None
    has_queue_limit = line.band.queue.limit is not None
    has_quota = shape.project.quota != Quota()
    needs_slot = bool(oldest.slot)
    is_limited = has_run_group or has_queue_limit or has_quota or needs_slot
    return Shortage(
        project=shape.project.name,
        demand=shape.demand,
        tasks=count,
        followers=followers,
        begun=begun,
        ready_at=oldest.ready_at,
        limited_task=(oldest.run_id, oldest.position) if is_limited else None,
    )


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


def _let_through(gates: RunLimits, line: WaitingLine, most: int, simulated_runs: list[str]) -> int:
    """Count how many tasks of `line` could start within the limits on concurrent runs.

    The count is at most `most`. It is found by simulation: each run that could start is recorded as active in `gates`,
    which tracks the limits, so later calls take that run into account. The IDs of these runs are appended to
    `simulated_runs`. The caller must release the runs from `gates` afterwards, which also removes them from `apart`.
    """
    band = line.band
    gate = line.gate
    has_run_limit = gate.group is not None or band.queue.limit is not None or band.project.quota.runs is not None
    if gate.is_begun or not has_run_limit:
        return most
    for count, (_created_at, run_id, _rank) in enumerate(islice(line, max(0, most))):
        if run_id not in gates.begun:
            if not gates.is_open(band, gate):
                return count
            gates.hold(run_id, band.queue.name, gate.group, band.project.name)
            simulated_runs.append(run_id)
            if band.is_untrusted or band.is_backfill:  # queues and projects do not count these against ordinary runs
                gates.apart.add(run_id)
    return most
