"""The scheduler's view of projects: their quotas, their current usage, and the agents that they may use."""

from __future__ import annotations

from pistage.core.access import DEFAULT_PROJECT
from pistage.core.plans.plan import Resources
from pistage.core.quotas import Quota, takes_tasks_of
from pistage.core.scheduler.agents import AgentLoad, Amounts
from pistage.value import Mutable, field


class ProjectLoad(Mutable, kw_only=False, eq=False):
    """The scheduler's record of a project: its settings, its reserved resources and its storage use."""

    name: str = DEFAULT_PROJECT
    quota: Quota = field(default_factory=Quota)
    uses_shared_agents: bool = True
    used: Amounts = field(default_factory=Amounts)
    stored_bytes: int = 0
    untrusted_bytes: int = 0  # the part of `stored_bytes` that belongs to untrusted runs

    @property
    def is_full(self) -> bool:
        """Return whether the project has reached its storage quota."""
        return self.is_full_for(is_untrusted=True)

    def is_full_for(self, *, is_untrusted: bool) -> bool:
        """Return whether the project has used up its storage quota, so that a new run cannot start.

        The data of untrusted runs is counted only if the new run is untrusted too (`is_untrusted`).
        """
        counted = self.stored_bytes - (0 if is_untrusted else self.untrusted_bytes)
        return self.quota.stored_bytes is not None and counted >= self.quota.stored_bytes

    @property
    def reserved(self) -> tuple[int, int, int]:
        """Return the CPU (in thousandths of a core), memory (in bytes) and GPUs that the project's tasks currently
        reserve.
        """
        return self.used.cpus_milli, self.used.memory_bytes, self.used.gpus

    def may_use(self, agent: AgentLoad) -> bool:
        return takes_tasks_of(agent.projects, self.name, uses_shared_agents=self.uses_shared_agents)


def amounts_of(want: Resources) -> tuple[int, int, int]:
    """Return the CPU (in thousandths of a core), memory (in bytes) and GPUs that a task requests, with 0 for an unset
    amount.
    """
    return want.cpus_milli or 0, want.memory_bytes or 0, want.gpus
