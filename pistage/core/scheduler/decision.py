"""The scheduling algorithm: decides which queued tasks are placed on which agents, and which have timed out.

Tasks are grouped into bands (see `Band`), which take turns. The most urgent band goes first (`Band.level`: the priority
of queue and run, plus one point per minute without a placement, so that no band starves). Ties go to the band whose
user has reserved the smallest share of the cluster (fair share), then to the one that was served longest ago. Within a
band, the oldest run goes first. Within a run, the task goes first that led the longest chain of work in earlier runs
(its `hint`). If projects are isolated, each project offers its first band, and these take turns regardless of run
priorities.

A task for which no agent has capacity is passed over, so that small tasks fill the gaps that large ones leave. After
`KEEP_AFTER_MS`, an agent is reserved for such a task until enough of it is free. The same applies within a project's
quota.

Terms in the identifiers:

- A band has the queued tasks of one project, user, queue and priority.
- A shape stands for the tasks of a project that have the same requirements on an agent. It is "blocked" while no agent
  has room for them, and "due" if one of them may have become placeable since the last pass.
- A gate is the concurrency group that tasks must pass.
- A line is a queue of the tasks that have the same band, shape and gate. `band.lines[shape][gate]` is one line, and
  `shape.lines` is the set of a shape's lines. `view.joined` lists the lines that have just gained tasks.
- A `Place` is the sort key of a queued task, not a placement. `line.first` is the place of the line's first task.
- An `entry` is the record of a queued task. It has no line until the time from which the task may start.
- A shape "suits" an agent that meets its requirements. It "fits" if the agent is also available and has room now.
- `placing` is a queue's strategy: "spread" prefers the emptiest agent, and "pack" the fullest.
- A task was `tried_on` the agents of its earlier attempts. It was `returned_by` the agent that handed its latest
  attempt back to the queue, and `refused_by` those that did so with a refusal.
- To "keep" an agent or a quota is to reserve it for a starving task. `view.keeping_due` is when to look for these next.
- `view.held` has the shapes that a project's quota holds back.
- A gang is a set of tasks that must share an agent, for example for a volume. Once that agent is chosen, it is the
  `pin` of their shapes.
"""

from __future__ import annotations

from functools import cache, partial
from heapq import heapify, heappop, heappush, heapreplace
from itertools import islice
from typing import Final

from pistage.core.changes import TaskId, TaskQueued
from pistage.core.scheduler.agents import AgentLoad
from pistage.core.scheduler.projects import amounts_of
from pistage.core.scheduler.queue_order import Place, task_at
from pistage.core.scheduler.shapes import Shape
from pistage.core.scheduler.task_queues import Band, WaitingLine
from pistage.core.scheduler.view import QueuedTask, View
from pistage.value import Frozen, replace

KEEP_AFTER_MS: Final = 5 * 60_000
_KEEP_LOOK_EVERY_MS = 5_000  # how often a pass also looks for starving tasks
# The most shapes for which one pass ranks all agents. Each takes 1 ms with 1,000 agents.
_RANKED_AT_ONCE_MAX = 32
PLACED_AT_ONCE_MAX: Final = 256  # the placements become one entry of the Raft log

# The sort key of a band or project: (negated level, the user's share, when it was last served). The lowest goes first.
_Turn = tuple[int, float, int]
# The entries of the heaps in `_Turns`. Each has a sort key, then a serial number that breaks ties, then the item.
_ProjectEntry = tuple[int, float, int, int, str]  # (*turn, serial number, project name)
_BandEntry = tuple[int, float, int, int, Band]  # (*turn, serial number, band)
_LineEntry = tuple[Place, int, WaitingLine]  # (place of the line's first task, serial number, line)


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
    placements = _place_on_kept_agents(view, now)
    if now >= view.keeping_due:  # the following checks are slower, so they run only every few seconds
        view.keeping_due = now + _KEEP_LOOK_EVERY_MS
        _forget_refusals(view, now)
        placements += _place_on_low_disk_agents(view, now, most - len(placements))
        _keep_agents_for_starving_tasks(view, now)
        _keep_quota_for_starving_tasks(view, now)
    # Add the shapes that have enough quota again. `view.due` is a dict that serves as an ordered set.
    view.due.update(dict.fromkeys(view.held.released()))
    turns = _Turns(view, now)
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
            placements.append(_placed(view, entry, _preferred(view, entry, line, agent), now))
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


def _preferred(view: View, entry: QueuedTask, line: WaitingLine, best: AgentLoad) -> AgentLoad:
    """Return the agent on which the task last passed if it is as good as `best`, since it has the task's data."""
    last = view.fleet.agents.get(entry.hint.agent_id)
    if last is None or last.info.id in entry.task.tried_on or not line.shape.fits(last):
        return best
    want = line.shape.demand.resources
    placing = line.band.queue.placing
    # The rank is worse for an agent whose GPUs the task would waste, or that is not dedicated to certain projects. The
    # id only breaks ties.
    last_rank, last_load, _last_id = last.score(want, placing)
    best_rank, best_load, _best_id = best.score(want, placing)
    is_as_good = last_rank == best_rank and last_load == best_load
    return last if is_as_good else best


