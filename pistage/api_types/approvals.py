"""API response types for manual approvals of tasks."""

from typing import Any, NotRequired, TypedDict

from pistage.api_types.common import RunCaption
from pistage.api_types.shells import Debugged


class ApprovalRemedy(TypedDict, total=False):
    """A way to make an approval possible, or to spare its second approver."""

    hint: str
    remedy: dict[str, Any]  # the hint as a `code` with fields


class WhoCanApprove(TypedDict, total=False):
    """Two sentences about a waiting approval, and remedies."""

    who: str  # who can approve
    why: str  # why others cannot
    remedies: list[ApprovalRemedy]


class Approval(TypedDict, total=False):
    """A request for manual approval before a task runs, and the decision on it."""

    task: str
    state: str  # waiting, approved, rejected, expired, or withdrawn if the task finished for another reason
    message: str
    by: list[str]  # allowed approvers; if empty, anyone with the runner role
    allows_self: bool  # the user who started the run may approve
    secrets: list[str]  # the secrets that the task uses
    command: str  # the CLI command that approves the task
    asked_at: str
    until: str
    decided_at: str | None
    decided_by: str | None
    comment: str
    inputs: dict[str, str]  # the inputs that the approver supplied
    # A message that says why Pistage cannot be sure who started the run. It is "" if the starter is known, or if this
    # approval does not depend on the starter.
    unknown_starter: str
    shortage: str  # a message that too few users can approve at present, with the remedy; "" if there are enough
    explanation: NotRequired[WhoCanApprove]  # only while the approval waits
    first_approver: str | None  # the first of two approvers; two are needed if it is unknown who started the run


class WaitingApproval(Approval, RunCaption, total=False):
    """A pending approval, with details of its run and whether the caller may approve or reject it."""

    run_id: str
    name: str
    number: int
    owner: str
    debugged: Debugged | None  # set if a debug shell affected the run
    git: dict[str, Any] | None  # the run's Git context, as in run lists
    opened_by: str | None  # Git provider login of the pull request's author; "" if unknown
    pushed_by: str | None  # Git provider login of the pusher, if a push triggered the run
    environment: str | None  # the environment that the task deploys to
    reason: str  # human-readable description of the required approvers
    demands: dict[str, list[str]]  # required approvers, by secret name or `environment:NAME`
    may_approve: bool  # the caller may approve or reject
    refusal: str  # why the caller may not approve
    schema: dict[str, Any] | None  # JSON Schema of the approval's inputs, for a caller who may approve
