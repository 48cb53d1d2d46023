"""A project's share of the cluster: its quota, and the agents that take its tasks."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from pistage.core.model import Count
from pistage.value import Frozen


class Quota(Frozen):
    """The most that a project may use; None is no limit. Cores, memory and GPUs are those that its tasks reserve."""

    runs: Count | None = None
    cpus_milli: Count | None = None
    memory_bytes: Count | None = None
    gpus: Count | None = None
    stored_bytes: Count | None = None

    @property
    def resources(self) -> tuple[int | None, int | None, int | None]:
        """Thousandths of a core, bytes of memory, and GPUs."""
        return self.cpus_milli, self.memory_bytes, self.gpus

    @property
    def limits_resources(self) -> bool:
        return self.cpus_milli is not None or self.memory_bytes is not None or self.gpus is not None

    @property
    def limits_runs(self) -> bool:
        """Whether it can keep a run from beginning."""
        return self.runs is not None or self.stored_bytes is not None

    def has_room(self, used: Sequence[int], wanted: Sequence[int]) -> bool:
        """Whether a task fits beside what is used; both are as `resources`. What it does not ask for never holds it."""
        amounts = zip(self.resources, used, wanted, strict=True)
        return all(most is None or not want or taken + want <= most for most, taken, want in amounts)


def takes_tasks_of(given_to: Collection[str] | None, project: str, *, uses_shared_agents: bool) -> bool:
    """Whether an agent takes tasks of a project. `given_to` has the agent's projects, and is None if it is shared."""
    return uses_shared_agents if given_to is None else project in given_to
