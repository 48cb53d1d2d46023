"""Explains why a task is still queued, overall and for each agent, as shown by `pistage why`.

An `Explanation` has three parts, and never names the runs, users or agents of another project:

- "Holds" are the reasons that do not depend on an agent, such as "queue gpu: 2 of 2 runs running".
- "Obstacles" are the reasons why a particular agent cannot take the task, such as a missing label.
- The position in the queue is an estimate, which matters if there are no other reasons.

The scheduler's `View` groups queued tasks in three ways:

- A `Band` holds the tasks of one project, user, queue and priority.
- A `Shape` holds the tasks with the same project and requirements. Its `pin` is the agent that has their volumes or
  networks, or None if they may run anywhere.
- A `WaitingLine` holds the tasks that have the same band, shape and concurrency group.
"""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import Final, NamedTuple

from pistage.core import demand as demands
from pistage.core.changes import TaskId, WaitingTask
from pistage.core.plans.plan import Resources
from pistage.core.scheduler.agents import AgentLoad
from pistage.core.scheduler.projects import ProjectLoad, amounts_of
from pistage.core.scheduler.shapes import Shape
from pistage.core.scheduler.task_queues import Band, WaitingLine
from pistage.core.scheduler.view import QueuedTask, View
from pistage.core.values.sizes import size_text
from pistage.value import Frozen

_NAMED_MAX = 5
_COLOCATION_NOTE = "; one agent must suit all the tasks that share its volumes or networks"
_OTHER_PROJECTS = "other projects"


class _Resource(NamedTuple):
    option: str
    unit: str
    text: Callable[[int], str]


#: In the order of `Quota.resources`.
_RESOURCES: Final = (
    _Resource("--cpus N", "CPUs", lambda milli: f"{milli / 1000:g}"),
    _Resource("--memory SIZE", "of memory", size_text),
    _Resource("--gpus N", "GPUs", str),
)


class Obstacles(Frozen):
    """The reasons why a task cannot run on one agent right now. `reasons` is empty if it only waits for its turn."""

    agent_id: str
    agent: str
    reasons: tuple[str, ...]
    is_own: bool = False  # the agent is dedicated to the task's project
    # The settings, such as `allow_docker`, that would let the agent run the task. Empty if they would not be enough,
    # and for an untrusted run.
    settings_to_enable: tuple[str, ...] = ()


class QueuePosition(Frozen):
    """A waiting task's estimated position in the queue: number `place` of `count` queued tasks.

    `behind` names the user who has the most tasks ahead of the waiting task.
    """

    place: int
    count: int
    behind: str | None


class Explanation(Frozen):
    """The reasons why a task is still queued.

    - `holds` lists the reasons that do not depend on an agent, such as concurrency limits and quotas.
    - `agents` has the reasons for each agent that serves the task's project.
    - `other_agents` explains why the remaining agents do not serve the project, and is "" if there are none.
    - `is_placeable` is false if no agent could ever run the task.
    - `is_colocated` means that the task shares volumes or networks with other tasks, its `gang`, on one agent.
    """

    holds: tuple[str, ...]
    agents: tuple[Obstacles, ...]
    is_placeable: bool
    turn: QueuePosition | None
    other_agents: str = ""
    is_colocated: bool = False

    @property
    def brief(self) -> str:
        """Return the explanation as a single line."""
        if self.holds:
            return "; ".join(self.holds)
        if not self.agents:
            return self.other_agents or (
                "no agent has registered (`pistage agent token` adds one; an agent's log shows why it has "
                "not connected)"
            )
        if any(not one.reasons for one in self.agents):  # some agent could take the task
            return "waits for its turn" if self.turn is None else _position_text(self.turn)
        text = _obstacles_text(self.agents)
        return text + _COLOCATION_NOTE if self.is_colocated and not self.is_placeable else text


