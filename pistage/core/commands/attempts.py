"""Commands that assign tasks to agents, and record what agents report about their attempts."""

from __future__ import annotations

from pistage.core.attempt_events import AttemptEvent
from pistage.value import Frozen, Tagged


class Assignment(Frozen):
    """The assignment of a queued task to an agent, which creates a new attempt."""

    attempt_id: str
    run_id: str
    position: int
    agent_id: str
    agent_epoch: int


class AssignTasks(Tagged, tag="assign_tasks"):
    """Assign queued tasks to agents, creating an attempt for each task.

    The command's Raft log index becomes each attempt's fencing token, which identifies outdated reports from agents. An
    assignment is rejected if the scheduler's choice is no longer valid, and the result lists the reasons.
    """

    at: int = 0
    assignments: tuple[Assignment, ...]


class RecordEvents(Tagged, tag="record_events"):
    """Record attempt events reported by agents, in order. The result lists the attempts whose events were rejected."""

    at: int = 0
    events: tuple[AttemptEvent, ...]


AttemptCommand = AssignTasks | RecordEvents
