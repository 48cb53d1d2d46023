"""API response types for masters, agents, join tokens, queues and browser sessions."""

from typing import Any, NotRequired, TypedDict

from pistage.api_types.runs import RunReference


class DiskUsage(TypedDict, total=False):
    """What uses the space in one master's data directory."""

    # Keys: state, state_free_pages, raft_log, logs, artifacts_and_caches, mirrors, snapshots, other.
    used_bytes: dict[str, int]
    estimated: list[str]  # the keys of `used_bytes` that were extrapolated from a sample
    total_bytes: int  # the size of the file system
    measured_at: str | None


class FailingDestination(TypedDict):
    """A repository, notification channel or service for which a master's latest request failed."""

    project: str  # "" if it serves the whole cluster
    name: str
    problem: str


class UnconfirmedRestore(TypedDict, total=False):
    """A restore or recovery that a cluster administrator has not confirmed yet.

    `state_at` is the time of the last change in the restored state.
    """

    at: str
    state_at: str
    is_trial: bool


class OwnState(TypedDict, total=False):
    """The replication progress and disk status that a master reports about itself."""

    applied_index: int
    catching_up: str | None
    disk_free_bytes: int
    is_disk_full: bool
    disk_usage: NotRequired[DiskUsage | None]
    outgoing: NotRequired[dict[str, list[FailingDestination]]]


class MasterOfGroup(TypedDict, total=False):
    """The status of a master in the cluster, as seen by the master that responded."""

    id: str
    url: str | None
    role: str
    is_voter: bool
    version: str | None
    match_index: int | None
    last_heard_ms: float | None
    clock_offset_ms: float | None
    own: NotRequired[OwnState | None]  # present with ?each=1; null if the master does not respond


class ClusterAnswer(TypedDict, total=False):
    """The list of masters in the cluster, and the status of the master that responded."""

    cluster_id: str
    group_id: str
    node: str
    role: str
    leader: str | None
    leader_url: str | None
    term: int
    last_index: int
    last_term: int
    applied_index: int
    digest: str
    command_version: int  # the version of the Raft commands, which decides which features are available
    version: str
    loop_lag_ms: int
    cluster_keys: list[str]  # fingerprints of the cluster keys that decrypt secrets
    is_open_without_tls: bool  # whether other machines can reach this master over plain HTTP
    catching_up: str | None  # the progress of the snapshot that this master is fetching
    is_disk_full: bool
    disk_free_bytes: int
    disk_usage: NotRequired[DiskUsage | None]  # with ?disk=1, for cluster administrators; null until it is measured
    runs_to_compact: NotRequired[int]  # finished runs that wait for history compaction; present with `disk_usage`
    # The failing destinations of each background worker on this master. The keys name the workers: repositories,
    # statuses, notifications, archive, traces or vault.
    outgoing: NotRequired[dict[str, list[FailingDestination]]]  # present with `disk_usage`
    backup_at: NotRequired[str | None]  # when the last complete backup ended; present with `disk_usage`
    restore: UnconfirmedRestore | None
    projects: list[str]
    masters: list[MasterOfGroup]


class Leader(TypedDict, total=False):
    """The master that is the leader after a leadership transfer."""

    leader: str
    leader_url: str | None


class Member(TypedDict, total=False):
    """The id and URL of a master."""

    id: str
    url: str | None


class RemovedMaster(TypedDict, total=False):
    """The master that was removed from the cluster, and the remaining masters."""

    removed: Member
    masters: list[MasterOfGroup]


class ConfirmedRestore(TypedDict):
    """The result of confirming a restore. `is_new` is false if there was no restore to confirm."""

    is_new: bool


class PendingSnapshot(TypedDict):
    """The progress of a snapshot that a master is creating. `total_bytes` is an estimate."""

    done_bytes: int
    total_bytes: int


class TaskOnAgent(TypedDict, total=False):
    """A task that occupies a slot on an agent."""

    project: str
    run: RunReference
    name: str
    started_at: str | None


class Agent(TypedDict, total=False):
    """An agent's status, capabilities and resource usage, as recorded by the cluster."""

    id: str
    name: str
    state: str
    reason: str
    is_connected: bool
    refusal: NotRequired[str]  # why the agent accepts no work although it is connected
    is_draining: bool
    is_idle: NotRequired[bool]  # it runs no task, and no unfinished task needs its volumes or networks
    is_invited: bool  # the agent joined with a join token, so its access can be revoked
    # Only for an agent that runs a single task: `fresh` until it is assigned the task, then `spent`.
    once: NotRequired[str | None]
    drain_until: str | None  # when the agent's running tasks will be stopped
    epoch: int  # grows whenever the agent restarts, or returns after it was lost
    version: str
    runtimes: list[str]
    languages: list[str]  # script languages that the agent runs without an image
    installs: list[str]  # languages for which the agent installs requirements
    ignores_images: bool
    labels: dict[str, str]
    projects: NotRequired[list[str] | None]  # the projects that the agent is dedicated to; null if it is shared
    capacity: dict[str, Any]
    used: dict[str, int]
    last_seen: str | None
    clock_offset_ms: int | None
    tasks: NotRequired[list[TaskOnAgent]]  # present with ?tasks=1


