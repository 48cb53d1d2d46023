"""Commands that register, lose, drain and remove agents, and give them to projects."""

from __future__ import annotations

from typing import Annotated

from pistage.core.field_versions import Since
from pistage.core.model import AgentInfo
from pistage.value import Tagged


class RegisterAgent(Tagged, tag="register_agent"):
    """Register an agent. The answer has its epoch, which is higher for a new incarnation."""

    at: int = 0
    info: AgentInfo


class LoseAgent(Tagged, tag="lose_agent"):
    """Declare an agent lost, since its lease expired. Its attempts end as lost, and their tasks may be retried."""

    at: int = 0
    agent_id: str
    epoch: int
    reason: str


class PauseLosses(Tagged, tag="pause_losses"):
    """Declare no agent lost before `until`: many fell silent at once, so the masters are the more likely cause."""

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


class AssignAgent(Tagged, tag="assign_agent", since=4):
    """Give an agent to projects: it takes only their tasks. With None it is shared. What it runs goes on."""

    at: int = 0
    agent_id: str
    projects: tuple[str, ...] | None


class RemoveAgent(Tagged, tag="remove_agent"):
    """Remove an agent. Refused while it has work, except with `is_forced`, which ends that work as lost.

    With an `epoch` it is refused if the agent has come back since. With `keeps_gangs` it is refused while unfinished
    tasks need the agent's networks or volumes. A one-task agent loses its credential.
    """

    at: int = 0
    agent_id: str
    is_forced: bool = False
    epoch: Annotated[int | None, Since(2)] = None
    keeps_gangs: Annotated[bool, Since(5)] = False


AgentCommand = RegisterAgent | LoseAgent | PauseLosses | SetAgentDrain | AssignAgent | RemoveAgent
