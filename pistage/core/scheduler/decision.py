"""Runs one scheduling pass: decides which queued tasks are placed on which agents, and which have timed out.

A pass has three stages:

1. It places the tasks for which `reservations` has reserved ("kept") an agent, if that agent has room now.
2. Every few seconds, it looks for tasks that would otherwise wait forever.
3. It takes the other tasks in the order of `turns`, and places each on the best agent that has room.

Queued tasks wait in *lines*. The tasks of a line have the same *band* (project, user, queue and priority) and the same
*shape* (requirements on an agent). A shape `suits` an agent that meets its requirements, and `fits` one that is also
available and has room now. If no agent fits, the shape is *blocked*, and the pass continues with other shapes.

A *gang* is a set of tasks that must share an agent, for example for a volume. Once that agent is chosen, it is the
`pin` of their shapes.
"""

from __future__ import annotations

from functools import cache, partial
from typing import Final

from pistage.core.changes import TaskId, TaskQueued
from pistage.core.scheduler import reservations
from pistage.core.scheduler.agents import AgentLoad
from pistage.core.scheduler.queue_order import task_at
from pistage.core.scheduler.task_queues import WaitingLine
from pistage.core.scheduler.turns import TurnOrder, may_start
from pistage.core.scheduler.view import QueuedTask, View
from pistage.value import Frozen, replace

KEEP_AFTER_MS: Final = 5 * 60_000  # how long a task waits before it counts as starving
_KEEP_LOOK_EVERY_MS = 5_000  # how often a pass also looks for starving tasks
# The most shapes for which one pass ranks all agents. Each takes 1 ms with 1,000 agents.
_RANKED_AT_ONCE_MAX = 32
PLACED_AT_ONCE_MAX: Final = 256  # the placements become one entry of the Raft log


class Placement(Frozen):
    """The scheduler's decision to assign a task to an agent.

    `agent_epoch` increases when the agent restarts or returns after being lost. The decision is valid only while it is
    unchanged.
    """

    run_id: str
    position: int
    task: str
    agent_id: str
    agent_epoch: int


class Decision(Frozen):
    """The result of one scheduling pass.

    `expired` lists the tasks that timed out in the queue. `wake_at` is when to run the next pass if nothing else
    changes. `is_more` means that more tasks can be placed, so the next pass should run immediately.
    """

    placements: tuple[Placement, ...] = ()
    expired: tuple[TaskId, ...] = ()
    wake_at: int | None = None
    is_more: bool = False


def decide(view: View, now: int, *, most: int = PLACED_AT_ONCE_MAX) -> Decision:
    """Run one scheduling pass, which assigns at most `most` queued tasks to agents.

    `view` is the scheduler's model of the cluster, and `now` is in milliseconds UTC. Each assignment takes effect in
    `view` immediately. Later, `View.take` confirms an assignment that Raft has committed, and `View.give_back` undoes a
    rejected assignment.

    The cost depends on the changes since the last pass, not on the number of queued tasks.
    """
    expired = view.advance(now)  # also puts the delayed tasks whose time has come into their lines
    placements = _place_on_reserved_agents(view, now)
    if now >= view.keeping_due:  # the following checks are slower, so they run only every few seconds
        view.keeping_due = now + _KEEP_LOOK_EVERY_MS
        _forget_refusals(view, now)
        placements += _place_on_low_disk_agents(view, now, most - len(placements))
        reservations.reserve_agents(view, now, patience_ms=KEEP_AFTER_MS)
        reservations.reserve_quotas(view, now, patience_ms=KEEP_AFTER_MS, shapes_max=_RANKED_AT_ONCE_MAX)
    # `view.due` is the ordered set of the shapes to try. Add those that their project's quota no longer holds back.
    view.due.update(dict.fromkeys(view.held.released()))
    turns = TurnOrder(view, now)
    ranked_max = view.fleet.ranked + _RANKED_AT_ONCE_MAX  # `ranked` counts the rankings of all passes so far
    while len(placements) < most and view.fleet.ranked < ranked_max:
        line = turns.next()
        if line is None:
            break
        entry = view.entry(task_at(line.first))
        assert entry is not None, "a task in a waiting line is queued"
        agent = _best_agent(view, entry, line)
        if agent is None:
            line.shape.block()
        else:
            agent = _prefer_agent_with_data(view, entry, line, agent)
            placements.append(_place(view, entry, agent, now))
    is_more = turns.next() is not None
    if not is_more:
        view.due.clear()
    # Another pass is also needed if some blocked shapes have not yet been checked against newly freed capacity.
    is_more |= not view.shapes.is_swept(view.fleet)
    return Decision(placements=tuple(placements), expired=tuple(expired), wake_at=view.next_at, is_more=is_more)


