"""Commands that assign tasks to agents, and record what agents report about their attempts."""

from __future__ import annotations

from pistage.core.attempt_events import AttemptEvent
from pistage.value import Frozen, Tagged


class Assignment(Frozen):
    """Assigns a queued task to an agent, as a new attempt."""

    attempt_id: str
    run_id: str
    position: int
    agent_id: str
    agent_epoch: int


class AssignTasks(Tagged, tag="assign_tasks"):
    """Assign queued tasks to agents. The log index of this command is the fence of each attempt.

    Each assignment is refused on its own if anything that it relied on has changed; the answer has the reasons.
    """

    at: int = 0
    assignments: tuple[Assignment, ...]


class RecordEvents(Tagged, tag="record_events"):
    """Record reports of agents, in order. The answer lists the attempts whose events were refused."""

    at: int = 0
    events: tuple[AttemptEvent, ...]


AttemptCommand = AssignTasks | RecordEvents
