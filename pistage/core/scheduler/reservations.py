"""Keeps small tasks from starving large ones, by reserving an agent or a project's quota.

A pass skips a task that does not fit, so that small tasks fill the gaps that large ones leave. On a busy cluster, a gap
for the large task might then never open. A task is *starving* once it has waited for `patience_ms`. What it needs is
then reserved for it ("kept" in identifiers), until enough is free. Backfill tasks get no reservation.

`turns` defines bands, lines and shapes.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice

from pistage.core.scheduler.projects import amounts_of
from pistage.core.scheduler.queue_order import task_at
from pistage.core.scheduler.shapes import Shape
from pistage.core.scheduler.task_queues import WaitingLine
from pistage.core.scheduler.turns import may_start
from pistage.core.scheduler.view import QueuedTask, View


def reserve_agents(view: View, now: int, *, patience_ms: int) -> None:
    """Reserve an agent for each starving task. At most a quarter of the agents, but at least one, can be reserved."""
    reservations_left = max(1, len(view.fleet.agents) // 4) - len(view.fleet.kept)
    for entry in _starving_tasks(view, now, patience_ms):
        if reservations_left <= 0:
            return
        line = entry.line
        if line is None or line.band.is_backfill:
            continue
        if entry.task.id in view.fleet.kept or not may_start(view, line):
            continue
        unreserved = (agent for agent in view.fleet.agents.values() if agent.kept_for is None)
        suitable = [agent for agent in unreserved if agent.takes_work and line.shape.suits(agent)]
        if suitable:
            resources = line.shape.demand.resources
            view.fleet.keep(entry.task.id, min(suitable, key=lambda agent: agent.score(resources, "spread")))
            reservations_left -= 1


def reserve_quotas(view: View, now: int, *, patience_ms: int, shapes_max: int) -> None:
    """Reserve each project's quota for the next task that the quota holds back, if that task is starving.

    Tasks that could never run are passed over. That check may read all agents, so each project gets `shapes_max` of
    them at most.
    """
    for project, held_shapes in view.held.contenders().items():
        lines = _lines_with_open_gates(view, held_shapes)
        lines.sort(key=lambda line: (-line.band.level(now), view.fleet.share_of(line.band.owner), line.first))
        line = _first_that_could_run(view, lines, shapes_max)
        if line is not None and _is_first_task_starving(view, line, now, patience_ms):
            view.held.keep(project, line.shape)
        else:
            view.held.keep(project, None)


def has_suitable_agent(view: View, shape: Shape) -> bool:
    """Return whether an agent that takes work meets the requirements of `shape`, whether or not it has room now."""
    return any(agent.takes_work and shape.suits(agent) for agent in view.fleet.agents.values())


def _starving_tasks(view: View, now: int, patience_ms: int) -> list[QueuedTask]:
    """Return the first task of each blocked line if it has waited for `patience_ms`, oldest first."""
    starving = []
    for shape in view.shapes:
        if not shape.is_blocked:
            continue
        for line in shape.lines:
            entry = view.entry(task_at(line.first))
            if entry is not None and now - entry.task.ready_at >= patience_ms:
                starving.append(entry)
    return sorted(starving, key=lambda entry: (entry.task.ready_at, entry.task.id))


def _lines_with_open_gates(view: View, shapes: Iterable[Shape]) -> list[WaitingLine]:
    """Return the lines of `shapes` that no concurrency limit holds back."""
    lines = []
    for shape in shapes:
        for line in shape.lines:
            # `isinstance` is only for the type checker: `shape.lines` is declared with the base class.
            if isinstance(line, WaitingLine) and view.gates.is_open(line.band, line.gate):
                lines.append(line)
    return lines


def _first_that_could_run(view: View, lines: list[WaitingLine], shapes_max: int) -> WaitingLine | None:
    """Return the first line whose tasks could start in an idle cluster: within their quota, on a suitable agent."""
    nothing_reserved = (0, 0, 0)  # CPU, memory and GPUs
    shapes = dict.fromkeys(line.shape for line in lines)
    for shape in islice(shapes, shapes_max):
        is_within_quota = shape.project.quota.has_room(nothing_reserved, amounts_of(shape.demand.resources))
        if is_within_quota and has_suitable_agent(view, shape):
            return next(line for line in lines if line.shape is shape)
    return None


def _is_first_task_starving(view: View, line: WaitingLine, now: int, patience_ms: int) -> bool:
    entry = view.entry(task_at(line.first))
    return entry is not None and not entry.task.is_backfill and now - entry.task.ready_at >= patience_ms
