"""Answers about approvals."""

from __future__ import annotations

from typing import Any, TypedDict

from pistage.api_types.common import RunCaption
from pistage.api_types.shells import Debugged


class Approval(TypedDict, total=False):
    """What people were asked before a task could run, and what they said."""

    task: str
    state: str  # waiting, approved, rejected, expired, or withdrawn if the task ended for another reason
    message: str
    by: list[str]  # who may decide; without any, every runner
    allows_self: bool  # who started the run may
    secrets: list[str]  # that the task names
    command: str  # that approves it
    asked_at: str
    until: str
    decided_at: str | None
    decided_by: str | None
    comment: str
    inputs: dict[str, str]  # that were given
    unknown_starter: str  # why not all who started the run are known; "" if they are, or if that does not matter
    first_approver: str | None  # where that makes it take two


class WaitingApproval(Approval, RunCaption, total=False):
    """An approval that waits, with its run, and whether the caller may decide on it."""

    run_id: str
    name: str
    number: int
    owner: str
    debugged: Debugged | None  # of its run
    git: dict[str, Any] | None  # of its run, as in a list of runs
    opened_by: str | None  # the login at the forge of who opened the run's pull request; "" if that is not known
    pushed_by: str | None  # the same of who pushed, if a push made the run
    environment: str | None  # that its task deploys to
    reason: str  # for whom it waits, in words
    demands: dict[str, list[str]]  # whose approval its secrets demand, by their names
    may_approve: bool  # and reject
    refusal: str  # why not
    schema: dict[str, Any] | None  # JSON Schema of its inputs, for a caller who may approve
