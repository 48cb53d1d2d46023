"""Tests of the hints that suggest a better CPU or memory request (reservation) from a step's measured usage."""

from pistage.core.limits import GIB, MIB
from pistage.core.plans.plan import Resources
from pistage.core.usage import StepLoad, StepUsage, usage_hint

LARGE = Resources(cpus_milli=4_000, memory_bytes=4 * GIB)


def hint(cpu_s: float, memory: int, reserved: Resources = LARGE, *, took_s: float = 60) -> str:
    own = StepLoad.of(StepUsage(cpu_ms=int(cpu_s * 1000), memory_bytes=memory), int(took_s * 1000))
    return usage_hint(own, reserved, own)


def test_no_hint_for_a_suitable_or_missing_reservation() -> None:
    assert hint(120, 2 * GIB) == hint(1, MIB, Resources()) == ""


def test_low_usage_suggests_a_smaller_reservation() -> None:
    assert hint(30, 2 * GIB) == "it used 0.5 of the 4 CPU that it reserves: lower resources.cpus"
    assert hint(120, 100 * MIB) == "it used little of the 4.0 GiB that it reserves: lower resources.memory"


def test_usage_near_the_limit_suggests_a_larger_reservation() -> None:
    assert hint(238, 4 * GIB - MIB).count("resources.") == 2
    assert "raise resources.memory" in hint(120, 4 * GIB - MIB)


def test_no_hint_for_small_reservations_or_short_steps() -> None:
    assert hint(1, MIB, Resources(cpus_milli=1_000, memory_bytes=128 * MIB)) == ""
    assert hint(0.1, 2 * GIB, took_s=3) == ""


def test_no_hint_if_another_step_may_need_the_reservation() -> None:
    modest = StepLoad(memory_bytes=MIB, cpus=0.1)
    assert usage_hint(modest, LARGE, modest.or_more(StepLoad(memory_bytes=3 * GIB, cpus=3))) == ""
    assert usage_hint(modest, LARGE, None) == ""