class Explainer:
    """Explains why the tasks in a scheduler view are queued at one point in time.

    Reasons that many tasks share are computed only once.
    """

    def __init__(self, view: View, now: int) -> None:
        self._view = view
        self._now = now
        self._holds = _HoldFinder(view, now)
        self._positions = _PositionEstimator(view, now)
        # Tasks of one shape share an entry. A task for which an agent is reserved has its own.
        self._surveys: dict[tuple[Shape, TaskId | None], _AgentSurvey] = {}

    def explain(self, task: TaskId) -> Explanation | None:
        """Return why `task` is still queued, or None if it is not queued."""
        entry = self._view.entry(task)
        if entry is None:
            return None
        shape = self._view.shape_of(entry.task)
        has_reserved_agent = task in self._view.fleet.kept  # the scheduler reserves an agent for a starving task
        reserving_task = task if has_reserved_agent else None
        key = (shape, reserving_task)
        if key not in self._surveys:
            self._surveys[key] = self._survey_agents(shape, reserving_task)
        survey = self._surveys[key]
        other_count = len(self._view.fleet.agents) - len(survey.agents)
        return Explanation(
            holds=tuple(self._holds.holds_of(entry)),
            agents=survey.agents,
            is_placeable=survey.is_placeable,
            turn=self._positions.position_of(entry),
            is_colocated=entry.task.gang is not None,
            other_agents=other_agents(shape.project, other_count, is_all=not survey.agents) if other_count > 0 else "",
        )

    def _survey_agents(self, shape: Shape, reserving_task: TaskId | None) -> _AgentSurvey:
        all_obstacles = []
        is_placeable = False
        agents = filter(shape.project.may_use, self._view.fleet.agents.values())
        for agent in sorted(agents, key=lambda agent: (agent.info.name, agent.info.id)):
            obstacles = Obstacles(
                agent_id=agent.info.id,
                agent=agent.info.name,
                reasons=tuple(self._reasons(shape, agent, reserving_task)),
                is_own=agent.projects is not None,
                settings_to_enable=demands.settings_to_enable(shape.demand, agent.info),
            )
            all_obstacles.append(obstacles)
            is_placeable |= agent.is_up and shape.suits(agent)
        return _AgentSurvey(tuple(all_obstacles), is_placeable)

    @staticmethod
    def _reasons(shape: Shape, agent: AgentLoad, task: TaskId | None) -> list[str]:
        mismatches = list(demands.mismatches(shape.demand, agent.info))
        if mismatches:
            return mismatches
        if shape.pin is not None and shape.pin != agent.info.id:
            return ["another agent has this run's networks and volumes"]
        if shape.pin is None and agent.info.id in shape.refused_by:
            return ["has refused this task"]
        if shape.pin is None and agent.is_spent:
            return ["is a single-task agent that already has its task"]
        return list(agent.obstacles(shape.demand.resources, task, is_pinned=shape.pin is not None))


def lacking_resources(project: ProjectLoad, want: Resources) -> Iterator[str]:
    """Explain why a project's quota blocks a task that requests the resources `want`.

    Yield one message for each of CPU, memory and GPUs of which too little is left.
    """
    amounts = zip(_RESOURCES, project.quota.resources, project.reserved, amounts_of(want), strict=True)
    for (option, unit, text), most, used, wanted in amounts:
        if most is None or not wanted or used + wanted <= most:
            continue
        if wanted > most:
            message = f"the task can never start: it asks for {text(wanted)} {unit}, and the quota of project"
            message += f" {project.name} is {text(most)}"
        else:
            message = f"project {project.name} has reserved {text(used)} of its {text(most)} {unit}, and the task asks"
            message += f" for {text(wanted)}"
        yield f"{message} ({_remedy(project, option)})"


def describe_reserved_quota(project: ProjectLoad) -> str:
    return f"the remaining quota of project {project.name} is reserved for a task that has waited longer"


def too_many_runs(project: ProjectLoad, count: int, named: str) -> str:
    """Explain that a task is waiting because its project has reached its quota of concurrent runs.

    `count` is the number of active runs, and `named` is text that names some of them.
    """
    which = f"{named}; " if named else ""
    message = f"project {project.name}: {count} of {project.quota.runs} runs running"
    return f"{message} ({which}{_remedy(project, '--runs N')})"


def too_much_stored(project: ProjectLoad) -> str:
    stored = size_text(project.stored_bytes)
    most = size_text(project.quota.stored_bytes or 0)
    return (
        f"project {project.name} stores {stored} of its {most}, so its runs cannot start (`pistage "
        "rm`, `artifact rm`, `cache rm` and `retention set` free space; "
        f"{_remedy(project, '--stored SIZE')})"
    )


def other_agents(project: ProjectLoad, count: int, *, is_all: bool) -> str:
    """Explain why `count` agents take no tasks of the project, for example because they are assigned to other projects.

    Set `is_all` if the cluster has no other agents.
    """
    name = shlex.quote(project.name)
    if is_all:
        remedy = f"a cluster administrator can assign one: `pistage agent assign AGENT {name}`"
        return f"no agent takes tasks of project {project.name} ({remedy})"
    if not project.uses_shared_agents:
        remedy = f"a cluster administrator can change that: `pistage project set {name} --shared-agents`"
        return f"project {project.name} uses only its own agents ({remedy})"
    return f"{count} more {'agent is' if count == 1 else 'agents are'} assigned to other projects"


