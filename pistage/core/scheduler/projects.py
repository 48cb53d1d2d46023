"""Projects as the scheduler sees them: their quota, what they use of it, and the agents that take their tasks."""

from __future__ import annotations

from pistage.core.access import DEFAULT_PROJECT
from pistage.core.plans.plan import Resources
from pistage.core.quotas import Quota, takes_tasks_of
from pistage.core.scheduler.agents import AgentLoad, Amounts
from pistage.value import Mutable, field


class ProjectLoad(Mutable, kw_only=False, eq=False):
    """A project with its settings, the reservations of its tasks, and the bytes that it stores."""

    name: str = DEFAULT_PROJECT
    quota: Quota = field(default_factory=Quota)
    uses_shared_agents: bool = True
    used: Amounts = field(default_factory=Amounts)
    stored_bytes: int = 0
    untrusted_bytes: int = 0  # of those

    @property
    def is_full(self) -> bool:
        """Whether it stores as much as it may."""
        return self.is_full_for(is_untrusted=True)

    def is_full_for(self, *, is_untrusted: bool) -> bool:
        """Whether such a run must wait for room. What untrusted runs left holds up only their like."""
        counted = self.stored_bytes - (0 if is_untrusted else self.untrusted_bytes)
        return self.quota.stored_bytes is not None and counted >= self.quota.stored_bytes

    @property
    def reserved(self) -> tuple[int, int, int]:
        """What its tasks reserve, as `Quota.resources`."""
        return self.used.cpus_milli, self.used.memory_bytes, self.used.gpus

    def may_use(self, agent: AgentLoad) -> bool:
        return takes_tasks_of(agent.projects, self.name, uses_shared_agents=self.uses_shared_agents)


def amounts_of(want: Resources) -> tuple[int, int, int]:
    """What a task reserves, as `Quota.resources`."""
    return want.cpus_milli or 0, want.memory_bytes or 0, want.gpus
