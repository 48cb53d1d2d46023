"""The scheduler's view of agents: their free and reserved resources, and their score for a task."""

from __future__ import annotations

from collections.abc import Iterator

from pistage.core.access import DEFAULT_PROJECT
from pistage.core.changes import AgentChanged, DrainPhase, PlacementStrategy, SingleTaskState, TaskId
from pistage.core.demand import Demand, gib
from pistage.core.model import AgentInfo
from pistage.core.plans.plan import Resources
from pistage.core.wording import is_low_disk
from pistage.value import Mutable, field

#: Ranks agents for a task; the lowest score is the best. Its parts are a rank, the load, and the agent's id for ties.
Score = tuple[int, float, str]


class Reservation(Mutable):
    """The resources that one attempt reserves on an agent, with the user and project that they are charged to."""

    agent_id: str
    owner: str
    task: TaskId
    cpus_milli: int
    memory_bytes: int
    gpus: int
    project: str = DEFAULT_PROJECT


def reservation_for(
    demand: Demand, agent_id: str, owner: str, task: TaskId, project: str = DEFAULT_PROJECT
) -> Reservation:
    """Build the record of the CPU, memory and GPUs that a task with the requirements `demand` reserves on an agent."""
    want = demand.resources
    return Reservation(
        agent_id=agent_id,
        owner=owner,
        task=task,
        cpus_milli=want.cpus_milli or 0,
        memory_bytes=want.memory_bytes or 0,
        gpus=want.gpus,
        project=project,
    )


class Amounts(Mutable, kw_only=False):
    """A total of reservations or capacities: CPU in thousandths of a core, memory in bytes, GPUs, and task slots."""

    cpus_milli: int = 0
    memory_bytes: int = 0
    gpus: int = 0
    slots: int = 0

    def add(self, held: Reservation) -> None:
        self.cpus_milli += held.cpus_milli
        self.memory_bytes += held.memory_bytes
        self.gpus += held.gpus
        self.slots += 1

    def subtract(self, held: Reservation) -> None:
        self.cpus_milli -= held.cpus_milli
        self.memory_bytes -= held.memory_bytes
        self.gpus -= held.gpus
        self.slots -= 1

    def share_of(self, whole: Amounts) -> float:
        """Return the dominant share: the largest fraction of any resource in `whole`.

        See Ghodsi et al., "Dominant Resource Fairness", 2011.
        """
        return max(
            self.cpus_milli / max(whole.cpus_milli, 1),
            self.memory_bytes / max(whole.memory_bytes, 1),
            self.gpus / max(whole.gpus, 1),
            self.slots / max(whole.slots, 1),
        )


class AgentLoad(Mutable, kw_only=False):
    """The scheduler's record of an agent: its state and the resources reserved on it."""

    info: AgentInfo
    epoch: int
    is_up: bool = True
    is_draining: bool = False
    is_present: bool = False  # connected to the leader and accepting tasks
    refusal: str = ""  # why the agent does not accept tasks
    reason: str = ""
    used: Amounts = field(default_factory=Amounts)
    kept_for: TaskId | None = None  # a starving task that the agent is reserved for; nothing else is placed here
    projects: frozenset[str] | None = None  # the projects that the agent is dedicated to; None if it is shared
    once: SingleTaskState | None = None  # set only for an ephemeral agent, which takes a single task
    drain_phase: DrainPhase | None = None

    @property
    def pins_tasks(self) -> bool:
        """Return whether co-located tasks that have started on this agent must stay here."""
        return self.is_up and self.drain_phase != "released"

    @property
    def is_spent(self) -> bool:
        """Return whether this is an ephemeral agent, which takes only one task, and has already been given that task.

        An assignment that is not yet committed counts too.
        """
        return self.once is not None and (self.once == "spent" or self.used.slots > 0)

    @property
    def takes_work(self) -> bool:
        return self.is_up and self.is_present and not self.is_draining

    @property
    def finishes_gangs(self) -> bool:
        """Return whether the agent accepts the remaining tasks of runs whose volumes are on this agent.

        Such tasks can run nowhere else. They are accepted even if the agent is low on disk space, because finishing
        them frees the space, and during a drain until its deadline.
        """
        is_open = not self.is_draining or self.drain_phase == "finishing"
        return self.is_up and is_open and (self.is_present or is_low_disk(self.refusal))

    def change(self, change: AgentChanged) -> None:
        self.info = change.info
        self.epoch = change.epoch
        self.projects = change.projects
        self.is_up = change.is_up
        self.is_draining = change.is_draining
        self.reason = change.reason
        self.once = change.once
        self.drain_phase = change.drain_phase

    def has_room(self, want: Resources) -> bool:
        """Return whether the agent currently has a free slot and the resources `want`."""
        whole = self.info.capacity
        used = self.used
        return (
            used.slots < whole.slots
            and used.cpus_milli + (want.cpus_milli or 0) <= whole.cpus_milli
            and used.memory_bytes + (want.memory_bytes or 0) <= whole.memory_bytes
            and used.gpus + want.gpus <= whole.gpus
        )

    def score(self, want: Resources, placing: PlacementStrategy) -> Score:
        """Score the agent for a task; lower is better.

        The main criterion is to avoid agents with GPUs that the task does not need. Next, an agent that is dedicated to
        projects is better than a shared one. Ties are decided by load, according to the strategy `placing`.
        """
        whole = self.info.capacity
        used = self.used
        fill = max(
            used.slots / max(whole.slots, 1),
            used.cpus_milli / max(whole.cpus_milli, 1),
            used.memory_bytes / max(whole.memory_bytes, 1),
        )
        wastes_gpus = whole.gpus > 0 and not want.gpus
        is_shared = self.projects is None
        rank = (2 if wastes_gpus else 0) + (1 if is_shared else 0)  # wasting GPUs outweighs being shared
        load = fill if placing == "spread" else -fill  # "spread" prefers the emptiest agent, and otherwise the fullest
        return (rank, load, self.info.id)

    def obstacles(self, want: Resources, task: TaskId | None, *, is_pinned: bool = False) -> Iterator[str]:
        """Yield a message for each reason why a task cannot be placed on this agent right now.

        `is_pinned` means that the task must run on this agent, because its run's volumes or networks are here.
        """
        whole = self.info.capacity
        used = self.used
        if not self.is_up:
            yield f"lost: {self.reason}" if self.reason else "lost"
            return
        if self.is_draining and not (is_pinned and self.drain_phase == "finishing"):
            yield "draining"
        elif not self.is_present:
            yield self.refusal or "not connected"
        if self.kept_for is not None and self.kept_for != task:
            yield "reserved for a task that has waited longer"
        if used.slots >= whole.slots:
            yield f"0 of {whole.slots} slots free"
        if want.cpus_milli and used.cpus_milli + want.cpus_milli > whole.cpus_milli:
            yield f"{(whole.cpus_milli - used.cpus_milli) / 1000:.1f} of {want.cpus_milli / 1000:.1f} CPUs free"
        if want.memory_bytes and used.memory_bytes + want.memory_bytes > whole.memory_bytes:
            yield f"{gib(whole.memory_bytes - used.memory_bytes)} of {gib(want.memory_bytes)} GiB free"
        if used.gpus + want.gpus > whole.gpus:
            yield f"{whole.gpus - used.gpus} of {want.gpus} GPUs free"