class _AgentSurvey(NamedTuple):
    agents: tuple[Obstacles, ...]  # one entry for each agent that the task's project may use
    is_placeable: bool  # one of them could run the task


class _HoldFinder:
    """Describes the limits and quotas that block a task.

    The view's `gates` count the runs and tasks that limits apply to, and a line's `gate` describes its concurrency
    group.
    """

    def __init__(self, view: View, now: int) -> None:
        self._view = view
        self._now = now

    def holds_of(self, entry: QueuedTask) -> list[str]:
        """Return the reasons for the wait that do not depend on an agent."""
        task = entry.task
        line = entry.line
        if line is None:  # the task joins a line only after its retry delay
            return [f"retries in {max(0.0, (task.ready_at - self._now) / 1000):.1f} s"]
        holds = [] if self._view.gates.is_open(line.band, line.gate) else self._reached_limits(task, line)
        shape = line.shape
        project = shape.project
        if not self._view.held.fits(shape):  # the project's quota blocks the task
            lacking = list(lacking_resources(project, shape.demand.resources))
            holds += lacking or [describe_reserved_quota(project)]
        pinned = self._view.fleet.agents.get(shape.pin or "")  # None if the tasks are not pinned
        if pinned is not None and not project.may_use(pinned):
            holds.append(
                f"the agent with this run's networks and volumes takes no more tasks of project {project.name}"
            )
        return holds

    def _reached_limits(self, task: WaitingTask, line: WaitingLine) -> list[str]:
        """Describe each limit that blocks a task: its own concurrency group, then the limits on starting its run."""
        holds = list(self._task_group_holds(task))
        if line.gate.is_begun:  # the remaining limits apply only to runs that have not started
            return holds
        holds += self._run_group_holds(task, line.gate.group)
        holds += self._queue_holds(line.band)
        holds += self._project_holds(line.band)
        return holds

    def _task_group_holds(self, task: WaitingTask) -> Iterator[str]:
        """Yield a message if the task's own concurrency group is full."""
        slots = self._view.gates.slots
        slot = task.slot
        if slot is not None and not slots.count_free(slot.group, slot.limit):
            holders = {one.holder for one in slots.groups[slot.group].values()}
            taken = f"{len(holders)} of {slots.limit_of(slot.group, slot.limit)} slots taken"
            yield f"concurrency group {_group_name(slot.group)}: {taken} ({_list_some(holders)})"

    def _run_group_holds(self, task: WaitingTask, group: str | None) -> Iterator[str]:
        """Yield a message if `group`, the concurrency group of the task's run, keeps the run from starting."""
        if group is None:
            return
        gates = self._view.gates
        runs = gates.groups.get(group, set())
        if len(runs) >= task.group_limit:
            running = f"{len(runs)} of {task.group_limit} running"
            yield f"concurrency group {_group_name(group)}: {running} ({_list_some(runs)})"
        elif task.is_backfill and group in gates.awaited:  # ordinary runs of the group have queued tasks
            yield "waits behind the other runs of its concurrency group, since it is in a backfill"

    def _queue_holds(self, band: Band) -> Iterator[str]:
        """Yield a message if the band's queue has reached its limit of runs."""
        gates = self._view.gates
        queue = band.queue
        if queue.limit is not None and (count := gates.count_in_queue(band)) >= queue.limit:
            runs_of_project = gates.queues.get(queue.name, {}).get(band.project.name, set())
            named = _list_some(runs_of_project) or f"of {_OTHER_PROJECTS}"
            yield f"queue {queue.name}: {count} of {queue.limit} runs running ({named})"

    def _project_holds(self, band: Band) -> Iterator[str]:
        """Yield a message if the band's project has reached its quota of runs, and one if its storage is full."""
        gates = self._view.gates
        project = band.project
        if project.quota.runs is not None and (count := gates.count_in_project(band)) >= project.quota.runs:
            yield too_many_runs(project, count, _list_some(gates.projects.get(project.name, set())))
        if project.is_full_for(is_untrusted=band.is_untrusted):
            yield too_much_stored(project)


class _Standing(NamedTuple):
    """What determines a band's position among the other bands."""

    band: Band
    level: int  # its effective priority
    share: float  # the fraction of the cluster that its user has reserved
    length: int  # the number of its tasks


