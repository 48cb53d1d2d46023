"""Computes a Kubernetes agent's capacity from its configuration, or else from its namespace's ResourceQuotas."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from fractions import Fraction
from typing import Final

from pistage.agent.runtimes.kubernetes.api.client import Manifest
from pistage.config.services import AgentConfig
from pistage.core.model import Capacity

SLOTS_DEFAULT: Final = 100
#: Effectively unlimited amounts, used if there is no quota. Kubernetes then decides whether a task can be scheduled.
_CPUS_MILLI_ANY: Final = 10**9
_MEMORY_BYTES_ANY: Final = 1 << 50
_GPUS_MAX: Final = 100_000
_SLOTS_MAX: Final = 10**9
#: Matches a number, followed by either an exponent ("1.5e3") or an optional unit ("2Gi"). Each of the three is a group.
_QUANTITY: Final = re.compile(r"\+?([0-9]{1,30}\.?[0-9]{0,30}|\.[0-9]{1,30})(?:[eE]([-+]?[0-9]{1,2})|([A-Za-z]{0,2}))")
_DECIMAL_PREFIXES: Final = ("n", "u", "m", "", "k", "M", "G", "T", "P", "E")
#: From "n" (nano, 1000 ** -3) to "E" (exa, 1000 ** 6).
_DECIMAL_UNITS: Final = {unit: Fraction(1000) ** power for power, unit in enumerate(_DECIMAL_PREFIXES, start=-3)}
_BINARY_UNITS: Final = {f"{unit}i": Fraction(1024) ** power for power, unit in enumerate("KMGTPE", start=1)}
_UNITS: Final = _DECIMAL_UNITS | _BINARY_UNITS


def parse_quantity(quantity: object) -> Fraction | None:
    """Parse a Kubernetes quantity such as 500m or 2Gi. Return None if it is invalid."""
    found = _QUANTITY.fullmatch(str(quantity))
    if found is None:
        return None
    number, exponent, unit = found.groups()
    if exponent is not None:
        return Fraction(number) * Fraction(10) ** int(exponent)
    if unit not in _UNITS:
        return None
    return Fraction(number) * _UNITS[unit]


def capacity_in(settings: AgentConfig, quotas: Sequence[Manifest]) -> Capacity:
    """Compute the CPUs, memory, GPUs and task slots that a Kubernetes agent offers to the masters.

    Values in `settings` take precedence over the namespace's ResourceQuotas, `quotas`. Quotas with scopes are ignored,
    because they may apply only to other pods.
    """
    specs = [quota.get("spec") or {} for quota in quotas]
    unscoped = [spec for spec in specs if not (spec.get("scopes") or spec.get("scopeSelector"))]
    bounds = [spec.get("hard") or {} for spec in unscoped]

    def least(*names: str, times: int = 1, otherwise: int, most: int) -> int:
        """Return the smallest quota for any of `names`, multiplied by `times`, or `otherwise`. Cap it at `most`."""
        amounts = [parse_quantity(hard.get(name)) for hard in bounds for name in names]
        scaled = [math.floor(times * one) for one in amounts if one is not None]
        return min(most, min(scaled, default=otherwise))

    cpus = least("cpu", "requests.cpu", "limits.cpu", times=1000, otherwise=_CPUS_MILLI_ANY, most=_CPUS_MILLI_ANY)
    memory = least("memory", "requests.memory", "limits.memory", otherwise=_MEMORY_BYTES_ANY, most=_MEMORY_BYTES_ANY)
    gpus = least(f"requests.{settings.kubernetes_gpu_resource}", otherwise=0, most=_GPUS_MAX)
    return Capacity(
        cpus_milli=round(settings.cpus * 1000) if settings.cpus else cpus,
        memory_bytes=memory if settings.memory is None else settings.memory,
        gpus=gpus if settings.gpus is None else settings.gpus,
        slots=settings.slots or least("pods", "count/pods", otherwise=SLOTS_DEFAULT, most=_SLOTS_MAX),
    )
