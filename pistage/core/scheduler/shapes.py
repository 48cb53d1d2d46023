"""Groups queued tasks that have the same project and agent requirements, and ranks the suitable agents for each group.

Such a group is called a "shape".
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from heapq import heapify, heappop, heappush, heapreplace
from itertools import islice

from pistage.core import demand as demands
from pistage.core.access import DEFAULT_PROJECT
from pistage.core.changes import PlacementStrategy
from pistage.core.demand import Demand
from pistage.core.scheduler.agents import AgentLoad, Score
from pistage.core.scheduler.fleet import AgentKind, Fleet
from pistage.core.scheduler.projects import ProjectLoad
from pistage.core.scheduler.queue_order import SortedTaskQueue
from pistage.value import Mutable, field, replace

#: Identifies a band, the unit of fair scheduling, by queue, priority, user, untrusted flag, backfill flag and project.
BandKey = tuple[str, int, str, bool, bool, str]
_IDLE_MAX = 1_000
_CHECKS_AT_ONCE = 20_000  # per pass, checks of one agent's capacity against one group of similar tasks; about 10 ms
_CHECKS_IN_A_ROW = 32


class _Ranking(Mutable, kw_only=False):
    """A heap of the agents that have capacity for a group of similar tasks, with the best agent on top.

    Scores are updated lazily. An agent's score in the heap may be better than its real score, but is never worse.
    Finding the best agent therefore only requires rechecking the top entry.
    """

    heap: list[tuple[Score, int, str]] = field(default_factory=list)
    latest: dict[str, int] = field(default_factory=dict)  # agent ID -> the sequence number of its valid heap entry
    read: int = -1  # position in the `AgentChangeLog` log up to which changes are included


class Shape(Mutable, kw_only=False, eq=False):
    """A group of queued tasks that have the same project and the same requirements on an agent.

    If the tasks must run on one particular agent, because they share networks or volumes with other tasks there, `pin`
    is that agent.
    """

    demand: Demand
    kind: AgentKind
    pin: str | None
    lines: dict[SortedTaskQueue, None] = field(default_factory=dict)
    is_blocked: bool = False  # no agent had capacity for these tasks, and none has gained any since
    _rankings: dict[PlacementStrategy, _Ranking] = field(default_factory=dict)
    project: ProjectLoad = field(default_factory=ProjectLoad)
    refused_by: frozenset[str] = frozenset()
    bands: dict[BandKey, None] = field(default_factory=dict)  # the bands of its waiting lines

    def suits(self, agent: AgentLoad) -> bool:
        """Return whether `agent` meets the requirements of this group of tasks, ignoring what it is currently
        running.
        """
        return (
            (self.pin == agent.info.id if self.pin else not agent.is_spent and agent.info.id not in self.refused_by)
            and agent.info.id in self.kind.agents
            and demands.is_large_enough(self.demand, agent.info.capacity)
            and self.project.may_use(agent)
        )

    def fits(self, agent: AgentLoad) -> bool:
        """Return whether `agent` could take one of this group's tasks right now: it is available, suitable and has free
        resources.
        """
        return (
            (agent.finishes_gangs if self.pin else agent.takes_work)
            and agent.kept_for is None
            and agent.has_room(self.demand.resources)
            and self.suits(agent)
        )

    def block(self) -> None:
        """Record that no agent has capacity for this group of similar tasks, so that the scheduler skips them.

        The group's list of candidate agents is emptied. An agent returns to the list when the agent frees capacity.
        """
        self.is_blocked = True
        for ranking in self._rankings.values():
            ranking.heap.clear()
            ranking.latest.clear()

    def best(self, fleet: Fleet, placing: PlacementStrategy, avoided: Collection[str]) -> AgentLoad | None:
        """Choose the agent for the next task of this group: the best one with free capacity under the strategy
        `placing`.

        Return None if there is none. Agents in `avoided` are used only as a last resort.
        """
        ranking = self._ranking(fleet, placing)
        heap = ranking.heap
        want = self.demand.resources
        passed: list[tuple[Score, int, str]] = []
        found: AgentLoad | None = None
        while heap and found is None:
            score, number, agent_id = heap[0]
            agent = fleet.agents.get(agent_id)
            if ranking.latest.get(agent_id) != number or agent is None or not self.fits(agent):
                heappop(heap)
            elif (now := agent.score(want, placing)) != score:
                heapreplace(heap, (now, number, agent_id))
            elif agent_id in avoided:
                passed.append(heappop(heap))
            else:
                found = agent
        for entry in passed:
            heappush(heap, entry)
        return fleet.agents[passed[0][2]] if found is None and passed else found

    def _ranking(self, fleet: Fleet, placing: PlacementStrategy) -> _Ranking:
        ranking = self._rankings.setdefault(placing, _Ranking())
        want = self.demand.resources
        moves = fleet.moves_for(placing)
        moved = moves.since(ranking.read)
        if moved is None:
            fleet.ranked += 1
            candidates = self.kind.agents if self.pin is None else self.kind.agents & {self.pin}
            fitting = (fleet.agents[agent_id] for agent_id in candidates)
            ranking.heap = [(one.score(want, placing), 0, one.info.id) for one in fitting if self.fits(one)]
            heapify(ranking.heap)
            ranking.latest = dict.fromkeys((agent_id for _, _, agent_id in ranking.heap), 0)
        else:
            for agent_id in moved:
                agent = fleet.agents.get(agent_id)
                if agent is not None and self.fits(agent):
                    number = ranking.latest.get(agent_id, 0) + 1
                    ranking.latest[agent_id] = number
                    heappush(ranking.heap, (agent.score(want, placing), number, agent_id))
        ranking.read = moves.end
        return ranking


class Shapes:
    """A cache of the scheduler's groups of queued tasks.

    Each group (a `Shape`) holds tasks with the same requirements on an agent.

    A group is retained after its last task has left the queue, since new tasks often resemble earlier ones.
    """

    def __init__(self) -> None:
        self._shapes: dict[tuple[str, str | None, bool, str, frozenset[str]], Shape] = {}
        self._most = _IDLE_MAX
        self._sweep: Iterator[Shape | None] = iter(())
        self._is_swept = True

    def __iter__(self) -> Iterator[Shape]:
        return iter(self._shapes.values())

    def of(
        self,
        demand: str,
        pin: str | None,
        fleet: Fleet,
        *,
        is_untrusted: bool = False,
        project: str = DEFAULT_PROJECT,
        refused_by: frozenset[str] = frozenset(),
    ) -> Shape:
        """Return the shared record (`Shape`) for all queued tasks that have the same requirements on an agent.

        The record is created on first use. `demand` holds the requirements as JSON. `pin` is the only agent on which
        the tasks may run, or None if any suitable agent will do.
        """
        shape = self._shapes.get((demand, pin, is_untrusted, project, refused_by))
        if shape is None:
            if len(self._shapes) >= self._most:
                self._shapes = {key: shape for key, shape in self._shapes.items() if shape.lines}
                self._most = max(_IDLE_MAX, 2 * len(self._shapes))
            asked = replace(demands.from_json(demand), is_untrusted=is_untrusted)
            shape = Shape(asked, fleet.kind_of(asked), pin, project=fleet.project_of(project), refused_by=refused_by)
            self._shapes[demand, pin, is_untrusted, project, refused_by] = shape
        return shape

    def which_may_fit(self, fleet: Fleet) -> Iterator[Shape]:
        """Yield the blocked groups of similar tasks to try again because an agent has freed capacity.

        Each call checks only a limited number of groups. Repeat the call until `is_swept` reports that all groups have
        been checked.
        """
        if self._is_swept and fleet.has_grown:
            self._sweep = self._sweeping(fleet.grown())
            self._is_swept = False
        for shape in islice(self._sweep, _CHECKS_AT_ONCE // _CHECKS_IN_A_ROW):
            if shape is not None:
                yield shape

    def is_swept(self, fleet: Fleet) -> bool:
        """Return whether all blocked tasks have been checked against the capacity that agents recently freed.

        If not, `which_may_fit` must be called again to continue the check.
        """
        return self._is_swept and not fleet.has_grown

    def _sweeping(self, grown: Sequence[AgentLoad]) -> Iterator[Shape | None]:
        """Search for waiting tasks that can now be placed because agents have freed capacity.

        `grown` lists these agents, which are checked in batches against each blocked group of similar tasks (`Shape`).
        Every check yields a value, so that the caller can pause the search: the group if it should be tried again, and
        otherwise None.
        """
        for begin in range(0, len(grown), _CHECKS_IN_A_ROW):
            some = grown[begin : begin + _CHECKS_IN_A_ROW]
            for shape in list(self._shapes.values()):
                if shape.is_blocked:  # always unblock a shape without tasks, because it is not checked again later
                    yield shape if not shape.lines or any(shape.fits(agent) for agent in some) else None
        self._is_swept = True
