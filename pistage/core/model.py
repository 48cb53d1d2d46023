"""States and their transitions, and values that describe runs, agents and attempts."""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from typing import Annotated, Final

from msgspec import Meta

from pistage.core.limits import LEASE_MAX_S
from pistage.core.plans.plan import FailureClass
from pistage.value import Frozen, field

COUNT_MAX: Final = 1 << 53
INSTANT_MAX: Final = 253_402_300_799_999  # the end of the year 9999, where Python's and RFC 3339's dates end
#: Milliseconds UTC, from another process.
Instant = Annotated[int, Meta(ge=0, le=INSTANT_MAX)]
#: A number from another process. It is exact in JSON and SQLite, and so are sums of such numbers.
Count = Annotated[int, Meta(ge=0, le=COUNT_MAX)]
#: So begins the refusal of an agent that is only short of disk space.
LOW_DISK: Final = "its disk is nearly full"


class State(StrEnum):
    """The state of a run, a task, an attempt or a step."""

    PENDING = "pending"  # waits for the tasks that it needs
    QUEUED = "queued"  # a task that waits for an agent; a run of which no task has started
    RUNNING = "running"
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    CANCELLED = "cancelled"
    LOST = "lost"
    SKIPPED = "skipped"

    @property
    def is_terminal(self) -> bool:
        return self in _TERMINAL


_TERMINAL = frozenset({State.SUCCEEDED, State.FAILED, State.CANCELLED, State.LOST, State.SKIPPED})

#: Every transition there is, for runs and tasks alike; what is absent is an error. `running -> queued` is a retry;
#: `pending -> succeeded` is the end of a matrix, with its last leg;
#: `succeeded` and its like never change again.
TRANSITIONS: Mapping[State, frozenset[State]] = {
    State.PENDING: frozenset({State.QUEUED, State.SUCCEEDED, State.SKIPPED, State.CANCELLED, State.FAILED}),
    State.QUEUED: frozenset({State.RUNNING, State.SUCCEEDED, State.SKIPPED, State.CANCELLED, State.FAILED}),
    State.RUNNING: frozenset({State.QUEUED, State.SUCCEEDED, State.FAILED, State.CANCELLED, State.LOST}),
    State.SUCCEEDED: frozenset(),
    State.FAILED: frozenset(),
    State.CANCELLED: frozenset(),
    State.LOST: frozenset(),
    State.SKIPPED: frozenset(),
}


def check_transition(subject: str, old: State, new: State) -> None:
    """Raise AssertionError, a bug of ours, unless the table allows `old` -> `new`."""
    if new not in TRANSITIONS[old]:
        raise AssertionError(f"{subject}: no transition {old} -> {new}")


class Feature(StrEnum):
    """What tasks may ask of an agent that those of the first release cannot do."""

    WORKSPACE = "workspace"  # containers with one /workspace
    OUTPUTS = "outputs"  # values for later tasks
    MATRIX = "matrix"  # legs, and what a definition says of failures and cleanup
    FILES = "files"  # artifacts, caches and reports
    PLUGINS = "plugins"  # the variables that images read which were made as plugins of other tools
    SECRETS = "secrets"
    KEPT_PASSWORDS = "kept_passwords"  # of registries, by the names of secrets
    VARIABLES = "variables"  # that steps hand to later ones
    INNER_SECRETS = "inner_secrets"  # inside a list or a mapping
    FACTS = "facts"  # the variables of a run's commit, and its address
    DATES = "dates"  # the variables of a logical date
    DAYS = "days"  # a logical date that differs from the date of its time
    HOLD = "hold"  # a failed step waits in its container
    CHECKOUT = "checkout"  # only with the program git
    SHELLS = "shells"  # only with `allow_shells`
    LFS = "lfs"  # only with git-lfs
    STEP_SHELL = "step_shell"  # the keys `shell` and `compat`
    HOST_SHELLS = "host_shells"  # only with `allow_host_shells`
    MANUAL = "manual"  # the facts of a manual run
    SERVICES = "services"  # their ports, users, volumes, secrets, resources and logs; `shm_size`
    REUSE = "reuse"  # it gives a task only what its key covers, and tells the ids of images
    PULLS = "pulls"  # it reports their progress
    TAGS = "tags"  # the key `pull`; it resolves tags, and reports their digests
    TRACES = "traces"  # it gives steps TRACEPARENT
    DATED_REUSE = "dated_reuse"  # it gives a task with `reuse` the logical date
    RECALLS = "recalls"  # it gives back attempts for which it has no place


