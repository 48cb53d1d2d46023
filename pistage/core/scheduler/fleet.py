"""The scheduler's agent pool: all agents, their reservations, users' fair shares, and recent gains in capacity."""

from __future__ import annotations

from collections.abc import Iterable
from weakref import WeakValueDictionary

from pistage.core import demand as demands
from pistage.core.changes import AgentChanged, PlacementStrategy, TaskId
from pistage.core.demand import Demand
from pistage.core.plans.plan import Resources
from pistage.core.scheduler.agents import AgentLoad, Amounts, Reservation
from pistage.core.scheduler.projects import ProjectLoad
from pistage.value import replace

_MOVES_KEPT = 4_096  # the entries that an `AgentChangeLog` keeps when it drops its older half


class Fleet:
    """The scheduler's pool of agents, by ID, with the resources that tasks have reserved on them.

    Reserved resources are totaled per agent, per user and per project.

    An agent has "grown" if it may now take a task that it could not take before, for example because it freed capacity
    or connected. Every such change must call `_note_growth`, or blocked tasks are not tried again.
    """

    def __init__(self) -> None:
        self.agents: dict[str, AgentLoad] = {}
        self.projects: dict[str, ProjectLoad] = {}
        self.ranked = 0  # how often all agents were ranked for a group of similar tasks
        self._kinds: WeakValueDictionary[Demand, AgentKind] = WeakValueDictionary()
        self._growths = AgentChangeLog()  # agents that have grown
        self._moves = AgentChangeLog()  # agents that have grown or taken a task
        self.kept: dict[TaskId, str] = {}  # starving task -> the agent that is reserved for it
        self._owners: dict[str, Amounts] = {}  # the resources that each user has reserved
        self._whole = Amounts()  # the total capacity of the agents that are up
        self._grown: dict[str, None] = {}  # an ordered set of the agents that have grown since `grown` was last called

    def kind_of(self, demand: Demand) -> AgentKind:
        """Return the group of agents that meet a task's requirements (`demand`), ignoring their capacity."""
        key = replace(demand, resources=Resources(), whole=Resources())  # the demand without any amounts of resources
        kind = self._kinds.get(key)
        if kind is None:
            kind = self._kinds[key] = AgentKind(demand, self.agents.values())
        return kind

    def project_of(self, name: str) -> ProjectLoad:
        """Return the scheduler's record of a project, creating one with default settings if necessary."""
        project = self.projects.get(name)
        if project is None:
            project = self.projects[name] = ProjectLoad(name)
        return project

    def share_agents(self, project: ProjectLoad, *, is_shared: bool) -> None:
        """Set whether a project may use shared agents, which are those that are not dedicated to any project."""
        if is_shared and not project.uses_shared_agents:
            for agent_id in self.agents:
                self._note_growth(agent_id)
        project.uses_shared_agents = is_shared

    def moves_for(self, placing: PlacementStrategy) -> AgentChangeLog:
        """Return the log of agent changes that is needed to update a ranking of agents for a task.

        Only the agents in this log can have become a better choice, so only they must be ranked again. For the
        placement strategy `spread`, the log lists the agents that freed capacity. For `pack`, which prefers busy
        agents, the log also lists the agents that took on new tasks.
        """
        return self._growths if placing == "spread" else self._moves

    def share_of(self, owner: str) -> float:
        """Return the fraction of the cluster, from 0 to 1, that the tasks of the user `owner` have reserved."""
        used = self._owners.get(owner)
        return 0.0 if used is None else used.share_of(self._whole)

    def change(self, change: AgentChanged) -> None:
        """Add an agent to the scheduler's pool, or update its record, after the agent's state or properties have
        changed.
        """
        agent = self.agents.get(change.info.id)
        # A new agent, or one with other labels or features, may meet other requirements than before.
        is_other = agent is None or agent.info != change.info
        if agent is None:
            agent = self.agents[change.info.id] = AgentLoad(change.info, change.epoch)
        else:
            self._adjust_total_capacity(agent, -1)
        agent.change(change)
        self._adjust_total_capacity(agent, 1)
        if is_other:
            for kind in list(self._kinds.values()):
                kind.consider(agent)
        self._note_growth(change.info.id)

    def count_again(self, agent_id: str, held: Iterable[Reservation]) -> None:
        """Recompute how much of an agent's capacity is in use, after the agent was added to the pool.

        `held` lists the resource reservations of all attempts in the cluster. Only the reservations on `agent_id` are
        counted.
        """
        agent = self.agents[agent_id]
        agent.used = Amounts()
        for one in held:
            if one.agent_id == agent_id:
                agent.used.add(one)

    def remove(self, agent_id: str) -> None:
        """Remove an agent. Do nothing if it is unknown."""
        agent = self.agents.pop(agent_id, None)
        if agent is not None:
            self._adjust_total_capacity(agent, -1)
            for kind in list(self._kinds.values()):
                kind.agents.discard(agent_id)
            if agent.kept_for is not None:
                self.unkeep(agent.kept_for)

    def set_present(self, agent_id: str, *, is_present: bool, refusal: str = "") -> None:
        """Record whether an agent is connected to this leader and accepts tasks. Do nothing if it is unknown."""
        agent = self.agents.get(agent_id)
        if agent is None:
            return
        if (agent.is_present, agent.refusal) != (is_present, refusal):
            agent.is_present = is_present
            agent.refusal = refusal
            self._note_growth(agent_id)

    def reserve(self, held: Reservation) -> None:
        """Add the resources that an attempt reserves to the totals of its agent, user and project.

        If the agent has already been removed, only the user and the project are charged.
        """
        if (agent := self.agents.get(held.agent_id)) is not None:
            agent.used.add(held)
            self._moves.add(held.agent_id)
        self._owners.setdefault(held.owner, Amounts()).add(held)
        self.project_of(held.project).used.add(held)

    def free(self, held: Reservation) -> None:
        """Release the resources of a reservation."""
        if (agent := self.agents.get(held.agent_id)) is not None:
            agent.used.subtract(held)
            self._note_growth(held.agent_id)
        self.projects[held.project].used.subtract(held)
        owner = self._owners[held.owner]
        owner.subtract(held)
        if not owner.slots:  # the user has no attempts left
            del self._owners[held.owner]

    def keep(self, task: TaskId, agent: AgentLoad) -> None:
        """Reserve an agent for a task that has waited too long for capacity.

        No other task is assigned to the agent until the waiting task has been placed.
        """
        self.kept[task] = agent.info.id
        agent.kept_for = task

    def unkeep(self, task: TaskId) -> None:
        """Cancel the reservation of an agent for the long-waiting `task`, so that other tasks can use the agent.

        Do nothing if no agent is reserved for the task.
        """
        agent_id = self.kept.pop(task, None)
        if agent_id is None:
            return
        agent = self.agents.get(agent_id)
        if agent is not None and agent.kept_for == task:
            agent.kept_for = None
            self._note_growth(agent_id)

    @property
    def has_grown(self) -> bool:
        """Return whether any agent may have gained free capacity since the scheduler last fetched such agents with
        `grown`.
        """
        return bool(self._grown)

    def grown(self) -> list[AgentLoad]:
        """Return the agents that may have freed capacity since the last call, and reset that list."""
        found = [self.agents[agent_id] for agent_id in self._grown if agent_id in self.agents]
        self._grown.clear()
        return found

    def _note_growth(self, agent_id: str) -> None:
        self._growths.add(agent_id)
        self._moves.add(agent_id)
        self._grown[agent_id] = None

    def _adjust_total_capacity(self, agent: AgentLoad, sign: int) -> None:
        """Add an agent's capacity to the cluster's total (`sign` is 1), or subtract it (-1), if the agent is up."""
        if agent.is_up:
            offered = agent.info.capacity
            self._whole.cpus_milli += sign * offered.cpus_milli
            self._whole.memory_bytes += sign * offered.memory_bytes
            self._whole.gpus += sign * offered.gpus
            self._whole.slots += sign * offered.slots