def _placed(view: View, entry: QueuedTask, agent: AgentLoad, now: int) -> Placement:
    task = entry.task
    view.place(entry, agent, now)
    return Placement(
        run_id=task.run_id, position=task.position, task=task.name, agent_id=agent.info.id, agent_epoch=agent.epoch
    )


def _is_allowed(view: View, line: WaitingLine) -> bool:
    """Return whether concurrency limits and project quotas allow the first task of `line` to start."""
    return view.gates.is_open(line.band, line.gate) and view.held.admits(line.shape)


class _Turns:
    """Determines the order in which one scheduling pass tries to assign queued tasks to agents.

    The bands take turns, and heaps track which band is next. To save time, a band's lines are sorted only when the band
    gets a turn, which most bands rarely do.

    There are three levels of heaps: the projects, the bands of each project, and the lines of each band. Unless
    projects are isolated, all bands are under the project "". Placements make the sort keys stale, so an entry's key is
    checked and renewed when it reaches the top.
    """

    def __init__(self, view: View, now: int) -> None:
        self._view = view
        self._now = now
        self._lines: dict[int, list[_LineEntry]] = {}  # keyed by `id(band)`
        self._count = 0
        view.joined.clear()  # the heaps are built anew, so only the lines that join during this pass matter
        self._bands: dict[str, list[_BandEntry]] = {}  # by project
        # A heap with at least one entry per project. An entry's key may be outdated, but never sorts after the
        # project's real turn.
        self._projects: list[_ProjectEntry] = []
        if view.due:
            for band in view.bands.values():
                if band.lines:
                    self._add(band)

    def next(self) -> WaitingLine | None:
        """Return the line whose first task this pass should try to place next, or None if no task is left to try."""
        self._join_new_lines()
        while self._projects:
            *stored_turn, _, project = self._projects[0]
            line = self._next_in(self._bands[project])
            if line is None:
                heappop(self._projects)
                continue
            if len(self._bands) == 1:  # there is no other project to take turns with
                return line
            turn = self._turn_among_projects(line.band)
            if turn > tuple(stored_turn):  # the project's turn has moved back since it was pushed
                heapreplace(self._projects, (*turn, self._next_number(), project))
            else:
                return line
        return None

    def _add(self, band: Band) -> None:
        project = band.project.name if self._view.gates.are_queues_by_project else ""
        heappush(self._bands.setdefault(project, []), (*self._turn_of(band), self._next_number(), band))
        heappush(self._projects, (*self._turn_among_projects(band), self._next_number(), project))

    def _next_in(self, bands: list[_BandEntry]) -> WaitingLine | None:
        while bands:
            *stored_turn, _, band = bands[0]
            turn = self._turn_of(band)
            if turn > tuple(stored_turn):  # the band's turn has moved back since it was pushed
                heapreplace(bands, (*turn, self._next_number(), band))
                continue
            line = self._first_of(band)
            if line is not None:
                return line
            heappop(bands)
        return None

    def _turn_of(self, band: Band) -> _Turn:
        return -band.level(self._now), self._view.fleet.share_of(band.owner), band.served_at

    def _turn_among_projects(self, band: Band) -> _Turn:
        return -band.level_among_projects(self._now), self._view.fleet.share_of(band.owner), band.served_at

    def _first_of(self, band: Band) -> WaitingLine | None:
        """Return the line with the band's oldest task that is not known to be blocked, or None if all are blocked."""
        lines = self._lines.get(id(band))
        if lines is None:
            lines = self._lines[id(band)] = self._due_in(band)
        while lines:
            place, _, line = lines[0]
            if not line or line.shape.is_blocked or not _is_allowed(self._view, line):
                heappop(lines)
            elif line.first != place:  # that task was placed or moved to another line
                heapreplace(lines, (line.first, self._next_number(), line))
            else:
                return line
        return None

    def _due_in(self, band: Band) -> list[_LineEntry]:
        """Build the heap of a band's lines whose shapes are due and not blocked."""
        due = self._view.due
        # Discard the shapes that the project's quota blocks, so that other bands do not check them again.
        if band.project.quota.limits_resources:
            for shape in band.lines:
                if shape in due and not self._view.held.admits(shape):
                    del due[shape]
        shapes = due if len(due) < len(band.lines) else band.lines  # intersect by iterating over the smaller one
        found = []
        for shape in shapes:
            if shape in due and not shape.is_blocked:
                for line in band.lines.get(shape, {}).values():
                    found.append((line.first, self._next_number(), line))
        heapify(found)
        return found

    def _join_new_lines(self) -> None:
        """Let the current pass also try the tasks that moved to a new line during the pass.

        Tasks move in two cases: when their run starts, and when an agent is chosen for their gang.
        """
        for line in self._view.joined:
            lines = self._lines.get(id(line.band))
            if lines is not None and line:
                heappush(lines, (line.first, self._next_number(), line))
            self._add(line.band)
        self._view.joined.clear()

    def _next_number(self) -> int:
        self._count += 1
        return self._count


