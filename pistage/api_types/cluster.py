"""Answers about masters, agents, queues and the sessions of browsers."""

from __future__ import annotations

from typing import Any, NotRequired, TypedDict

from pistage.api_types.runs import RunReference


class ClusterAnswer(TypedDict, total=False):
    """The masters of the cluster, and the status of the answering one."""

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
    command_version: int
    version: str
    loop_lag_ms: int
    cluster_keys: list[str]  # fingerprints of those that open the secrets
    is_open_without_tls: bool  # whether other machines can speak plain HTTP to this master
    is_disk_full: bool
    disk_free_bytes: int
    restore: UnconfirmedRestore | None
    projects: list[str]
    masters: list[MasterOfGroup]


class MasterOfGroup(TypedDict, total=False):
    """A master, as the answering one sees it."""

    id: str
    url: str | None
    role: str
    is_voter: bool
    version: str | None
    match_index: int | None
    last_heard_ms: float | None
    clock_offset_ms: float | None
    own: NotRequired[OwnState | None]  # with ?each=1; null if it does not answer


class OwnState(TypedDict, total=False):
    """What a master says of itself."""

    applied_index: int
    disk_free_bytes: int
    is_disk_full: bool


class Leader(TypedDict, total=False):
    """The new leader."""

    leader: str
    leader_url: str | None


class RemovedMaster(TypedDict, total=False):
    """A removed master, and the remaining ones."""

    removed: Member
    masters: list[MasterOfGroup]


class Member(TypedDict, total=False):
    """The id and URL of a master."""

    id: str
    url: str | None


class UnconfirmedRestore(TypedDict, total=False):
    """A restore or a recovery, of a state whose last change was at `state_at`."""

    at: str
    state_at: str
    is_trial: bool


class ConfirmedRestore(TypedDict):
    """Whether there was a restore to confirm."""

    is_new: bool


class TaskOnAgent(TypedDict, total=False):
    """A task that holds a slot of an agent."""

    project: str
    run: RunReference
    name: str
    started_at: str | None


class Agent(TypedDict, total=False):
    """An agent as the cluster knows it."""

    id: str
    name: str
    state: str
    reason: str
    is_connected: bool
    refusal: NotRequired[str]  # why it takes no work now, although it is connected
    is_draining: bool
    is_invited: bool  # it joined by an invitation, which can be revoked
    once: NotRequired[str | None]  # of a one-task agent: `fresh`, and `spent` from its first assignment on
    drain_until: str | None  # when its current work is stopped
    epoch: int
    version: str
    runtimes: list[str]
    languages: list[str]  # of scripts that run there without an image
    installs: list[str]  # the languages of which it installs requirements
    ignores_images: bool
    labels: dict[str, str]
    projects: NotRequired[list[str] | None]  # whose tasks alone it takes; null if it is shared
    capacity: dict[str, Any]
    used: dict[str, int]
    last_seen: str | None
    clock_offset_ms: int | None
    tasks: NotRequired[list[TaskOnAgent]]  # with ?tasks=1


class RemovedAgent(TypedDict, total=False):
    """A removed agent, and the attempts that it lost."""

    id: str
    name: str
    was_connected: bool
    attempts_lost: list[str]


class AgentToken(TypedDict):
    """A line with which new agents join."""

    line: str
    id: NotRequired[str]  # of the invitation, in lists
    agents: int  # how many may use it
    expires_at: str


class WaitingWork(TypedDict, total=False):
    """Tasks that wait only for a machine, with the sums of their reservations."""

    project: str
    agent: list[str]  # their label selectors
    agent_size: dict[str, int]  # the least `cpus_milli`, `memory_bytes` and `gpus` of an agent for one of them
    tasks: int
    agents: int  # the one-task agents that they need: tasks that share volumes or networks need one
    tasks_of_running_runs: int
    cpus_milli: int
    memory_bytes: int
    gpus: int


class FleetDemand(TypedDict, total=False):
    """All work that waits only for a machine."""

    tasks: int
    items: list[WaitingWork]


class ListedInvitation(TypedDict, total=False):
    """An invitation, without its secret. Of one that has long ended only `id` and `joined` are known."""

    id: str
    is_open: bool  # it lets an agent in
    owner: NotRequired[str]
    expires_at: NotRequired[str]
    ends_with_session: NotRequired[bool]  # a browser made it
    ends_with_token: NotRequired[str | None]  # the id of the user's token that made it
    agents: NotRequired[int]  # how many may use it
    agents_left: NotRequired[int]
    name: NotRequired[str | None]
    labels: NotRequired[dict[str, str]]
    projects: NotRequired[list[str] | None]  # to which its agents are given
    is_once: NotRequired[bool]  # its agents get one task each
    joined: list[dict[str, str]]  # id and name of the agents that are in by it


class RevokedInvitation(TypedDict, total=False):
    """An invitation that has ended, and the ids of the agents that were revoked with it."""

    id: str
    revoked: list[str]


class RevokedAgent(TypedDict, total=False):
    """An agent that is let in no more."""

    id: str
    name: str


class Queue(TypedDict, total=False):
    """A queue: its settings, and how many of its runs are running and waiting."""

    name: str
    priority: int
    limit: int | None
    placing: str
    allows_untrusted: bool  # the definitions of strangers may name it
    is_set: bool  # something was said about it
    running: int
    waiting: int


class ProjectRole(TypedDict, total=False):
    """A project that the caller sees, and the caller's role there; none in a public one of others."""

    name: str
    role: str | None
    is_public: bool


class BrowserSession(TypedDict, total=False):
    """Who the caller is, and until when: null by the cluster's token, and where nobody needs to log in.

    A login answers with the first three keys alone. `kind` is local, sso or service, and null for who is no user.
    `project` is that of requests which name none. `is_invited` is there, also after a login, while a session that began
    with an invitation has set no password.
    """

    owner: str
    expires_at: str | None
    needs_login: bool
    kind: NotRequired[str | None]
    credential: NotRequired[str]
    is_operator: NotRequired[bool]
    project: NotRequired[str]
    projects: NotRequired[list[ProjectRole]]
    is_invited: NotRequired[bool]


class LoginLink(TypedDict, total=False):
    """A link that logs in one browser. Where nobody needs to log in it has no end, and works as often as one likes."""

    url: str
    expires_at: str | None
    is_public_url: NotRequired[bool]  # it begins with the masters' `public_url`, not with a guess from the request
