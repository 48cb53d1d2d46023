"""Gives each service container of a task a step ID, for use in logs, results and runtime expressions.

These IDs are numbers that are higher than the IDs of all real steps.
"""

from __future__ import annotations

from pistage.core import limits


def service_step(index: int) -> str:
    """Return the step ID of the service at position `index` in its task."""
    return str(limits.PLAN_STEPS_MAX + 1 + index)


def is_service_step(step_id: str) -> bool:
    """Return whether a step ID belongs to a service."""
    return step_id in _IDS


_IDS = frozenset(map(service_step, range(limits.SERVICES_MAX)))