def _place_on_kept_agents(view: View, now: int) -> list[Placement]:
    """Place each starving task whose reserved agent has room now, and end the reservations that are no longer valid."""
    placements = []
    for task, agent_id in list(view.fleet.kept.items()):
        entry = view.entry(task)
        agent = view.fleet.agents.get(agent_id)
        if entry is None or entry.line is None or agent is None or not agent.takes_work:
            view.fleet.unkeep(task)
            continue
        shape = view.shape_of(entry.task)
        if not shape.suits(agent) or not _is_allowed(view, entry.line):
            view.fleet.unkeep(task)
        elif agent.has_room(shape.demand.resources):
            placements.append(_placed(view, entry, agent, now))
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
    has_other_agent = cache(partial(_has_agent, view))
    placements: list[Placement] = []
    for entry, agent_id in view.waiting_beside_volumes(low_on_disk):
        if len(placements) >= most:
            break
        line = entry.line
        # A pinned task needs no exception, because the ordinary pass places it even on such an agent.
        if line is None or line.shape.pin or has_other_agent(line.shape):
            continue
        agent = agents[agent_id]
        if line.shape.suits(agent) and agent.has_room(line.shape.demand.resources) and _is_allowed(view, line):
            placements.append(_placed(view, entry, agent, now))
    return placements


def _keep_agents_for_starving_tasks(view: View, now: int) -> None:
    """Keep small tasks from starving large ones, by reserving an agent for each task that has waited too long for
    capacity.

    At most a quarter of the agents, but at least one, can be reserved. Backfill tasks get no reservation.
    """
    left = max(1, len(view.fleet.agents) // 4) - len(view.fleet.kept)
    for entry in _starving_tasks(view, now):
        if left <= 0:
            return
        line = entry.line
        if line is None or line.band.is_backfill:
            continue
        if entry.task.id in view.fleet.kept or not _is_allowed(view, line):
            continue
        unreserved = (agent for agent in view.fleet.agents.values() if agent.kept_for is None)
        suitable = [agent for agent in unreserved if agent.takes_work and line.shape.suits(agent)]
        if suitable:
            want = line.shape.demand.resources
            view.fleet.keep(entry.task.id, min(suitable, key=lambda agent: agent.score(want, "spread")))
            left -= 1


def _starving_tasks(view: View, now: int) -> list[QueuedTask]:
    """Return the first task of each blocked line if it has waited for `KEEP_AFTER_MS`, oldest first."""
    starving = []
    for shape in view.shapes:
        if not shape.is_blocked:
            continue
        for line in shape.lines:
            entry = view.entry(task_at(line.first))
            if entry is not None and now - entry.task.ready_at >= KEEP_AFTER_MS:
                starving.append(entry)
    return sorted(starving, key=lambda entry: (entry.task.ready_at, entry.task.id))


def _keep_quota_for_starving_tasks(view: View, now: int) -> None:
    """Reserve project quota for a large task that smaller tasks would otherwise overtake forever.

    In each project, only the quota-blocked task whose turn is next is considered. That task gets the reservation if it
    has waited for `KEEP_AFTER_MS` and is not part of a backfill.
    """
    for project, shapes in view.held.contenders().items():
        lines = []  # the lines that the quota holds back, but no concurrency limit
        for shape in shapes:
            for line in shape.lines:
                # `isinstance` is only for the type checker: `shape.lines` is declared with the base class.
                if isinstance(line, WaitingLine) and view.gates.is_open(line.band, line.gate):
                    lines.append(line)
        lines.sort(key=lambda line: (-line.band.level(now), view.fleet.share_of(line.band.owner), line.first))
        # Take the first shape in that order that could ever run. Each check may read all agents, hence the limit.
        in_turn = islice(dict.fromkeys(line.shape for line in lines), _RANKED_AT_ONCE_MAX)
        chosen = next((shape for shape in in_turn if _could_run(view, shape)), None)
        next_line = next((line for line in lines if line.shape is chosen), None)
        entry = None if next_line is None else view.entry(task_at(next_line.first))
        is_starving = entry is not None and not entry.task.is_backfill and now - entry.task.ready_at >= KEEP_AFTER_MS
        view.held.keep(project, chosen if is_starving else None)


def _could_run(view: View, shape: Shape) -> bool:
    """Return whether a task of `shape` could start in an idle cluster.

    The task must be within its project's quota, and a suitable agent must exist.
    """
    nothing_reserved = (0, 0, 0)  # CPU, memory and GPUs
    is_within = shape.project.quota.has_room(nothing_reserved, amounts_of(shape.demand.resources))
    return is_within and _has_agent(view, shape)


def _has_agent(view: View, shape: Shape) -> bool:
    return any(agent.takes_work and shape.suits(agent) for agent in view.fleet.agents.values())
