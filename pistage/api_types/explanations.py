"""Types of what masters say of a task that waits, runs or has ended, and why; for `pistage why`."""

from __future__ import annotations

from typing import NotRequired, TypedDict

from pistage.api_types.approvals import Approval
from pistage.api_types.holds import Hold


class NeededTask(TypedDict, total=False):
    """A task that another waits for."""

    task: str
    state: str


class AgentRefusal(TypedDict, total=False):
    """What stands in a task's way on one agent."""

    id: str
    name: str
    reasons: list[str]
    is_own: NotRequired[bool]  # it is given to the task's project


class Turn(TypedDict, total=False):
    """A place in a queue."""

    place: int
    count: int
    behind: str | None


class Waiting(TypedDict, total=False):
    """What a queued task waits for."""

    since: str
    until: str | None
    holds: list[str]
    turn: Turn | None
    is_placeable: bool
    agents: list[AgentRefusal]  # those that take tasks of its project
    other_agents: NotRequired[str]  # why others do not
    brief: str


class Running(TypedDict, total=False):
    """Where a task runs."""

    agent_id: str
    agent_name: str | None
    attempt: int
    is_accepted: bool
    is_connected: bool  # whether the agent has a session with the leader
    since: str | None
    background_steps: list[str]  # `async` steps that it still waits for, once all others have ended


class Cancellation(TypedDict, total=False):
    """Who cancelled a task, or the whole run."""

    at: str
    by: str | None
    reason: str
    of: str


class AttemptHead(TypedDict, total=False):
    """Where an attempt ran, when, and how it ended."""

    number: int
    agent_id: str
    agent_name: str | None
    is_returned: bool  # its agent gave it back before a step began, so it used no retry
    state: str
    failure: str | None
    exit_code: int | None
    reason: str
    started_at: str | None
    finished_at: str | None


class ExplainedAttempt(AttemptHead, total=False):
    """An attempt, and what followed it."""

    retried_at: str | None
    memory_bytes_then: int | None  # what the next one was given, where that was more


class TaskReuse(TypedDict, total=False):
    """What became of the `reuse` of a task. A hit shows the attempts of the run `kept_from`."""

    is_hit: bool
    reason: str  # of a miss, such as the inputs that have changed
    saved_s: float | None  # by a hit: for how long the task ran there


class ExplainedTask(TypedDict, total=False):
    """A task, and why it is where it is."""

    name: str
    state: str
    reason: str
    kept_from: str | None
    reuse: TaskReuse | None
    retry_limits: dict[str, int]
    needs: list[NeededTask]
    waiting: Waiting | None
    approval: Approval | None
    running: Running | None
    holds: list[Hold]  # of the steps that are held now
    cancelled: Cancellation | None
    attempts: list[ExplainedAttempt]
