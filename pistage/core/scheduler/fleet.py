"""The fleet: all agents with their reservations, the shares of owners, and the agents that recently got more room."""

from __future__ import annotations

from collections.abc import Iterable
from weakref import WeakValueDictionary

from pistage.core import demand as demands
from pistage.core.changes import AgentChanged, Placing, TaskId
from pistage.core.demand import Demand
from pistage.core.plans.plan import Resources
from pistage.core.scheduler.agents import AgentLoad, Amounts, Reservation
from pistage.core.scheduler.projects import ProjectLoad
from pistage.value import replace

_MOVES_KEPT = 4_096


class Fleet:
    """All agents by id. Reservations count for their agent, their owner and their project."""

    def __init__(self) -> None:
        self.agents: dict[str, AgentLoad] = {}
        self.projects: dict[str, ProjectLoad] = {}
        self.ranked = 0  # how often all agents were ranked for a shape
        self._kinds: WeakValueDictionary[Demand, AgentKind] = WeakValueDictionary()
        self._growths = Moves()
        self._moves = Moves()
        self.kept: dict[TaskId, str] = {}  # starving task -> the agent that is kept free for it
        self._owners: dict[str, Amounts] = {}
        self._whole = Amounts()
        self._grown: dict[str, None] = {}

    def kind_of(self, demand: Demand) -> AgentKind:
        """The agents that meet a demand, apart from their size."""
        key = replace(demand, resources=Resources(), whole=Resources())
        kind = self._kinds.get(key)
        if kind is None:
            kind = self._kinds[key] = AgentKind(demand, self.agents.values())
        return kind

    def project_of(self, name: str) -> ProjectLoad:
        """A project; one about which nothing is known has the defaults."""
        project = self.projects.get(name)
        if project is None:
            project = self.projects[name] = ProjectLoad(name)
        return project

    def share_agents(self, project: ProjectLoad, *, is_shared: bool) -> None:
        """Let a project use the agents that are given to no project, or keep it off them."""
        if is_shared and not project.uses_shared_agents:
            for agent_id in self.agents:
                self._note_growth(agent_id)
        project.uses_shared_agents = is_shared

    def moves_for(self, placing: Placing) -> Moves:
        """The changes that may improve an agent's rank: more room, and for `pack` also less."""
        return self._growths if placing == "spread" else self._moves

    def share_of(self, owner: str) -> float:
        """The share of the cluster that an owner's tasks have reserved, from 0 to 1."""
        used = self._owners.get(owner)
        return 0.0 if used is None else used.share_of(self._whole)

    def change(self, change: AgentChanged) -> None:
        """Update an agent."""
        agent = self.agents.get(change.info.id)
        is_other = agent is None or agent.info != change.info
        if agent is None:
            agent = self.agents[change.info.id] = AgentLoad(change.info, change.epoch)
        else:
            self._count(agent, -1)
        agent.change(change)
        self._count(agent, 1)
        if is_other:
            for kind in list(self._kinds.values()):
                kind.consider(agent)
        self._note_growth(change.info.id)

    def count_again(self, agent_id: str, held: Iterable[Reservation]) -> None:
        """Count the reservations of an agent that is new here; `held` has those of all agents."""
        agent = self.agents[agent_id]
        agent.used = Amounts()
        for one in held:
            if one.agent_id == agent_id:
                agent.used.add(one)

    def remove(self, agent_id: str) -> None:
        """Remove an agent; does nothing if it is unknown."""
        agent = self.agents.pop(agent_id, None)
        if agent is not None:
            self._count(agent, -1)
            for kind in list(self._kinds.values()):
                kind.agents.discard(agent_id)
            if agent.kept_for is not None:
                self.unkeep(agent.kept_for)

    def set_present(self, agent_id: str, *, is_present: bool, refusal: str = "") -> None:
        """Note whether an agent has a session with this leader and accepts work; does nothing if it is unknown."""
        agent = self.agents.get(agent_id)
        if agent is None:
            return
        if (agent.is_present, agent.refusal) != (is_present, refusal):
            agent.is_present, agent.refusal = is_present, refusal
            self._note_growth(agent_id)

    def reserve(self, held: Reservation) -> None:
        """Reserve resources. The agent may have been removed."""
        if (agent := self.agents.get(held.agent_id)) is not None:
            agent.used.add(held)
            self._moves.add(held.agent_id)
        self._owners.setdefault(held.owner, Amounts()).add(held)
        self.project_of(held.project).used.add(held)

    def free(self, held: Reservation) -> None:
        """Free the resources of a reservation."""
        if (agent := self.agents.get(held.agent_id)) is not None:
            agent.used.subtract(held)
            self._note_growth(held.agent_id)
        self.projects[held.project].used.subtract(held)
        owner = self._owners[held.owner]
        owner.subtract(held)
        if not owner.slots:
            del self._owners[held.owner]

    def keep(self, task: TaskId, agent: AgentLoad) -> None:
        """Keep an agent free for a starving task: nothing else is placed on it until then."""
        self.kept[task] = agent.info.id
        agent.kept_for = task

    def unkeep(self, task: TaskId) -> None:
        """Stop keeping an agent free for the task, if there is one."""
        agent_id = self.kept.pop(task, None)
        if agent_id is not None and (agent := self.agents.get(agent_id)) is not None and agent.kept_for == task:
            agent.kept_for = None
            self._note_growth(agent_id)

    @property
    def has_grown(self) -> bool:
        """Whether `grown` would return any agents."""
        return bool(self._grown)

    def grown(self) -> list[AgentLoad]:
        """The agents that may have more room than at the last call."""
        found = [agent for agent_id in self._grown if (agent := self.agents.get(agent_id)) is not None]
        self._grown.clear()
        return found

    def _note_growth(self, agent_id: str) -> None:
        self._growths.add(agent_id)
        self._moves.add(agent_id)
        self._grown[agent_id] = None

    def _count(self, agent: AgentLoad, sign: int) -> None:
        if agent.is_up:
            offered = agent.info.capacity
            self._whole.cpus_milli += sign * offered.cpus_milli
            self._whole.memory_bytes += sign * offered.memory_bytes
            self._whole.gpus += sign * offered.gpus
            self._whole.slots += sign * offered.slots


class Moves:
    """A bounded log of agents whose rank may have improved. Readers that fall behind must rank all agents again."""

    def __init__(self) -> None:
        self._agents: list[str] = []
        self._begin = 0  # how many were dropped before those

    @property
    def end(self) -> int:
        """The number of entries so far, including dropped ones."""
        return self._begin + len(self._agents)

    def add(self, agent_id: str) -> None:
        self._agents.append(agent_id)
        if len(self._agents) >= 2 * _MOVES_KEPT:
            del self._agents[:_MOVES_KEPT]
            self._begin += _MOVES_KEPT

    def since(self, end: int) -> list[str] | None:
        """The agents after the first `end` entries, without duplicates; None if some were dropped."""
        return None if end < self._begin else list(dict.fromkeys(self._agents[end - self._begin :]))


class AgentKind:
    """Requirements for an agent apart from its size, with the agents that meet them; shared by several shapes."""

    __slots__ = ("__weakref__", "_demand", "agents")

    def __init__(self, demand: Demand, agents: Iterable[AgentLoad]) -> None:
        self._demand = demand
        self.agents: set[str] = set()
        for agent in agents:
            self.consider(agent)

    def consider(self, agent: AgentLoad) -> None:
        """Check an agent that is new or has changed."""
        if next(demands.mismatches_except_size(self._demand, agent.info), None) is None:
            self.agents.add(agent.info.id)
        else:
            self.agents.discard(agent.info.id)
