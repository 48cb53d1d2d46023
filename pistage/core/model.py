"""The core data model: the states of runs and tasks with their transitions, and descriptions of triggers, agents and
results.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from typing import Annotated, Final

from msgspec import Meta

from pistage.core.limits import LEASE_MAX_S
from pistage.core.plans.plan import FailureClass
from pistage.value import Frozen, field

COUNT_MAX: Final = 1 << 53
INSTANT_MAX: Final = 253_402_300_799_999  # the end of the year 9999, the last date in Python and in RFC 3339
#: A timestamp in milliseconds UTC that comes from another process, and is therefore range-checked.
Instant = Annotated[int, Meta(ge=0, le=INSTANT_MAX)]
#: A number that comes from another process. The limit keeps it, and sums of such numbers, exact in JSON and SQLite.
Count = Annotated[int, Meta(ge=0, le=COUNT_MAX)]


class State(StrEnum):
    """The state of a run, a task, an attempt or a step."""

    PENDING = "pending"  # waiting for the tasks that it depends on
    QUEUED = "queued"  # a task that is waiting for an agent, or a run in which no task has started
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

#: The allowed state transitions of runs and tasks; any other transition is a bug. `running -> queued` is a retry.
#: `pending -> succeeded` happens to a matrix when its last job finishes. `running -> pending` is a probe that must
#: wait. Terminal states never change.
TRANSITIONS: Mapping[State, frozenset[State]] = {
    State.PENDING: frozenset({State.QUEUED, State.SUCCEEDED, State.SKIPPED, State.CANCELLED, State.FAILED}),
    State.QUEUED: frozenset({State.RUNNING, State.SUCCEEDED, State.SKIPPED, State.CANCELLED, State.FAILED}),
    State.RUNNING: frozenset({State.PENDING, State.QUEUED, State.SUCCEEDED, State.FAILED, State.CANCELLED, State.LOST}),
    State.SUCCEEDED: frozenset(),
    State.FAILED: frozenset(),
    State.CANCELLED: frozenset(),
    State.LOST: frozenset(),
    State.SKIPPED: frozenset(),
}


def check_transition(subject: str, old: State, new: State) -> None:
    """Check that a run, task or attempt may change from the state `old` to `new`, according to `TRANSITIONS`.

    If not, raise `AssertionError`, which indicates a bug in Pistage. `subject` names the object in the message.
    """
    if new not in TRANSITIONS[old]:
        raise AssertionError(f"{subject}: no transition {old} -> {new}")


class Feature(StrEnum):
    """An optional agent capability that was added after the first release.

    Agents advertise features, and tasks require them.
    """

    WORKSPACE = "workspace"  # containers share one /workspace
    OUTPUTS = "outputs"  # values that are passed to later tasks
    MATRIX = "matrix"  # matrix jobs, and the pipeline keys for failure handling and cleanup
    FILES = "files"  # artifacts, caches and reports
    ORIGINAL_PATHS = "original_paths"  # `files` as a list; an older agent would keep the files' old times
    PLUGINS = "plugins"  # the variables that plugin images of other CI tools read
    SECRETS = "secrets"
    KEPT_PASSWORDS = "kept_passwords"  # registry passwords that are referenced by secret name
    VARIABLES = "variables"  # variables that a step passes to later steps
    INNER_SECRETS = "inner_secrets"  # secrets inside a list or a mapping
    FACTS = "facts"  # variables with the Git context and the URL of a run
    DATES = "dates"  # variables with the logical date
    DAYS = "days"  # a logical date that differs from the date of the scheduled time
    HOLD = "hold"  # a failed step can be paused in its container
    CHECKOUT = "checkout"  # requires git to be installed
    SHELLS = "shells"  # requires the setting `allow_shells`
    LFS = "lfs"  # requires git-lfs to be installed
    STEP_SHELL = "step_shell"  # the keys `shell` and `compat`
    HOST_SHELLS = "host_shells"  # requires the setting `allow_host_shells`
    MANUAL = "manual"  # the Git context of a manual run
    SERVICES = "services"  # ports, users, volumes, secrets, resources and logs of services; `shm_size`
    REUSE = "reuse"  # the agent gives a task only the inputs that its reuse key covers, and reports image IDs
    PULLS = "pulls"  # reports the progress of image pulls
    TAGS = "tags"  # the key `pull`; resolves image tags and reports their digests
    TRACES = "traces"  # sets TRACEPARENT in steps
    DATED_REUSE = "dated_reuse"  # passes the logical date to a task with `reuse`
    RECALLS = "recalls"  # the agent gives back attempts for which it has no capacity
    TRUST = "trust"  # the agent is told whether a run is trusted
    SPLIT = "split"  # the key `split`
    CLOSED = "closed"  # the Git context of a run for a closed pull request, and the key `retires`
    MASKS_AND_SUMMARIES = "masks_and_summaries"  # `::add-mask::` and $PISTAGE_SUMMARY
    STRICT_FILES = "strict_files"  # `reports.strict`, `cache.fallback` and $PISTAGE_SPLIT_RELATIVE
    STORED_CHECKOUTS = "stored_checkouts"  # stores the checkouts of deployments, and restores them for rollbacks
    STORED_IMAGES = "stored_images"  # stores built images and their layers on the masters, and fetches them
    PUSH_KEYS = "push_keys"  # decodes `publish`, also in a skipped step, and masks a login's `from_env`
    VOLUME_CHECKS = "volume_checks"  # checks that the volumes of earlier tasks still exist
    JOB_FILES = "job_files"  # detects conflicts between the files of matrix jobs, and restores outer links
    RELEASE_0_7 = "release_0_7"  # `StoredFiles.alias` and `is_foreign`, and `Assign.is_probe`
    STEP_ARTIFACTS = "step_artifacts"  # `step` of artifacts and caches
    KEPT_TIMES = "kept_times"  # `touch: false` of artifacts
    ITEM_STORAGE = "item_storage"  # separate volumes and networks for the items that a call makes during the run
    TOOLS = "tools"  # the key `tools`
    BUILD = "build"  # requires the setting `allow_build`
    UNTRUSTED_BUILD = "untrusted_build"  # requires the setting `allow_untrusted_build`
    DOCKER = "docker"  # requires the setting `allow_docker`
    UNTRUSTED_DOCKER = "untrusted_docker"  # requires the setting `allow_untrusted_docker`


class Trait(StrEnum):
    """A capability, such as bind mounts or CPU limits, that a task may need and that some runtimes cannot provide."""

    BINDS = "binds"  # bind mounts of directories on the agent's machine
    NETWORKS = "networks"  # networks between tasks
    SHARED_GPUS = "shared_gpus"  # several containers use the same GPU in turn
    LIMITS = "limits"  # CPU or memory limits
    OTHER_USERS = "other_users"  # any user other than root
    USERS = "users"  # root, a user given by name, or several users in one container
    PRIVATE_ENGINE = "private_engine"  # the privileged container that `build` and `docker: true` need
    SAME_PORTS = "same_ports"  # services whose ports would conflict in a shared network namespace


class HoldOutcome(StrEnum):
    """How the debugging pause ("hold") of a failed step ended. With every outcome except `RESUMED`, the step fails."""

    RESUMED = "resumed"
    FAILED = "failed"  # a user chose to fail the step
    EXPIRED = "expired"
    DRAINED = "drained"  # the agent is draining or shutting down
    STOPPED = "stopped"  # the attempt was cancelled or lost


class Starter(StrEnum):
    """The kind of trigger that started a run."""

    API = "api"
    RETRY = "retry"
    SCHEDULE = "schedule"
    WEBHOOK = "webhook"
    RUN = "run"  # another run finished
    REPOSITORY = "repository"  # a push, a tag or a pull request


class Trigger(Frozen):
    """The trigger that started a run.

    `name` is the name of the schedule, webhook or repository, or the title (`name#42`) of the upstream run. `nominal`
    is the scheduled time that the run is for. `run_id` identifies the retried run or the upstream run. `depth` is the
    run's position in a chain of `after` triggers.
    """

    kind: Starter = Starter.API
    name: str = ""
    nominal: Instant | None = None
    run_id: str = ""
    depth: Count = 0


class Capacity(Frozen):
    """The resources that an agent offers: CPU in thousandths of a core, memory in bytes, GPUs, and concurrent tasks."""

    cpus_milli: Count
    memory_bytes: Count
    gpus: Count = 0
    slots: Count = 1


class AgentInfo(Frozen):
    """The description of itself that an agent sends when it registers.

    `incarnation` changes each time the process starts, so that masters notice a restart. `runtimes` holds names from
    `core.runtimes`, with the preferred runtime first.
    """

    id: str
    name: str
    incarnation: str
    version: str
    runtimes: tuple[str, ...]
    capacity: Capacity
    labels: Mapping[str, str] = field(default_factory=dict)
    languages: tuple[str, ...] = ()  # script languages that the agent can run without an image
    installs: tuple[str, ...] = ()  # script languages for which the agent can install packages
    is_ephemeral: bool = False  # the agent does not come back after it is lost
    features: tuple[str, ...] = ()  # values of `Feature`, possibly including some that only later versions know
    # `pistage dev` without a container engine: steps run in a sandbox, and the run gets a note.
    ignores_images: bool = False
    refuses_untrusted: bool = False  # the agent does not accept untrusted runs
    refuses: tuple[str, ...] = ()  # values of `Trait` that the agent's runtime cannot provide
    # Minimum lease that the agent needs; applies if the masters' lease is shorter.
    lease_s: Annotated[int, Meta(ge=0, le=LEASE_MAX_S)] = 0


class StreamEnd(Frozen):
    """The summary of a finished log stream: its size in bytes, its hex SHA-256, and the number of missing bytes."""

    length: Count
    sha256: str
    missing: Count = 0


class Result(Frozen):
    """The result of an attempt or a step.

    `failure` is None if and only if the state is succeeded, cancelled or skipped.
    """

    state: State
    failure: FailureClass | None = None
    exit_code: Annotated[int, Meta(ge=-(1 << 31), lt=1 << 32)] | None = None
    reason: str = ""