class AgentChangeLog:
    """A log of the agents that may have become a better choice for tasks, for example because they freed capacity.

    It lets the scheduler update its rankings of agents incrementally. Old entries are dropped, so a ranking that has
    fallen too far behind must be rebuilt from all agents.
    """

    def __init__(self) -> None:
        self._agents: list[str] = []
        self._begin = 0  # number of older entries that were dropped

    @property
    def end(self) -> int:
        """Return a bookmark for the current end of this log of agent changes.

        Pass the bookmark to `since` later to get the agents that have changed in the meantime. The bookmark is the
        number of entries ever logged, including dropped entries.
        """
        return self._begin + len(self._agents)

    def add(self, agent_id: str) -> None:
        self._agents.append(agent_id)
        if len(self._agents) >= 2 * _MOVES_KEPT:
            del self._agents[:_MOVES_KEPT]
            self._begin += _MOVES_KEPT

    def since(self, end: int) -> list[str] | None:
        """Return the IDs of the agents that changed since a reader last checked this log, without duplicates.

        `end` is the position at which the log ended at that check. Return None if some later entries have already been
        dropped. The reader must then treat all agents as changed.
        """
        if end < self._begin:
            return None
        new_entries = self._agents[end - self._begin :]
        return list(dict.fromkeys(new_entries))


class AgentKind:
    """The set of agents that have the labels and features that a task needs, regardless of their capacity.

    Tasks whose requirements differ only in CPU, memory or GPU amounts share one such set.
    """

    __slots__ = ("__weakref__", "_demand", "agents")

    def __init__(self, demand: Demand, agents: Iterable[AgentLoad]) -> None:
        self._demand = demand
        self.agents: set[str] = set()
        for agent in agents:
            self.consider(agent)

    def consider(self, agent: AgentLoad) -> None:
        """Add a new or changed agent to this set if the agent meets the set's requirements, or else remove it."""
        if next(demands.mismatches_except_size(self._demand, agent.info), None) is None:
            self.agents.add(agent.info.id)
        else:
            self.agents.discard(agent.info.id)
