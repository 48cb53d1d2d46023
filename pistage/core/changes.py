"""Changes of the state that matter to the scheduler. The leader's view of the cluster follows them."""

from __future__ import annotations

from typing import Literal

from pistage.core.access import DEFAULT_PROJECT
from pistage.core.model import AgentInfo
from pistage.core.quotas import Quota
from pistage.value import Frozen

#: A task: the id of its run, and its position in it.
TaskId = tuple[str, int]
Placing = Literal["spread", "pack"]
#: The state of a one-task agent: before its first assignment, and after it.
Once = Literal["fresh", "spent"]


class WaitingTask(Frozen):
    """A queued task. Times are milliseconds UTC.

    `created_at` is that of its run, and orders the waiting tasks. The task may be placed from `ready_at` on, and has
    waited too long at `expires_at`. `demand` is the JSON of its Demand. `group` is the concurrency group of its run,
    and `group_limit` the number of runs of the group that may run. `tried_on` has the agents of earlier attempts.
    """

    run_id: str
    position: int
    name: str
    queue: str
    owner: str
    priority: int
    created_at: int
    ready_at: int
    demand: str
    expires_at: int | None = None
    gang: str | None = None
    group: str | None = None
    group_limit: int = 0
    tried_on: frozenset[str] = frozenset()
    is_untrusted: bool = False
    is_backfill: bool = False
    project: str = DEFAULT_PROJECT
    refused_by: frozenset[str] = frozenset()  # agents that cannot start it
    returned_by: str | None = None  # the agent that gave back its last attempt

    @property
    def id(self) -> TaskId:
        return self.run_id, self.position


class TaskQueued(Frozen, kw_only=False):
    """A task waits for a place, or something about a waiting task has changed."""

    task: WaitingTask


class TaskUnqueued(Frozen, kw_only=False):
    """A task no longer waits: it was cancelled, skipped or expired."""

    run_id: str
    position: int


class RunReprioritised(Frozen, kw_only=False):
    """A run, and so all its waiting tasks, has a new priority."""

    run_id: str
    priority: int


class AttemptBegun(Frozen):
    """A task was placed on an agent, where these resources are reserved until the attempt ends."""

    attempt_id: str
    agent_id: str
    run_id: str
    position: int
    owner: str
    gang: str | None
    cpus_milli: int
    memory_bytes: int
    gpus: int
    project: str = DEFAULT_PROJECT
    has_volumes: bool = False  # they stay on the agent until the run ends


class AttemptEnded(Frozen, kw_only=False):
    """An attempt ended, and its reserved resources are free again."""

    attempt_id: str


class AttemptReturned(Frozen, kw_only=False):
    """An attempt that has ended was given back, and has left no volumes on its agent."""

    run_id: str
    attempt_id: str


class GangBound(Frozen, kw_only=False):
    """An attempt of a gang was returned, so the gang has the agent of an earlier attempt again, or none."""

    run_id: str
    gang: str
    agent_id: str | None


class RunBegun(Frozen, kw_only=False):
    """A run started. Until its end it counts towards the limits of its queue, its group and its project."""

    run_id: str
    queue: str
    group: str | None
    project: str = DEFAULT_PROJECT
    is_apart: bool = False  # it is untrusted or of a backfill, and so takes no place of another run


class RunEnded(Frozen, kw_only=False):
    """A run ended, and no longer counts towards any limit."""

    run_id: str


class AgentChanged(Frozen):
    """The current state of an agent. `reason` says why it is lost or draining. Without `projects` it is shared."""

    info: AgentInfo
    epoch: int
    is_up: bool
    is_draining: bool
    drain_until: int | None = None
    reason: str = ""
    projects: frozenset[str] | None = None
    once: Once | None = None


class AgentRemoved(Frozen, kw_only=False):
    """An agent was removed from the cluster."""

    agent_id: str


class QueueSettings(Frozen):
    """The settings of a queue: its priority, how many of its runs may run at one time, and how tasks are placed."""

    name: str
    priority: int = 0
    limit: int | None = None
    placing: Placing = "spread"


class QueueChanged(Frozen, kw_only=False):
    """A queue has new settings."""

    queue: QueueSettings


class QueuesCounted(Frozen, kw_only=False):
    """How the limits of queues count runs: for each project, or, before projects are kept apart, all together."""

    is_by_project: bool


class ProjectChanged(Frozen):
    """A project has new settings."""

    name: str
    quota: Quota
    uses_shared_agents: bool = True


class StoredChanged(Frozen, kw_only=False):
    """The size of a project's output, artifacts and caches has changed."""

    project: str
    stored_bytes: int
    untrusted_bytes: int = 0  # the part that untrusted runs left


Change = (
    TaskQueued
    | TaskUnqueued
    | RunReprioritised
    | AttemptBegun
    | AttemptEnded
    | AttemptReturned
    | GangBound
    | RunBegun
    | RunEnded
    | AgentChanged
    | AgentRemoved
    | QueueChanged
    | QueuesCounted
    | ProjectChanged
    | StoredChanged
)
