"""Commands that assign tasks to agents, and record what agents report about their attempts."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from pistage.core.attempt_events import AttemptEvent


@dataclass(frozen=True, slots=True, kw_only=True)
class Assignment:
    """Assigns a queued task to an agent, as a new attempt."""

    attempt_id: str
    run_id: str
    position: int
    agent_id: str
    agent_epoch: int


@dataclass(frozen=True, slots=True, kw_only=True)
class AssignTasks:
    """Assign queued tasks to agents. The log index of this command is the fence of each attempt.

    Each assignment is refused on its own if anything that it relied on has changed; the answer has the reasons.
    """

    kind: Literal["assign_tasks"] = "assign_tasks"
    at: int = 0
    assignments: tuple[Assignment, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class RecordEvents:
    """Record reports of agents, in order. The answer lists the attempts whose events were refused."""

    kind: Literal["record_events"] = "record_events"
    at: int = 0
    events: tuple[AttemptEvent, ...]


AttemptCommand = AssignTasks | RecordEvents
