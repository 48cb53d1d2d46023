"""Container conventions shared by all runtimes: command lines, well-known paths, and service health checks."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from enum import StrEnum
from typing import Final

from pistage.agent.runtimes.common.contract import ExecutionError, StepCommand
from pistage.agent.runtimes.common.script_files import SCRIPT_ARGV
from pistage.core.plans.plan import Context, FailureClass, HealthCheck, Service, Task
from pistage.core.plans.users import is_root
from pistage.core.values.text import end_of, truncate_end
from pistage.value import replace

WORKSPACE: Final = "/workspace"
#: The directory for secret files. It is backed by memory.
SECRETS: Final = "/dev/shm"
#: The read-only mount point of the task's workspace in a service container that has symbolic links into it.
SERVICE_WORKSPACE: Final = "/.workspace"
#: How much of a failed service's log is quoted in the error.
LOG_EXCERPT_CHARS: Final = 1_200
#: How much of the output of its health check is quoted.
_CHECK_EXCERPT_CHARS: Final = 500
_CHECK_VARIABLE: Final = "PISTAGE_CHECK"
#: An image's own health check runs at least this often, since a task is waiting for it.
_CHECK_EVERY_S: Final = 2.0
#: Docker's defaults for images that do not set them.
_CHECK_INTERVAL_S: Final = 30.0
_CHECK_RETRIES: Final = 3


class DirectoryOwner(StrEnum):
    """Special values that can replace a user name or id as the owner of the directories created for a container's
    steps.

    `ROOT` means that all steps run as root, and `SEVERAL` that they run as different users.
    """

    ROOT = ""
    SEVERAL = "*"


def container_argv(command: StepCommand, entrypoint: Sequence[str], default: Sequence[str]) -> list[str]:
    """Return the command line that a container must run for a step's `command`.

    `entrypoint` and `default` are the image's ENTRYPOINT and CMD, which `command` may override. Raises ExecutionError
    if the resulting command line is empty. A script also needs its `script_variables`.
    """
    if command.script is not None:
        return [*command.wrapper, *SCRIPT_ARGV]
    if command.entrypoint is not None:  # as in Docker, overriding the entrypoint discards the image's command
        entrypoint = command.entrypoint
        default = ()
    if list(entrypoint) == [""]:  # Docker's way to clear an entrypoint
        entrypoint = ()
    words = [*entrypoint, *(command.command if command.command is not None else default)]
    if not words:
        raise ExecutionError(FailureClass.FAILURE, "its image has no command: set one")
    return [*command.wrapper, *words]


def secret_paths(command: StepCommand) -> dict[str, str]:
    """Return the path of each of the command's secret files, keyed by environment variable."""
    return {name: f"{SECRETS}/pistage-{command.key}-{name}" for name in command.secret_files}


def owner_of(users: Iterable[str | None]) -> str:
    """Return who should own the directories of a container whose steps run as `users`.

    If all steps run as one user, return that user, or "" for root. Otherwise return `DirectoryOwner.SEVERAL`.
    """
    owners = {"" if user is None or is_root(user) else user for user in users}
    return owners.pop() if len(owners) == 1 else DirectoryOwner.SEVERAL


def own_check(interval_s: float, retries: int) -> HealthCheck:
    """Return how often, and how many times, to run an image's own HEALTHCHECK.

    `interval_s` and `retries` are the image's settings, where 0 means Docker's default. A long interval is shortened,
    so that readiness is noticed sooner. The retries are then increased to allow the same total time.
    """
    interval_s = interval_s or _CHECK_INTERVAL_S
    every_s = min(interval_s, _CHECK_EVERY_S)
    patience_s = interval_s * (retries or _CHECK_RETRIES)
    return HealthCheck(command="", interval_s=every_s, retries=math.ceil(patience_s / every_s))


def service_environment(service: Service) -> dict[str, str]:
    """Return a service's own variables without the reserved PISTAGE_* names, and the command of its health check."""
    env = {name: value for name, value in service.env.items() if not name.startswith("PISTAGE_")}
    return env | check_environment(service)


def check_environment(service: Service) -> dict[str, str]:
    """Return the variable that the command of `health_check_of` evaluates. Without it, the check always fails."""
    if service.health is None or not service.health.command:
        return {}
    return {_CHECK_VARIABLE: service.health.command}


def health_check_of(service: Service) -> HealthCheck | None:
    """Return the pipeline's health check for a service, with a command that does not show in process arguments."""
    if service.health is None or not service.health.command:
        return service.health
    # `:?` makes the shell fail if the variable is missing. An empty `eval` would succeed, and report a ready service.
    return replace(service.health, command=f'eval "${{{_CHECK_VARIABLE}:?}}"')


def service_command(service: Service, index: int = 0) -> StepCommand:
    """Build the command that runs a service container, such as a test database.

    `index` is the service's position in the task's list of services. The service's secrets are not included.
    """
    env = service_environment(service)
    return StepCommand(key=f"s{index}", script=None, command=service.command, env=env, user=service.user)


def workspace_target(task: Task, container: Context | Service) -> str:
    """Return the path at which a container mounts the task's shared workspace, or "" if it does not."""
    if isinstance(container, Service):
        return SERVICE_WORKSPACE if task.shares_workspace and container.links else ""
    has_own_mount = any(mount.target == WORKSPACE for mount in container.mounts)
    return WORKSPACE if task.shares_workspace and not has_own_mount else ""


def links_of(service: Service) -> dict[str, str]:
    """Return the symbolic links that make workspace files appear at the paths where a service container expects them.

    The result maps each link's path to its target in the workspace.
    """
    return {link.target: f"{SERVICE_WORKSPACE}/{link.source}" for link in service.links}


def service_failure(service: Service, what: str, printed: bytes, of_check: bytes = b"") -> str:
    """Build a service's failure message, quoting the end of its log (`printed`) and its last health check output."""
    if service.secrets:  # an excerpt may start in the middle of a secret, which would escape masking
        return f"service {service.name} {what}; see its log"
    service_log = printed.decode(errors="replace").strip()
    check_output = of_check.decode(errors="replace").strip()
    quotes = [end_of(service_log, LOG_EXCERPT_CHARS)] if service_log else []
    if check_output:
        label = "its health check printed: " if service_log else ""
        quotes.append(label + truncate_end(check_output, _CHECK_EXCERPT_CHARS))
    failure = f"service {service.name} {what}"
    return f"{failure}: {'; '.join(quotes)}" if quotes else failure
