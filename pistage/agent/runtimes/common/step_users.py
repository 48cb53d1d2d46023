"""Determines whether a task's steps run as different users, which decides the permissions of its workspace."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from enum import StrEnum

from pistage.core.plans.plan import Context, Step, Task
from pistage.core.plans.users import is_root

_ROOT = "0"  # root's user id
_PRIVATE_MARK = "="  # the prefix of a directory that only one user needs to write to
#: Returns the user that a step runs as, or None if that is unknown. See `Executor.known_user`.
KnownUser = Callable[[Step], Awaitable[str | None]]


class StepUsers(StrEnum):
    """Describes which users, besides the workspace's owner, run steps in a task's workspace.

    The possibilities are no other user, only root, or other non-root users. The value determines which permissions the
    workspace needs. The owner is the user of the task's first step.
    """

    NOBODY = "nobody"
    ROOT = "root"  # root needs no extra permissions
    OTHERS = "others"


def kinds_of_steps(task: Task) -> dict[tuple[str | None, str], Step]:
    """Return one representative step for each combination of user and image among the task's non-skipped steps.

    If there is only one combination, all steps run as the same user, so the workspace need not be writable for others.
    """
    steps = (step for step in task.steps() if step.skip_reason is None and step.publish is None)
    return {(step.user, task.context_of(step).image): step for step in steps}


async def users_of(task: Task, known_user: KnownUser) -> StepUsers:
    """Determine which users run the task's steps, apart from the user who owns the workspace.

    The owner is the user of the first step. The result is one of: no other user, only root, or other non-root users. An
    unknown user counts as another user, and so does the same user name in a different image.
    """
    kinds = kinds_of_steps(task)
    if len(kinds) <= 1:
        return StepUsers.NOBODY
    identities: list[str] = []
    for (_, image), step in kinds.items():
        identities.append(_ROOT if step.build else _identity(await known_user(step), image))
    owner = identities[0]
    others = set(identities) - {owner}
    if others - {_ROOT}:
        return StepUsers.OTHERS
    return StepUsers.ROOT if others else StepUsers.NOBODY


async def marked_if_private(
    task: Task, context: Context, known_user: KnownUser, directories: Sequence[str]
) -> list[str]:
    """Return the paths in `directories`, with the prefix `=` on those that only one user needs to write to.

    When the step supervisor creates the directories, the prefix determines their permissions. No path gets the prefix
    if several non-root users share the workspace. Directories on mounts never get the prefix, since steps of other
    tasks may use them.
    """
    if task.shares_workspace and await users_of(task, known_user) is StepUsers.OTHERS:
        return list(directories)
    mounted = tuple(f"{mount.target.rstrip('/')}/" for mount in context.mounts)
    return [one if f"{one}/".startswith(mounted) else f"{_PRIVATE_MARK}{one}" for one in directories]


def _identity(user: str | None, image: str) -> str:
    """Return a key for comparing users. For example, "1000:100" gives "1000", and "node" gives "node in IMAGE".

    A name is combined with the image because the same name can have different user ids in different images.
    """
    if user is not None and is_root(user):
        return _ROOT
    name = (user or "").partition(":")[0]
    return name if name.isdigit() else f"{name} in {image}"
