"""Isolates the external volumes and networks of projects by prefixing their names in the container engine.

The leader applies the prefix when it assigns a task, so the isolation works with agents of every version.
"""

from __future__ import annotations

import hashlib
import re
from typing import Final

from pistage.core.access import DEFAULT_PROJECT
from pistage.core.plans.plan import Plan, Task
from pistage.core.plans.transforms import with_storage_names
from pistage.errors import Code, PistageError
from pistage.value import replace

_OF_PROJECTS: Final = "pistage."
_PLAIN: Final = re.compile(r"[A-Za-z0-9_-]{1,63}")  # no dot, so that the end of the project name is unambiguous


class ReservedNameError(PistageError):
    """Raised if a plan names a volume or network with the prefix that is reserved for project isolation."""

    def __init__(self, name: str) -> None:
        message = f"the name {name} is reserved for the external volumes and networks of projects"
        super().__init__(Code.FORBIDDEN, message, hint=f"choose one that does not start with {_OF_PROJECTS!r}")


def external_name(project: str, name: str) -> str:
    """Return the engine's name for an external volume or network: `pistage.PROJECT.NAME`.

    In the project `default`, the name is unchanged.
    """
    if project == DEFAULT_PROJECT:
        return name
    known_as = project if _PLAIN.fullmatch(project) else hashlib.sha256(project.encode()).hexdigest()
    return f"{_OF_PROJECTS}{known_as}.{name}"


def with_external_names(plan: Plan, task: Task, project: str) -> tuple[Plan, Task]:
    """Add the project's name to external volume and network names, to isolate projects from each other.

    `task` is a task of `plan`. Return copies of both that use the new names. Raise `ReservedNameError` if a name in the
    plan already has the prefix that is reserved for this purpose.
    """
    volumes = {one.name: external_name(project, one.name) for one in plan.volumes if one.is_external}
    networks = {one.name: external_name(project, one.name) for one in plan.networks if one.is_external}
    if not volumes and not networks:
        return plan, task
    for name in [one.name for one in plan.volumes] + [one.name for one in plan.networks]:
        if name.lower().startswith(_OF_PROJECTS):  # some engines store volumes on a case-insensitive file system
            raise ReservedNameError(name)

    plan = replace(
        plan,
        volumes=tuple(replace(one, name=volumes.get(one.name, one.name)) for one in plan.volumes),
        networks=tuple(replace(one, name=networks.get(one.name, one.name)) for one in plan.networks),
    )
    return plan, with_storage_names(task, volumes, networks)
