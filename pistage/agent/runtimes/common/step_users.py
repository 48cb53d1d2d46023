"""Whether the steps of a task run as one user, which decides how open its workspace must be."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from enum import StrEnum

from pistage.core.plans.plan import Context, Step, Task
from pistage.core.plans.users import is_root

#: See `Executor.known_user`.
KnownUser = Callable[[Step], Awaitable[str | None]]


class StepUsers(StrEnum):
    """Who works in a workspace beside the first step's user, who owns its files."""

    NOBODY = "nobody"
    ROOT = "root"  # who needs no permission
    OTHERS = "others"


def kinds_of_steps(task: Task) -> dict[tuple[str | None, str], Step]:
    """A step for each user and image. With one kind, the workspace is never opened to others."""
    return {(step.user, task.context_of(step).image): step for step in task.steps() if step.skip_reason is None}


async def users_of(task: Task, known_user: KnownUser) -> StepUsers:
    """A user who is not known counts as another one. So does the same name in another image."""
    if len(kinds := kinds_of_steps(task)) <= 1:
        return StepUsers.NOBODY
    first, *later = [_identity(await known_user(step), image) for (_, image), step in kinds.items()]
    others = set(later) - {first}
    return StepUsers.OTHERS if others - {"0"} else StepUsers.ROOT if others else StepUsers.NOBODY


async def marked_if_private(
    task: Task, context: Context, known_user: KnownUser, directories: Sequence[str]
) -> list[str]:
    """The directories as the supervisor is told of them: with a `=` before those that only their owner writes to.

    Steps of other tasks may work in a mount.
    """
    if task.shares_workspace and await users_of(task, known_user) is StepUsers.OTHERS:
        return list(directories)
    mounted = tuple(f"{mount.target.rstrip('/')}/" for mount in context.mounts)
    return [one if f"{one}/".startswith(mounted) else f"={one}" for one in directories]


def _identity(user: str | None, image: str) -> str:
    if user is not None and is_root(user):
        return "0"
    name = (user or "").partition(":")[0]
    return name if name.isdigit() else f"{name} in {image}"
