"""What a plan says of the approval that a task waits for."""

from __future__ import annotations

from pistage.core import limits
from pistage.value import Frozen


class Approval(Frozen):
    """One of the people `by` must agree before the task is queued; without any, a runner of the project.

    `inputs` is the JSON of what they are asked for, declared as the inputs of a definition are.
    """

    by: tuple[str, ...] = ()
    allows_self: bool = False  # who started the run may give it
    message: str = ""
    timeout_s: float = limits.APPROVAL_TIMEOUT_DEFAULT_S
    inputs: str = "{}"
    is_of_fork: bool = False  # it is for the commit of a fork: its task has no steps, and all others need it