class _PositionEstimator:
    """Estimates how many queued tasks will start before a task."""

    def __init__(self, view: View, now: int) -> None:
        self._view = view
        self._now = now
        self._standings: dict[int, _Standing] = {}  # by `id(band)`, which stays unique because the value has the band

    def position_of(self, entry: QueuedTask) -> QueuePosition | None:
        """Estimate a task's position in the queue.

        Ahead of it are the earlier tasks of its own band, and all tasks of more urgent bands. Bands of the same urgency
        take turns. For example, if 3 tasks are before it in its own band, another such band also starts up to 3 tasks
        before it, or 4 if that band goes first.
        """
        line = entry.line
        if line is None:
            return None
        own = self._standing_of(line.band)
        sort_key = entry.place
        ahead_in_own_band = sum(other_line.count_before(sort_key) for other_line in own.band.all_lines())
        ahead_by_owner = Counter[str]()  # the tasks of other bands that are ahead
        total = 0
        for band in self._view.bands.values():
            other = self._standing_of(band)
            total += other.length
            if band is own.band:
                continue
            owner = band.owner if band.project is own.band.project else _OTHER_PROJECTS
            levels_above, goes_first = self._compare(other, own)
            if levels_above > 0:
                ahead_by_owner[owner] += other.length
            elif levels_above == 0:  # bands of one level take turns
                turns = ahead_in_own_band + 1 if goes_first else ahead_in_own_band
                ahead_by_owner[owner] += min(other.length, turns)
        behind = _owner_with_most_ahead(ahead_by_owner, own.band.owner, ahead_in_own_band)
        place = ahead_in_own_band + ahead_by_owner.total() + 1
        # The task may have been queued after the counts were cached.
        return QueuePosition(place=place, count=max(total, place), behind=behind)

    def _compare(self, other: _Standing, own: _Standing) -> tuple[int, bool]:
        """Return by how many levels `other` is more urgent than `own`, and whether it goes first if they take turns."""
        if other.band.project is own.band.project or not self._view.gates.are_queues_by_project:
            return other.level - own.level, other.share < own.share
        # Each project has its own queues, so a run's priority counts only within its project, and is subtracted here.
        # See `Band.level_among_projects`.
        other_level = other.level - other.band.priority
        own_level = own.level - own.band.priority
        # With equal shares, the band that was served longer ago goes first.
        goes_first = (other.share, other.band.served_at) <= (own.share, own.band.served_at)
        return other_level - own_level, goes_first

    def _standing_of(self, band: Band) -> _Standing:
        if id(band) not in self._standings:
            share = self._view.fleet.share_of(band.owner)
            count = sum(map(len, band.all_lines()))
            self._standings[id(band)] = _Standing(band, band.level(self._now), share, count)
        return self._standings[id(band)]


def _owner_with_most_ahead(ahead: Counter[str], own_owner: str, ahead_in_own_band: int) -> str | None:
    """Return who has the most tasks ahead of a task, or None if no task is ahead. `ahead` counts the other bands."""
    if ahead:
        [(whose, count)] = ahead.most_common(1)
        if count > ahead_in_own_band:
            return whose
    return own_owner if ahead_in_own_band else None


def _obstacles_text(agents: Iterable[Obstacles]) -> str:
    """Describe why each agent cannot take a task. Agents with the same reasons are counted together."""
    names_by_reasons: dict[str, list[str]] = {}
    for one in agents:
        names_by_reasons.setdefault(", ".join(one.reasons), []).append(one.agent)
    groups = list(names_by_reasons.items())
    parts = []
    for reasons, names in groups[:_NAMED_MAX]:
        who = names[0] if len(names) == 1 else f"{len(names)} agents"
        parts.append(f"{who}: {reasons}")
    if more := sum(len(names) for _, names in groups[_NAMED_MAX:]):
        parts.append(f"and {more} more agents")
    return "; ".join(parts)


def _position_text(turn: QueuePosition) -> str:
    behind = f", behind tasks of {turn.behind}" if turn.behind is not None else ""
    return f"position {turn.place} of {turn.count} in the queue{behind}"


def _group_name(stored: str) -> str:
    """Return the NAME of a concurrency group, which is stored as "NAMESPACE/NAME"."""
    _, _, name = stored.partition("/")
    return name


def _list_some(runs: set[str]) -> str:
    some = sorted(runs)[:_NAMED_MAX]
    return ", ".join(some) + (", …" if len(runs) > len(some) else "")


def _remedy(project: ProjectLoad, option: str) -> str:
    return f"a cluster administrator can raise the quota: `pistage project set {shlex.quote(project.name)} {option}`"
