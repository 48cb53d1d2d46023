"""What a step has used of its machine, and a hint where that is far from what it reserves."""

from __future__ import annotations

from typing import Final

from pistage.core import limits
from pistage.core.model import Count
from pistage.core.plans.plan import Resources
from pistage.core.values.sizes import size_text
from pistage.value import Frozen

_LITTLE, _NEARLY_ALL = 0.25, 0.9  # of a reservation
#: Less than this is not worth a change of the definition.
_SPARE_BYTES_MIN: Final = 256 * limits.MIB
_SPARE_CPUS_MIN: Final = 1.0
#: The processors of shorter steps say little: most of their time is the start.
_TELLING_MS: Final = 10_000


class StepUsage(Frozen):
    """The processor time of all of a step's processes, and the most resident memory that they had at one time."""

    cpu_ms: Count
    memory_bytes: Count

    def together_with(self, other: StepUsage | None) -> StepUsage:
        """The usage of two commands that ran one after the other."""
        if other is None:
            return self
        return StepUsage(cpu_ms=self.cpu_ms + other.cpu_ms, memory_bytes=max(self.memory_bytes, other.memory_bytes))


class StepLoad(Frozen):
    """What a step needed while it ran: its peak memory, and its mean number of processors; 0 if it was short."""

    memory_bytes: int = 0
    cpus: float = 0.0

    @classmethod
    def of(cls, usage: StepUsage, elapsed_ms: int) -> StepLoad:
        """That of a step which took so long."""
        cpus = usage.cpu_ms / elapsed_ms if elapsed_ms >= _TELLING_MS else 0.0
        return cls(memory_bytes=usage.memory_bytes, cpus=cpus)

    def or_more(self, other: StepLoad) -> StepLoad:
        """What is enough for both."""
        return StepLoad(memory_bytes=max(self.memory_bytes, other.memory_bytes), cpus=max(self.cpus, other.cpus))


def usage_hint(own: StepLoad, reserved: Resources, most: StepLoad | None) -> str:
    """A sentence if the step came near its limits, or needed far less; else "".

    `most` is what the task's steps with the same reservation needed, if all of them ran. Only the one that needed most
    is told to reserve less.
    """
    hints = []
    if memory := reserved.memory_bytes:
        is_spare = own.memory_bytes < _LITTLE * memory and memory - own.memory_bytes >= _SPARE_BYTES_MIN
        if own.memory_bytes >= _NEARLY_ALL * memory:
            hints.append(f"it came close to its limit of {size_text(memory)}: raise resources.memory")
        elif is_spare and most is not None and own.memory_bytes == most.memory_bytes:
            hints.append(f"it needed little of the {size_text(memory)} that it reserves: lower resources.memory")
    if (cpus := (reserved.cpus_milli or 0) / 1000) and own.cpus:
        is_spare = own.cpus < _LITTLE * cpus and cpus - own.cpus >= _SPARE_CPUS_MIN
        if own.cpus >= _NEARLY_ALL * cpus:
            hints.append(f"it used all of its {cpus:g} CPU: more in resources.cpus may make it faster")
        elif is_spare and most is not None and own.cpus == most.cpus:
            hints.append(f"it used {own.cpus:.1f} of the {cpus:g} CPU that it reserves: lower resources.cpus")
    return "; ".join(hints)
