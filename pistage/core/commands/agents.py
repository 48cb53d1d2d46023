"""Raft commands that register, drain and remove agents, declare them lost, and assign them to projects."""

from __future__ import annotations

from typing import Annotated

from pistage.core.field_versions import Since
from pistage.core.model import AgentInfo
from pistage.value import Tagged


class RegisterAgent(Tagged, tag="register_agent"):
    """Register an agent that has connected.

    The result contains the agent's epoch. This counter increases whenever the agent's process restarts, which
    invalidates its earlier assignments.
    """

    at: int = 0
    info: AgentInfo


class LoseAgent(Tagged, tag="lose_agent"):
    """Declare an agent lost, since its lease expired. Its attempts end as lost, and their tasks may be retried."""

    at: int = 0
    agent_id: str
    epoch: int
    reason: str


class RecallUnaccepted(Tagged, tag="recall_unaccepted", since=9):
    """Queue the tasks again whose attempts a silent agent has not accepted.

    The agent must have the feature `RELEASE_0_8`: it then starts nothing of an attempt until `Accepted` is committed.
    """

    at: int = 0
    agent_id: str
    epoch: int
    reason: str


class PauseLosses(Tagged, tag="pause_losses"):
    """Suspend the detection of lost agents until the time `until`.

    Used when many agents go silent at once, which suggests a problem with the masters instead.
    """

    at: int = 0
    until: int
    reason: str


class SetAgentDrain(Tagged, tag="set_agent_drain"):
    """Drain an agent, so that it gets no new work (`is_draining`), or let it take work again.

    Running tasks continue until `until`, when they are stopped and retried elsewhere; None sets no deadline.
    """

    at: int = 0
    agent_id: str
    is_draining: bool
    until: int | None = None


class AdvanceDrains(Tagged, tag="advance_drains", since=7):
    """Advance the draining agents whose deadline has passed.

    Once such an agent runs no more tasks, its volumes count as lost, so that no task waits for that agent any longer.
    """

    at: int = 0


class AssignAgent(Tagged, tag="assign_agent", since=4):
    """Restrict an agent to the tasks of `projects`, or make it shared if that is None. Running tasks continue."""

    at: int = 0
    agent_id: str
    projects: tuple[str, ...] | None


class RemoveAgent(Tagged, tag="remove_agent"):
    """Remove an agent from the cluster. An ephemeral (one-task) agent also loses its credential.

    The command is rejected in these cases:

    - The agent is running tasks, unless `is_forced` is set, which marks those tasks as lost.
    - `epoch` is set, and the agent has since registered again and so has a later epoch.
    - `keeps_gangs` is set, and unfinished tasks need the agent's networks or volumes.
    """

    at: int = 0
    agent_id: str
    is_forced: bool = False
    epoch: Annotated[int | None, Since(2)] = None
    keeps_gangs: Annotated[bool, Since(5)] = False


AgentCommand = (
    RegisterAgent
    | LoseAgent
    | RecallUnaccepted
    | PauseLosses
    | SetAgentDrain
    | AdvanceDrains
    | AssignAgent
    | RemoveAgent
)
