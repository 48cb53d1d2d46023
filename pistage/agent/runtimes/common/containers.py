"""What holds for a container whichever runtime makes it: the words of a command, its files, and a service's check."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from enum import StrEnum
from typing import Final

from pistage.agent.runtimes.common.contract import ExecutionError, StepCommand, script_argv
from pistage.core.plans.plan import Context, FailureClass, HealthCheck, Service, Task
from pistage.core.plans.users import is_root
from pistage.core.values.text import beginning_of, end_of

WORKSPACE: Final = "/workspace"
#: Where secrets are as files: it is memory.
SECRETS: Final = "/dev/shm"
#: Where a service with links has the workspace of its task, read-only.
SERVICE_WORKSPACE: Final = "/.workspace"
#: How much of a service's output is quoted where it fails.
LAST_WORDS_CHARS: Final = 1_200
_CHECK_WORDS_CHARS: Final = 500
#: An image's own health check runs at least this often, since a task waits for it.
_CHECK_EVERY_S: Final = 2.0
#: Docker's defaults for images that do not set them.
_CHECK_INTERVAL_S: Final = 30.0
_CHECK_RETRIES: Final = 3


class DirectoryOwner(StrEnum):
    """Owner of a container's directories, if not a single user by name or number."""

    ROOT = ""
    SEVERAL = "*"


def words_of(command: StepCommand, entrypoint: Sequence[str], default: Sequence[str]) -> list[str]:
    """The words of a command in an image with this entrypoint and command; ExecutionError if there are none."""
    if command.script is not None:
        return script_argv(command.script)
    if command.entrypoint is not None:  # as in engines, it discards the image's command
        entrypoint, default = command.entrypoint, ()
    words = [*entrypoint, *(command.command if command.command is not None else default)]
    if not words:
        raise ExecutionError(FailureClass.FAILURE, "its image has no command: set one")
    return words


def secret_paths(command: StepCommand) -> dict[str, str]:
    """The path of each of its secret files, by its variable."""
    return {name: f"{SECRETS}/pistage-{command.key}-{name}" for name in command.secret_files}


def owner_of(users: Iterable[str | None]) -> str:
    """Who owns the directories of a container with these users: root, the only user, or everybody."""
    owners = {"" if is_root(user) else user or "" for user in users}
    return owners.pop() if len(owners) == 1 else DirectoryOwner.SEVERAL


def own_check(interval_s: float, retries: int) -> HealthCheck:
    """An image's own health check, run more often but with the same total patience. 0 stands for the default."""
    interval_s = interval_s or _CHECK_INTERVAL_S
    every_s = min(interval_s, _CHECK_EVERY_S)
    patience_s = interval_s * (retries or _CHECK_RETRIES)
    return HealthCheck(command="", interval_s=every_s, retries=math.ceil(patience_s / every_s))


def service_environment(service: Service) -> dict[str, str]:
    """The variables of a service, without those that are reserved."""
    return {name: value for name, value in service.env.items() if not name.startswith("PISTAGE_")}


def service_command(service: Service, index: int = 0) -> StepCommand:
    """The command of the service at that place in its task, without secrets."""
    env = service_environment(service)
    return StepCommand(key=f"s{index}", script=None, command=service.command, env=env, user=service.user)


def workspace_target(task: Task, container: Context | Service) -> str:
    """Where a container has the workspace that those of the task share; "" if it has not."""
    if isinstance(container, Service):
        return SERVICE_WORKSPACE if task.shares_workspace and container.links else ""
    return WORKSPACE if task.shares_workspace and all(one.target != WORKSPACE for one in container.mounts) else ""


def links_of(service: Service) -> dict[str, str]:
    """What the symbolic links of a service point at, by their paths."""
    return {link.target: f"{SERVICE_WORKSPACE}/{link.source}" for link in service.links}


def service_failure(service: Service, what: str, printed: bytes, of_check: bytes = b"") -> str:
    """A sentence on what became of a service, with the end of what it has `printed`, and what its last check said."""
    if service.secrets:  # a quote may begin in the middle of one, and then no mask matches
        return f"service {service.name} {what}; see its log"
    own, check = (one.decode(errors="replace").strip() for one in (printed, of_check))
    quotes = [end_of(own, LAST_WORDS_CHARS)] if own else []
    quotes += [f"{own and 'its check said: '}{beginning_of(check, _CHECK_WORDS_CHARS)}"] if check else []
    return f"service {service.name} {what}{': ' * bool(quotes)}{'; '.join(quotes)}"
