"""Autoscaling demand: counts the tasks that would start now if there were enough agents."""

from __future__ import annotations

from collections.abc import Iterator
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

#: The most task queues (`WaitingLine`) to examine per set of agent requirements. There are more only if each run has
#: its own queue or concurrency group. The rest are counted once the first have started.
LINES_MAX: Final = 100
_AGED_MAX: Final = 100  # tasks at the front of a queue among which the oldest is sought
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
    limited_task: TaskId | None = None  # that task, if a concurrency limit or quota may have held it back since then


def shortages(view: View, now: int, *, is_detailed: bool = False) -> list[Shortage]:
    """Count the tasks that could start now if there were more agents, as input for autoscalers.

    Tasks that are blocked by a concurrency limit or a quota are left out. For example, of 100 runs with `concurrency:
    1`, only one run counts. The cost depends on the number of distinct requirements and limits, not on the number of
    tasks.

    `is_detailed` adds two counts: tasks that share an agent with another task, and tasks whose run has started. These
    counts cover at most `LEGS_MAX` tasks in each of the scheduler's internal queues.
    """
    lines = [line for one in view.shapes if one.pin is None for line in islice(_open_lines(view, one), LINES_MAX)]
    lines.sort(key=lambda line: (-line.band.level(now), line.first))
    counts = dict[WaitingLine, int]()
    begun = list[str]()
    holders = list[TaskId]()
    reserved: dict[ProjectLoad, list[int]] = {}
    try:
        for line in lines:
            project, want = line.shape.project, amounts_of(line.shape.demand.resources)
            used = reserved.get(project, project.reserved)
            amounts = zip(project.quota.resources, used, want, strict=True)
            fitting = [max(0, most - taken) // each for most, taken, each in amounts if most is not None and each]
            if (group := line.gate.task_group) is not None:
                fitting.append(view.gates.slots.count_free(group, line.gate.task_limit))
            counts[line] = count = _let_through(view.gates, line, min([len(line), *fitting]), begun)
            for run_id, position in map(task_at, islice(line, 0 if group is None else count)):
                if entry := view.entry((run_id, position)):
                    view.gates.slots.take(entry.task.id, entry.task.slot)
                    holders.append(entry.task.id)
            reserved[project] = [taken + count * each for taken, each in zip(used, want, strict=True)]
    finally:
        for task in holders:
            view.gates.slots.release(task)
        for run_id in begun:
            view.gates.release(run_id)
    gangs = set[tuple[str, str]]()
    return [_shortage(view, line, n, gangs, LEGS_MAX if is_detailed else 0) for line, n in counts.items() if n]


def _shortage(view: View, line: WaitingLine, count: int, gangs: set[tuple[str, str]], examined: int) -> Shortage:
    """Build the record that shows an autoscaler that `count` similar tasks are waiting for an agent.

    The tasks are the first `count` in the scheduler's internal queue `line`. Up to `examined` of them are inspected for
    two further counts: tasks whose run has started, and tasks that need no extra agent because they must share the
    agent of a task that was already counted. The set `gangs` remembers, across calls, the groups of tasks that share an
    agent.
    """
    followers = begun = 0
    for run_id, position in map(task_at, islice(line, min(count, examined))):
        begun += run_id in view.gates.begun
        if (entry := view.entry((run_id, position))) and (gang := entry.task.gang) is not None:
            followers += (run_id, gang) in gangs
            gangs.add((run_id, gang))
    shape = line.shape
    first = (view.entry(task_at(place)) for place in islice(line, min(count, _AGED_MAX)))
    oldest = min((entry.task for entry in first if entry), key=lambda task: task.ready_at)
    is_limited = oldest.group is not None or line.band.queue.limit is not None or shape.project.quota != Quota()
    return Shortage(
        project=shape.project.name,
        demand=shape.demand,
        tasks=count,
        followers=followers,
        begun=begun,
        ready_at=oldest.ready_at,
        limited_task=(oldest.run_id, oldest.position) if is_limited or oldest.slot else None,
    )


def _open_lines(view: View, shape: Shape) -> Iterator[WaitingLine]:
    for key in shape.bands:
        band = view.bands[key]
        may_begin = view.gates.is_open(band, _UNGROUPED)
        for gate, line in band.lines[shape].items():
            if (may_begin or gate.is_begun) and view.gates.is_open(band, gate):
                yield line


def _let_through(gates: RunLimits, line: WaitingLine, most: int, begun: list[str]) -> int:
    """Count how many tasks in the internal queue `line` could start within the limits on concurrent runs.

    The count is at most `most`. It is found by simulation: each run that could start is recorded as active in `gates`,
    which tracks the limits, so later calls take that run into account. The IDs of these runs are appended to `begun`.
    The caller must release the runs from `gates` afterwards.
    """
    band = line.band
    gate = line.gate
    if gate.is_begun or (gate.group is None and band.queue.limit is None and band.project.quota.runs is None):
        return most
    for count, (_, run_id, _) in zip(range(most), line, strict=False):
        if run_id not in gates.begun:
            if not gates.is_open(band, gate):
                return count
            gates.hold(run_id, band.queue.name, gate.group, band.project.name)
            begun.append(run_id)
            if band.is_untrusted or band.is_backfill:
                gates.apart.add(run_id)
    return most
