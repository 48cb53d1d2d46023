"""State changes that are relevant to the scheduler. The leader applies them to its in-memory view of the cluster."""

from __future__ import annotations

from typing import Literal

from pistage.core.access import DEFAULT_PROJECT
from pistage.core.model import AgentInfo
from pistage.core.quotas import Quota
from pistage.core.task_slots import TaskSlot
from pistage.value import Frozen

#: Identifies a task by its run ID and its position in the run.
TaskId = tuple[str, int]
PlacementStrategy = Literal["spread", "pack"]
#: The state of a single-task agent: "fresh" before its first assignment, "spent" after it.
SingleTaskState = Literal["fresh", "spent"]
#: A draining agent goes through three stages:
#: 1. "finishing": until the deadline, it still takes the co-located tasks that are bound to it.
#: 2. No phase (None): after the deadline, it takes no tasks.
#: 3. "released": its attempts have stopped, so the remaining co-located tasks may move to another agent.
DrainPhase = Literal["finishing", "released"]


class WaitingTask(Frozen):
    """A queued task as the scheduler sees it. Times are in milliseconds UTC.

    - `created_at` is the creation time of the run. Waiting tasks are ordered by it.
    - The task can be placed from `ready_at`, and times out in the queue at `expires_at`.
    - `demand` holds the task's requirements on an agent: a `Demand`, encoded as JSON.
    - `group` is the run's concurrency group, and `group_limit` is how many runs of that group may run at once.
    - `gang` names the co-located tasks with which this one must share an agent; see `GangBound`.
    - `tried_on` holds the agents of earlier attempts.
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
    refused_by: frozenset[str] = frozenset()  # agents that cannot start the task
    returned_by: str | None = None  # the agent that handed back the last attempt
    slot: TaskSlot | None = None

    @property
    def id(self) -> TaskId:
        return self.run_id, self.position


class TaskQueued(Frozen, kw_only=False):
    """Scheduler event: a task was queued, or a queued task was updated."""

    task: WaitingTask


class TaskUnqueued(Frozen, kw_only=False):
    """Scheduler event: a task left the queue because it was cancelled, skipped or expired."""

    run_id: str
    position: int


class RunReprioritised(Frozen, kw_only=False):
    """Scheduler event: the priority of a run, and so of all its queued tasks, changed."""

    run_id: str
    priority: int


class AttemptPlaced(Frozen):
    """Scheduler event: a task was placed on an agent. The listed resources are reserved until the attempt finishes."""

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
    has_volumes: bool = False  # volumes remain on the agent until the run finishes
    slot: TaskSlot | None = None


class AttemptEnded(Frozen, kw_only=False):
    """Scheduler event: an attempt finished, which releases its reserved resources."""

    attempt_id: str


class AttemptReturned(Frozen, kw_only=False):
    """Scheduler event: an agent gave back an attempt before any step had started, so the attempt left no volumes
    there.
    """

    run_id: str
    attempt_id: str


class GangBound(Frozen, kw_only=False):
    """Scheduler event that updates which agent a group of co-located tasks (a "gang") must run on.

    Co-located tasks share networks or volumes, so they all need the same agent. The event is sent when an agent gives
    back an attempt of such a task without starting the attempt. `agent_id` is the agent that ran an earlier attempt of
    the group, or None if no agent did.
    """

    run_id: str
    gang: str
    agent_id: str | None


class RunActivated(Frozen, kw_only=False):
    """Scheduler event: a run started.

    Until it finishes, it counts towards its queue, concurrency group and project limits.
    """

    run_id: str
    queue: str
    group: str | None
    project: str = DEFAULT_PROJECT
    is_apart: bool = False  # an untrusted or backfill run, which counts towards limits separately from ordinary runs


class RunParked(Frozen, kw_only=False):
    """Scheduler event: a started run has nothing to do but wait.

    It stops counting towards the limits of its queue and project until the next `RunActivated`. It still counts towards
    the limit of its concurrency group.
    """

    run_id: str


class RunEnded(Frozen, kw_only=False):
    """Scheduler event: a run finished and stops counting towards any limit."""

    run_id: str


class AgentChanged(Frozen):
    """Scheduler event with the current state of an agent.

    `reason` explains why the agent is lost or draining. If `projects` is None, the agent is shared by all projects.
    """

    info: AgentInfo
    epoch: int
    is_up: bool
    is_draining: bool
    drain_until: int | None = None
    drain_phase: DrainPhase | None = None
    reason: str = ""
    projects: frozenset[str] | None = None
    once: SingleTaskState | None = None


class AgentRemoved(Frozen, kw_only=False):
    """Scheduler event: an agent was removed from the cluster."""

    agent_id: str


class QueueSettings(Frozen):
    """The settings of a queue: its priority, its limit on concurrent runs, and its strategy for choosing agents."""

    name: str
    priority: int = 0
    limit: int | None = None
    placing: PlacementStrategy = "spread"


class QueueChanged(Frozen, kw_only=False):
    """Scheduler event: the settings of a queue changed."""

    queue: QueueSettings


class QueueScopeChanged(Frozen, kw_only=False):
    """Scheduler event that sets whether a queue's limit on concurrent runs applies to each project separately.

    `is_by_project` is false until the cluster has turned on project isolation. The runs of all projects then share the
    limit.
    """

    is_by_project: bool


class ProjectChanged(Frozen):
    """Scheduler event: the quota of a project or its use of shared agents changed."""

    name: str
    quota: Quota
    uses_shared_agents: bool = True


class StorageUseChanged(Frozen, kw_only=False):
    """Scheduler event: the total size of a project's logs, artifacts and caches changed."""

    project: str
    stored_bytes: int
    untrusted_bytes: int = 0  # the part of `stored_bytes` that belongs to untrusted runs


Change = (
    TaskQueued
    | TaskUnqueued
    | RunReprioritised
    | AttemptPlaced
    | AttemptEnded
    | AttemptReturned
    | GangBound
    | RunActivated
    | RunParked
    | RunEnded
    | AgentChanged
    | AgentRemoved
    | QueueChanged
    | QueueScopeChanged
    | ProjectChanged
    | StorageUseChanged
)
