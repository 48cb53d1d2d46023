"""Project quotas, and the rule for which agents take a project's tasks."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from pistage.core.model import Count
from pistage.value import Frozen


class Quota(Frozen):
    """The limits on a project's use of the cluster; None means unlimited.

    CPU, memory and GPUs are measured by what the project's tasks reserve.
    """

    runs: Count | None = None
    cpus_milli: Count | None = None
    memory_bytes: Count | None = None
    gpus: Count | None = None
    stored_bytes: Count | None = None

    @property
    def resources(self) -> tuple[int | None, int | None, int | None]:
        """Return the limits on CPU (in thousandths of a core), memory (in bytes) and GPUs."""
        return self.cpus_milli, self.memory_bytes, self.gpus

    @property
    def limits_resources(self) -> bool:
        return self.cpus_milli is not None or self.memory_bytes is not None or self.gpus is not None

    @property
    def limits_runs(self) -> bool:
        """Return whether the quota has a limit that can prevent a run from starting."""
        return self.runs is not None or self.stored_bytes is not None

    def has_room(self, used: Sequence[int], wanted: Sequence[int]) -> bool:
        """Return whether the quota allows a task that requests `wanted` while the project's other tasks reserve `used`.

        Both hold amounts of CPU, memory and GPUs, in that order. A resource that the task does not request never blocks
        it.
        """
        amounts = zip(self.resources, used, wanted, strict=True)
        return all(
            reserved + requested <= limit for limit, reserved, requested in amounts if limit is not None and requested
        )


def takes_tasks_of(given_to: Collection[str] | None, project: str, *, uses_shared_agents: bool) -> bool:
    """Return whether an agent takes tasks of `project`.

    `given_to` lists the agent's projects, or is None if it is shared.
    """
    return uses_shared_agents if given_to is None else project in given_to