class Trait(StrEnum):
    """What a task may ask for that some runtimes with images cannot give."""

    BINDS = "binds"  # directories of the agent's machine
    NETWORKS = "networks"  # between tasks
    SHARED_GPUS = "shared_gpus"  # containers that have the same GPU one after the other
    LIMITS = "limits"  # of processors or memory
    OTHER_USERS = "other_users"  # any user but root
    USERS = "users"  # root, a user by name, or several in one container
    SAME_PORTS = "same_ports"  # services that could not share one network


class HoldOutcome(StrEnum):
    """How the hold of a failed step ended. After any but the first, the step fails."""

    RESUMED = "resumed"
    FAILED = "failed"  # a person said so
    EXPIRED = "expired"
    DRAINED = "drained"  # its agent is drained, or stops
    STOPPED = "stopped"  # the attempt was cancelled or lost


class Starter(StrEnum):
    """What started a run."""

    API = "api"
    RETRY = "retry"
    SCHEDULE = "schedule"
    WEBHOOK = "webhook"
    RUN = "run"  # the end of another
    REPOSITORY = "repository"  # a push, a tag or a pull request


class Trigger(Frozen):
    """What started a run.

    `name` is that of the schedule, webhook or repository, or `name#42` of the run that ended. `nominal` is the time of
    the schedule that the run is for. `run_id` is the run that was retried or that ended. `depth` counts runs that
    started each other by their ends.
    """

    kind: Starter = Starter.API
    name: str = ""
    nominal: Instant | None = None
    run_id: str = ""
    depth: Count = 0


class Capacity(Frozen):
    """What an agent offers to tasks: thousandths of a core, bytes, devices, and the number of tasks at one time."""

    cpus_milli: Count
    memory_bytes: Count
    gpus: Count = 0
    slots: Count = 1


class AgentInfo(Frozen):
    """The description that an agent sends when it registers.

    `incarnation` is new at each start of the process, so that masters notice a restart.
    `runtimes` are names of `core.runtimes`, the preferred one first.
    """

    id: str
    name: str
    incarnation: str
    version: str
    runtimes: tuple[str, ...]
    capacity: Capacity
    labels: Mapping[str, str] = field(default_factory=dict)
    languages: tuple[str, ...] = ()  # languages of scripts that it can run without an image
    installs: tuple[str, ...] = ()  # those whose requirements it can install
    is_ephemeral: bool = False  # once lost, it does not come back
    features: tuple[str, ...] = ()  # names of `Feature`, and of features that only later versions know
    ignores_images: bool = False  # `dev` without an engine: steps run in a sandbox, and the run says so
    refuses_untrusted: bool = False  # it is kept free of untrusted runs
    refuses: tuple[str, ...] = ()  # names of each `Trait` that its runtime cannot give
    lease_s: Annotated[int, Meta(ge=0, le=LEASE_MAX_S)] = 0  # it needs a lease this long, if the masters' is shorter


class StreamEnd(Frozen):
    """The size of a finished stream of output in bytes, its SHA-256 in hex, and how many bytes are missing."""

    length: Count
    sha256: str
    missing: Count = 0


class Result(Frozen):
    """How an attempt or a step ended; `failure` is None exactly when the state is succeeded, cancelled or skipped."""

    state: State
    failure: FailureClass | None = None
    exit_code: Annotated[int, Meta(ge=-(1 << 31), lt=1 << 32)] | None = None
    reason: str = ""