class RemovedAgent(TypedDict, total=False):
    """An agent that was removed, and the attempts that were lost as a result."""

    id: str
    name: str
    was_connected: bool
    attempts_lost: list[str]


class AgentToken(TypedDict):
    """A join token with which new agents join the cluster. The field `line` holds the token's text."""

    line: str
    id: NotRequired[str]  # identifies the join token in lists
    agents: int  # how many agents may use the token
    expires_at: str


class WaitingWork(TypedDict, total=False):
    """A group of tasks that are waiting only for an agent, with their total resource reservations."""

    project: str
    agent: list[str]  # the tasks' label selectors
    # Minimum `cpus_milli`, `memory_bytes` and `gpus` that an agent needs for one of the tasks.
    agent_size: dict[str, int]
    tasks: int
    agents: int  # number of one-task agents needed; tasks that share volumes or networks need only one
    tasks_of_running_runs: int
    cpus_milli: int
    memory_bytes: int
    gpus: int


class FleetDemand(TypedDict, total=False):
    """The demand for agents, for autoscaling: all tasks that are waiting only for an agent."""

    tasks: int
    items: list[WaitingWork]


class ListedInvitation(TypedDict, total=False):
    """A join token, without its secret.

    If the token has been invalid for a long time, only `id` and `joined` are known.
    """

    id: str
    is_open: bool  # an agent can still join with this token
    owner: NotRequired[str]
    expires_at: NotRequired[str]
    ends_with_session: NotRequired[bool]  # created in a browser session, and expires with it
    ends_with_token: NotRequired[str | None]  # id of the API token that created this join token
    agents: NotRequired[int]  # how many agents may use the token
    agents_left: NotRequired[int]
    name: NotRequired[str | None]
    labels: NotRequired[dict[str, str]]
    projects: NotRequired[list[str] | None]  # the projects that its agents are dedicated to
    is_once: NotRequired[bool]  # each of its agents runs only one task
    joined: list[dict[str, str]]  # id and name of each agent that joined with this token


class RevokedInvitation(TypedDict, total=False):
    """A revoked join token, and the ids of the agents that were revoked with it."""

    id: str
    revoked: list[str]


class RevokedAgent(TypedDict, total=False):
    """An agent whose access to the cluster was revoked."""

    id: str
    name: str


class Queue(TypedDict, total=False):
    """A queue: its settings, and how many of its runs are running and waiting."""

    name: str
    priority: int
    limit: int | None
    placing: str  # the strategy for choosing agents, such as `spread`
    allows_untrusted: bool  # pipeline files of external contributors may use this queue
    is_set: bool  # the queue was configured explicitly
    running: int
    waiting: int


class ProjectRole(TypedDict, total=False):
    """A project that is visible to the caller, and the caller's role in it.

    `role` is null in a public project where the caller is not a member.
    """

    name: str
    role: str | None
    is_public: bool


class BrowserSession(TypedDict, total=False):
    """The response that describes who the caller is and when their session expires.

    `expires_at` is null for the cluster token and for clusters that require no login. `kind` is the type of account
    (local, sso or service), or null if the caller is not a user. `project` is the default project for requests that
    specify none. `is_invited` is present while a user who arrived through an invitation link has not set a password.

    The response to a login has only `owner`, `expires_at`, `needs_login` and, if it applies, `is_invited`.
    """

    owner: str
    expires_at: str | None
    needs_login: bool
    kind: NotRequired[str | None]
    credential: NotRequired[str]  # for display: "token 1f2e…", "session 9a8b…", "cluster token" or "none"
    is_operator: NotRequired[bool]
    project: NotRequired[str]
    projects: NotRequired[list[ProjectRole]]
    is_invited: NotRequired[bool]


class LoginLink(TypedDict, total=False):
    """A single-use link that logs in a browser.

    If the cluster requires no login, the link is reusable and never expires.
    """

    url: str
    expires_at: str | None
    is_public_url: NotRequired[bool]  # the URL is based on the `public_url` setting, not guessed from the request
