"""Raft commands that approve or reject tasks, and expire pending approvals."""

from __future__ import annotations

from collections.abc import Mapping

from pistage.core.access import Role
from pistage.value import Tagged, field


class DecideApproval(Tagged, tag="decide_approval", since=4):
    """Approve or reject a task that is waiting for approval.

    The command fails if the task is not waiting, or if `owner` lacks the permission at the time the command is applied.
    `role_max` is the highest project role that the owner's credential allows. `inputs` are strings that were already
    validated. Repeating the same decision as the same user has no effect.
    """

    at: int = 0
    run_id: str
    task: str
    owner: str
    role_max: Role
    is_approved: bool
    comment: str = ""
    inputs: Mapping[str, str] = field(default_factory=dict)


class ExpireApprovals(Tagged, tag="expire_approvals", since=4):
    """Finish tasks whose approval has timed out, if they are still waiting for it.

    Each task is given as a run id and a position.
    """

    at: int = 0
    tasks: tuple[tuple[str, int], ...]


ApprovalCommand = DecideApproval | ExpireApprovals
