"""The approval requirement of a task, as stored in a plan."""

from __future__ import annotations

from pistage.core import limits
from pistage.value import Frozen


class Approval(Frozen):
    """A manual approval that a task needs before it is queued.

    One of the approvers in `by` must agree; if `by` is empty, any member with the runner role may. `inputs` is the JSON
    declaration of the values that the approver enters, in the same format as a pipeline's inputs.
    """

    by: tuple[str, ...] = ()
    allows_self: bool = False  # the user who started the run may approve
    message: str = ""
    timeout_s: float = limits.APPROVAL_TIMEOUT_DEFAULT_S
    inputs: str = "{}"
    is_of_fork: bool = False  # approves a fork's commit; the task has no steps, and all other tasks depend on it
