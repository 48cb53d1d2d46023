"""The CPU and memory usage of steps, and hints for steps whose usage is far from their reservation or close to the
limit.
"""

from __future__ import annotations

from typing import Final

from pistage.core import limits
from pistage.core.model import Count
from pistage.core.plans.plan import Resources
from pistage.core.values.sizes import size_text
from pistage.value import Frozen

# These two are fractions of the reservation.
_LITTLE = 0.25
_NEARLY_ALL = 0.9
#: A smaller saving is not worth a change to the pipeline file.
_SPARE_BYTES_MIN: Final = 256 * limits.MIB
_SPARE_CPUS_MIN: Final = 1.0
#: The CPU usage of shorter steps is not meaningful, because most of their time is startup.
_ELAPSED_MIN_MS: Final = 10_000


class StepUsage(Frozen):
    """The total CPU time and the peak resident memory of all processes of a step."""

    cpu_ms: Count
    memory_bytes: Count

    def together_with(self, other: StepUsage | None) -> StepUsage:
        """Return the combined usage of two commands that ran one after the other."""
        if other is None:
            return self
        return StepUsage(cpu_ms=self.cpu_ms + other.cpu_ms, memory_bytes=max(self.memory_bytes, other.memory_bytes))


class StepLoad(Frozen):
    """A step's peak memory and its average number of busy CPUs.

    `cpus` is 0 if the step was too short for a meaningful average.
    """

    memory_bytes: int = 0
    cpus: float = 0.0

    @classmethod
    def of(cls, usage: StepUsage, elapsed_ms: int) -> StepLoad:
        """Compute a step's peak memory and average number of busy CPUs from its measured usage and its duration."""
        cpus = usage.cpu_ms / elapsed_ms if elapsed_ms >= _ELAPSED_MIN_MS else 0.0
        return cls(memory_bytes=usage.memory_bytes, cpus=cpus)

    def or_more(self, other: StepLoad) -> StepLoad:
        """Return the maximum of two steps' resource usage, taken separately for memory and for CPU."""
        return StepLoad(memory_bytes=max(self.memory_bytes, other.memory_bytes), cpus=max(self.cpus, other.cpus))


def usage_hint(own: StepLoad, reserved: Resources, most: StepLoad | None) -> str:
    """Return advice to raise or lower the CPU or memory that a step reserves, or "" if none is needed.

    `own` is the step's measured usage. A reservation is also the step's limit, so the advice is to raise it if the
    usage came close to it.

    Several steps of a task may have the same reservation. Only the step that used the most is advised to lower the
    reservation. `most` is the highest usage among those steps, or None if some of them did not run.
    """
    hints = (_memory_hint(own, reserved, most), _cpu_hint(own, reserved, most))
    return "; ".join(hint for hint in hints if hint is not None)


def _memory_hint(own: StepLoad, reserved: Resources, most: StepLoad | None) -> str | None:
    memory = reserved.memory_bytes
    if not memory:
        return None
    if own.memory_bytes >= _NEARLY_ALL * memory:
        return f"it came close to its limit of {size_text(memory)}: raise resources.memory"
    has_much_to_spare = own.memory_bytes < _LITTLE * memory and memory - own.memory_bytes >= _SPARE_BYTES_MIN
    used_the_most = most is not None and own.memory_bytes == most.memory_bytes
    if has_much_to_spare and used_the_most:
        return f"it used little of the {size_text(memory)} that it reserves: lower resources.memory"
    return None


def _cpu_hint(own: StepLoad, reserved: Resources, most: StepLoad | None) -> str | None:
    was_measured = own.cpus != 0
    if not reserved.cpus_milli or not was_measured:
        return None
    cpus = reserved.cpus_milli / 1000
    if own.cpus >= _NEARLY_ALL * cpus:
        return f"it used all of its {cpus:g} CPU: raising resources.cpus may make it faster"
    has_much_to_spare = own.cpus < _LITTLE * cpus and cpus - own.cpus >= _SPARE_CPUS_MIN
    used_the_most = most is not None and own.cpus == most.cpus
    if has_much_to_spare and used_the_most:
        return f"it used {own.cpus:.1f} of the {cpus:g} CPU that it reserves: lower resources.cpus"
    return None