def _best_agent(view: View, entry: QueuedTask, line: WaitingLine) -> AgentLoad | None:
    """Return the best agent that has room for a task, or None if there is none.

    Agents on which the task was already tried are chosen only if no other has room. Among those, the last choice is the
    agent that has just handed the task back (`returned_by`). Even an agent on which the task failed is better.
    """
    agent = line.shape.best(view.fleet, line.band.queue.placing, entry.task.tried_on)
    if agent is not None and agent.info.id == entry.task.returned_by:
        return line.shape.best(view.fleet, line.band.queue.placing, {agent.info.id})  # avoid only this agent
    return agent


def _prefer_agent_with_data(view: View, entry: QueuedTask, line: WaitingLine, best: AgentLoad) -> AgentLoad:
    """Return the agent on which the task last passed if it is as good as `best`, since it has the task's data."""
    last = view.fleet.agents.get(entry.hint.agent_id)
    if last is None or last.info.id in entry.task.tried_on or not line.shape.fits(last):
        return best
    resources = line.shape.demand.resources
    placing = line.band.queue.placing
    # The rank is worse for an agent whose GPUs the task would waste, or that is not dedicated to certain projects. The
    # id only breaks ties.
    last_rank, last_load, _last_id = last.score(resources, placing)
    best_rank, best_load, _best_id = best.score(resources, placing)
    is_as_good = last_rank == best_rank and last_load == best_load
    return last if is_as_good else best


def _place(view: View, entry: QueuedTask, agent: AgentLoad, now: int) -> Placement:
    """Assign a task to `agent` in the view, and return the placement to propose."""
    task = entry.task
    view.place(entry, agent, now)
    return Placement(
        run_id=task.run_id, position=task.position, task=task.name, agent_id=agent.info.id, agent_epoch=agent.epoch
    )


def _place_on_reserved_agents(view: View, now: int) -> list[Placement]:
    """Place each starving task whose reserved agent has room now, and end the reservations that are no longer valid."""
    placements = []
    for task, agent_id in list(view.fleet.kept.items()):
        entry = view.entry(task)
        agent = view.fleet.agents.get(agent_id)
        if entry is None or entry.line is None or agent is None or not agent.takes_work:
            view.fleet.unkeep(task)
            continue
        shape = view.shape_of(entry.task)
        if not shape.suits(agent) or not may_start(view, entry.line):
            view.fleet.unkeep(task)
        elif agent.has_room(shape.demand.resources):
            placements.append(_place(view, entry, agent, now))
    return placements


def _forget_refusals(view: View, now: int) -> None:
    """Allow tasks to be assigned again to the agents that rejected them earlier, if no other suitable agent is up.

    The tasks then either run or fail on these agents, instead of waiting forever.
    """
    refused = [shape for shape in view.shapes if shape.refused_by and shape.lines]
    for shape in refused:
        if any(agent.is_up and shape.suits(agent) for agent in view.fleet.agents.values()):
            continue
        while shape.lines:  # queueing a task again without its refusals moves it to another shape
            line = next(iter(shape.lines))
            entry = view.entry(task_at(line.first))
            if entry is None:
                break
            view.take(TaskQueued(replace(entry.task, refused_by=frozenset())), now)


def _place_on_low_disk_agents(view: View, now: int, most: int) -> list[Placement]:
    """Assign tasks to agents that are low on disk space, if the runs of these tasks have volumes there.

    Such agents normally take no work. The exception lets a run finish, which deletes its volumes and frees space. A
    task qualifies only if no other agent could run it.
    """
    agents = view.fleet.agents
    low_on_disk = set()
    for agent_id, agent in agents.items():
        # An agent accepts only the rest of its gangs either during a drain, or because it is low on disk space.
        if agent.finishes_gangs and not (agent.takes_work or agent.is_draining):
            low_on_disk.add(agent_id)
    if not low_on_disk:
        return []
    has_other_agent = cache(partial(reservations.has_suitable_agent, view))
    placements: list[Placement] = []
    for entry, agent_id in view.waiting_beside_volumes(low_on_disk):
        if len(placements) >= most:
            break
        line = entry.line
        # A pinned task needs no exception, because the ordinary pass places it even on such an agent.
        if line is None or line.shape.pin or has_other_agent(line.shape):
            continue
        agent = agents[agent_id]
        if line.shape.suits(agent) and agent.has_room(line.shape.demand.resources) and may_start(view, line):
            placements.append(_place(view, entry, agent, now))
    return placements
