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
