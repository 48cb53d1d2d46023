"""Commands that end the wait of a task for its approval."""

from __future__ import annotations

from collections.abc import Mapping

from pistage.core.access import Role
from pistage.value import Tagged, field


class DecideApproval(Tagged, tag="decide_approval", since=4):
    """Approve or reject a task. Refused unless it waits for that, and `owner` may decide as the accounts are then.

    `role_max` is the most that the owner's credential allows in the project. `inputs` are checked already, and texts.
    The same decision by the same owner changes nothing when it is repeated.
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
    """End these tasks, each a run and a position, if they still wait for an approval whose time is over."""

    at: int = 0
    tasks: tuple[tuple[str, int], ...]


ApprovalCommand = DecideApproval | ExpireApprovals
