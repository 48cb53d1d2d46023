"""Groups queued tasks that have the same project and agent requirements, and ranks the suitable agents for each group.

Such a group is an equivalence class: an agent that can take one of its tasks can take any. The scheduler therefore
checks agents once per group, not once per task. It uses these terms:

- A *shape* is such a group.
- A *band* is the unit of fair scheduling: the tasks of one project, user, queue and priority.
- A *line* is a sorted queue of waiting tasks, which all have the same shape and band.
- A shape is *blocked* while no agent has capacity for it. The scheduler skips it then.
- A *sweep* checks the blocked shapes against the agents that have freed capacity. It may span several passes.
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
_CACHED_MIN = 1_000  # unused shapes are evicted only once the cache has this many
_CHECKS_AT_ONCE = 20_000  # per pass, checks of one agent's capacity against one shape; about 10 ms
_AGENTS_PER_BATCH = 32  # one step of a sweep checks one shape against this many agents
_NEVER_RANKED = -1  # a position before the start of every `AgentChangeLog`, which forces a ranking of all agents

#: An agent's score, the sequence number of the entry, and the agent's ID.
_HeapEntry = tuple[Score, int, str]
#: The requirements as JSON, `pin`, the untrusted flag, the project and `refused_by`.
_ShapeKey = tuple[str, str | None, bool, str, frozenset[str]]


class _Ranking(Mutable, kw_only=False):
    """A heap of the agents that have capacity for a shape, with the best agent on top.

    Scores are updated lazily. An agent's score in the heap may be better than its real score, but is never worse.
    Finding the best agent therefore only requires rechecking the top entry.

    When an agent's score may have improved, a new entry with the next sequence number is pushed. The agent's older
    entries stay in the heap, and are dropped when they reach the top.
    """

    heap: list[_HeapEntry] = field(default_factory=list)
    valid_numbers: dict[str, int] = field(default_factory=dict)  # agent ID -> the sequence number of its valid entry
    log_position: int = _NEVER_RANKED  # the heap includes the changes in the `AgentChangeLog` up to here


class Shape(Mutable, kw_only=False, eq=False):
    """A group of queued tasks that have the same project and the same requirements on an agent.

    If the tasks must run on one particular agent, because they share networks or volumes with other tasks there, `pin`
    is that agent.
    """

    demand: Demand
    kind: AgentKind  # the agents that match `demand`, regardless of their size
    pin: str | None
    lines: dict[SortedTaskQueue, None] = field(default_factory=dict)  # an ordered set
    is_blocked: bool = False  # no agent had capacity for these tasks, and none has gained any since
    _rankings: dict[PlacementStrategy, _Ranking] = field(default_factory=dict)
    project: ProjectLoad = field(default_factory=ProjectLoad)
    refused_by: frozenset[str] = frozenset()  # the IDs of agents that cannot start these tasks
    bands: dict[BandKey, None] = field(default_factory=dict)  # the bands of its waiting lines

    def suits(self, agent: AgentLoad) -> bool:
        """Return whether `agent` meets the requirements of these tasks, ignoring what it is currently running."""
        # A "spent" agent is a single-task agent that has had its task. It takes only the tasks that are pinned to it.
        if self.pin:
            if agent.info.id != self.pin:
                return False
        elif agent.is_spent or agent.info.id in self.refused_by:
            return False
        return (
            agent.info.id in self.kind.agents
            and demands.is_large_enough(self.demand, agent.info.capacity)
            and self.project.may_use(agent)
        )

    def fits(self, agent: AgentLoad) -> bool:
        """Return whether `agent` could take one of these tasks now: it is available, has capacity and is suitable."""
        # An agent that takes no new work may still accept the tasks that are pinned to it (`finishes_gangs`).
        is_available = agent.finishes_gangs if self.pin else agent.takes_work
        is_reserved = agent.kept_for is not None  # for a task that has waited too long
        if not is_available or is_reserved:
            return False
        return agent.has_room(self.demand.resources) and self.suits(agent)

    def block(self) -> None:
        """Record that no agent has capacity for these tasks, so that the scheduler skips them.

        The rankings are emptied. An agent returns to them when it frees capacity.
        """
        self.is_blocked = True
        for ranking in self._rankings.values():
            ranking.heap.clear()
            ranking.valid_numbers.clear()

    def best(self, fleet: Fleet, placing: PlacementStrategy, avoided: Collection[str]) -> AgentLoad | None:
        """Choose the agent for the next task: the best one with free capacity under the strategy `placing`.

        Return None if there is none. Agents in `avoided` are used only as a last resort.
        """
        ranking = self._ranking(fleet, placing)
        heap = ranking.heap
        want = self.demand.resources
        set_aside: list[_HeapEntry] = []  # the entries of avoided agents, best first
        found: AgentLoad | None = None
        while heap and found is None:
            score, number, agent_id = heap[0]
            agent = fleet.agents.get(agent_id)
            is_outdated = ranking.valid_numbers.get(agent_id) != number
            if is_outdated or agent is None or not self.fits(agent):
                heappop(heap)
                continue
            current_score = agent.score(want, placing)
            if current_score != score:  # the entry is too optimistic, so move it to its real place
                heapreplace(heap, (current_score, number, agent_id))
            elif agent_id in avoided:
                set_aside.append(heappop(heap))
            else:
                found = agent
        for entry in set_aside:
            heappush(heap, entry)
        if found is None and set_aside:
            _, _, agent_id = set_aside[0]
            return fleet.agents[agent_id]
        return found

    def _ranking(self, fleet: Fleet, placing: PlacementStrategy) -> _Ranking:
        """Return the ranking for a strategy, updated with the agents that have changed since it was last used."""
        ranking = self._rankings.setdefault(placing, _Ranking())
        change_log = fleet.moves_for(placing)  # lists the agents that may have become a better choice
        changed = change_log.since(ranking.log_position)
        if changed is None:  # the log does not reach back that far
            self._rank_all(ranking, fleet, placing)
        else:
            self._rank_again(ranking, fleet, placing, changed)
        ranking.log_position = change_log.end
        return ranking

    def _rank_all(self, ranking: _Ranking, fleet: Fleet, placing: PlacementStrategy) -> None:
        """Rebuild a ranking from all agents that have capacity for this shape."""
        fleet.ranked += 1  # the scheduler limits the number of these full rankings in one pass
        want = self.demand.resources
        first_number = 0
        candidates = self.kind.agents if self.pin is None else self.kind.agents & {self.pin}
        agents = (fleet.agents[agent_id] for agent_id in candidates)
        ranking.heap = [(one.score(want, placing), first_number, one.info.id) for one in agents if self.fits(one)]
        heapify(ranking.heap)
        ranking.valid_numbers = dict.fromkeys((agent_id for _, _, agent_id in ranking.heap), first_number)

    def _rank_again(self, ranking: _Ranking, fleet: Fleet, placing: PlacementStrategy, changed: Sequence[str]) -> None:
        """Push a new entry for each of the `changed` agents that has capacity for this shape."""
        want = self.demand.resources
        for agent_id in changed:
            agent = fleet.agents.get(agent_id)
            if agent is not None and self.fits(agent):
                number = ranking.valid_numbers.get(agent_id, 0) + 1
                ranking.valid_numbers[agent_id] = number
                heappush(ranking.heap, (agent.score(want, placing), number, agent_id))


class Shapes:
    """A cache of the scheduler's shapes.

    A shape is retained after its last task has left the queue, since new tasks often resemble earlier ones.
    """

    def __init__(self) -> None:
        self._shapes: dict[_ShapeKey, Shape] = {}
        self._evict_at = _CACHED_MIN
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
        """Return the shape of the tasks with these requirements, and create it on first use.

        `demand` holds the requirements as JSON. `pin` is the only agent on which the tasks may run, or None if any
        suitable agent will do.
        """
        key = (demand, pin, is_untrusted, project, refused_by)
        shape = self._shapes.get(key)
        if shape is None:
            if len(self._shapes) >= self._evict_at:
                self._evict_unused()
            wanted = replace(demands.from_json(demand), is_untrusted=is_untrusted)
            shape = Shape(wanted, fleet.kind_of(wanted), pin, project=fleet.project_of(project), refused_by=refused_by)
            self._shapes[key] = shape
        return shape

    def which_may_fit(self, fleet: Fleet) -> Iterator[Shape]:
        """Continue the sweep, and yield the blocked shapes to try again because an agent has freed capacity.

        Each call checks only a limited number of shapes. Repeat the call until `is_swept` returns True.
        """
        if self._is_swept and fleet.has_grown:
            freed = fleet.grown()  # the agents that may have freed capacity since the last sweep; resets `has_grown`
            self._sweep = self._sweep_steps(freed)
            self._is_swept = False
        for shape in islice(self._sweep, _CHECKS_AT_ONCE // _AGENTS_PER_BATCH):
            if shape is not None:
                yield shape

    def is_swept(self, fleet: Fleet) -> bool:
        """Return whether all blocked tasks have been checked against the capacity that agents recently freed.

        If not, `which_may_fit` must be called again to continue the check.
        """
        return self._is_swept and not fleet.has_grown

    def _evict_unused(self) -> None:
        self._shapes = {key: shape for key, shape in self._shapes.items() if shape.lines}
        self._evict_at = max(_CACHED_MIN, 2 * len(self._shapes))

    def _sweep_steps(self, freed: Sequence[AgentLoad]) -> Iterator[Shape | None]:
        """Check each blocked shape against the agents that have `freed` capacity, in batches of agents.

        Every check yields a value, so that the caller can pause the sweep: the shape if it should be tried again, and
        otherwise None.
        """
        for start in range(0, len(freed), _AGENTS_PER_BATCH):
            batch = freed[start : start + _AGENTS_PER_BATCH]
            for shape in list(self._shapes.values()):
                if not shape.is_blocked:
                    continue
                # A shape without tasks is unblocked without a check. Later sweeps then skip it.
                should_retry = not shape.lines or any(shape.fits(agent) for agent in batch)
                yield shape if should_retry else None
        self._is_swept = True
