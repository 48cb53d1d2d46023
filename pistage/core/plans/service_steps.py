"""The ids by which logs, results and late values know the services of a task: numbers above those of all steps."""

from __future__ import annotations

from pistage.core import limits


def service_step(index: int) -> str:
    """The id of the service at this place in its task."""
    return str(limits.PLAN_STEPS_MAX + 1 + index)


def is_service_step(step_id: str) -> bool:
    """Whether an id is that of a service."""
    return step_id in _IDS


_IDS = frozenset(map(service_step, range(limits.SERVICES_MAX)))
