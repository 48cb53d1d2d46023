"""Validation of a task's containers as a whole: shared memory, services and their ports, the private engine."""

from __future__ import annotations

import re
from collections import Counter
from typing import Final

from pistage.core import limits
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.plans.builds import ENGINE_HOST
from pistage.core.plans.plan import Resources, Task, Workspace
from pistage.core.plans.service_steps import is_service_step
from pistage.core.values.nodes import SourcePosition, shortened
from pistage.value import replace

#: `localhost` or `127.0.0.1` as a whole host name. Captures the port, if one follows.
_LOOPBACK: Final = re.compile(r"(?<![\w.-])(?:localhost|127\.0\.0\.1)(?![\w.-])(?::([0-9]{1,5}))?")


def with_engine(task: Task, workspace: Workspace | None, report: DocumentReport, at: SourcePosition) -> Task:
    """Give a task with a private engine a shared workspace, and report the settings that conflict with the engine."""
    if not task.needs_engine:
        return task
    key = "docker" if task.has_docker else "build"
    if workspace is Workspace.OWN:
        message = f"'{key}' needs one workspace for all containers of the task, not 'workspace: own'"
        report.error(at, "own-workspace", message, "remove 'workspace: own'")
    if any(one.name == ENGINE_HOST for one in task.services):
        message = f"a task with '{key}' cannot have a service named '{ENGINE_HOST}', which is its engine's host name"
        report.error(at, "service-conflict", message, "remove or rename the service")
    return replace(task, shares_workspace=True)


def without_containers(task: Task, report: DocumentReport, at: SourcePosition, *, has_split: bool) -> Task:
    """If every step of a task is `publish`, drop the checkout and the containers that it inherits from its file."""
    steps = list(task.steps())
    if not steps or any(step.publish is None for step in steps):
        return task
    if task.artifacts or task.files or task.reports or has_split:
        message = "a task that only publishes has no workspace for 'artifacts', 'files', 'reports' or 'split'"
        report.error(at, "no-effect", message, "remove that key")
    late = tuple(one for one in task.late if not is_service_step(one.at))
    return replace(task, checkout=None, has_docker=False, services=(), resources=Resources(), late=late)


def check_containers(task: Task, report: DocumentReport, at: SourcePosition) -> None:
    """Report container settings that no agent could satisfy, and warn about services addressed at the wrong host."""
    if any(one.resources.memory_bytes and one.shm_bytes > one.resources.memory_bytes for one in task.containers):
        hint = "shared memory counts against 'memory': raise that, or lower 'shm_size'"
        report.error(at, "shm-too-large", "'shm_size' is larger than the 'memory' of its container", hint)
    if len(task.services) > limits.SERVICES_MAX:
        message = f"the task has {len(task.services)} services; the limit is {limits.SERVICES_MAX}"
        report.error(at, "too-many-services", message, "split it into several tasks")
    ports = Counter(port.local for service in task.services for port in service.ports)
    for local, count in ports.items():
        if count == 1:
            continue
        services = [one for one in task.services if local in {port.local for port in one.ports}]
        names = " and ".join(f"'{one.name}'" for one in services)
        next_port = local % 65535 + 1  # wraps around after the highest port
        hint = f"give each its own port on localhost, as in ports: ['{next_port}:{local}']"
        report.error(at, "port-conflict", f"localhost:{local} appears more than once in the 'ports' of {names}", hint)
    _check_localhost(task, set(ports), report, at)


def _check_localhost(task: Task, ports: set[int], report: DocumentReport, at: SourcePosition) -> None:
    """Warn if a step refers to localhost while a service publishes no port there.

    Tests often skip themselves when they find no database, so the task would otherwise pass unnoticed.
    """
    hidden = next((service.name for service in task.services if not service.ports), None)
    if not hidden or task.has_docker:  # the engine publishes ports there too
        return
    for step in task.steps():
        text = "\n".join((step.script or "", *step.env.values(), *(step.command or ())))
        for found in _LOOPBACK.finditer(text):
            port = found[1]  # None for a bare `localhost`, which any published port may explain
            is_published = (int(port) in ports) if port else bool(ports)
            if not is_published:
                message = f"'{shortened(step.name, 40)}' uses {found[0]}, where the service '{hidden}' is not reachable"
                hint = f"give the service ports: [{port or 'PORT'}], or use its host name '{hidden}'"
                report.warn(at, "service-not-on-localhost", message, hint)
                return
