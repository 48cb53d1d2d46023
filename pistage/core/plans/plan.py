"""The plan of a run: a definition with references resolved, parameters filled in and defaults set. It never changes.

A plan is a graph of tasks. A task is placed whole on one agent; its body is a tree of steps: sequences, and
parallel blocks where a `dep` expands to several groups. Every step names the context (the container) it runs in.
Durations are seconds, memory is bytes, CPU is thousandths of a core.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated, Final, Literal

from pistage.core import limits
from pistage.core.field_versions import Since
from pistage.core.notices import Notify
from pistage.core.plans.approvals import Approval
from pistage.core.plans.artifacts_and_caches import Artifact, Cache, FilesFrom, ReportPaths
from pistage.core.plans.captions import Caption
from pistage.core.plans.fingerprints import Fingerprint
from pistage.core.plans.git import Checkout, GitFacts
from pistage.core.plans.languages import Installer
from pistage.core.plans.reuse import Reuse
from pistage.core.plans.runtime_expressions import LateKind, LateValue, Matrix, Output
from pistage.core.plans.scheduled_time import ScheduledTime
from pistage.core.runtimes import PullPolicy
from pistage.core.values.structures import INSIDE
from pistage.value import Frozen, Hidden, Tagged, field, replace


class When(StrEnum):
    """When a step or a task runs, depending on the steps or tasks before it."""

    SUCCESS = "success"
    FAILURE = "failure"
    ALWAYS = "always"


class FailureClass(StrEnum):
    """Why an attempt did not succeed, as retries distinguish it."""

    FAILURE = "failure"  # a command ended with a code other than 0
    OOM = "oom"  # the kernel killed it for its memory limit
    TIMEOUT = "timeout"  # it exceeded its timeout; retried only if asked for
    PULL = "pull"  # its image could not be pulled
    LOST = "lost"  # the agent, the engine or the container disappeared
    REFUSED = "refused"  # the agent's policy forbids it; never retried


class Parameter(Frozen):
    """A parameter of a step, and where its value came from ("given to the run", "with beside dep", …)."""

    name: str
    value: str
    origin: str


class Resources(Frozen):
    """Resources that are reserved on the agent and limit the container; None means no limit."""

    cpus_milli: int | None = None
    memory_bytes: int | None = None
    gpus: int = 0


class Backoff(Frozen):
    """Wait before try n (from 0): min(initial * factor**n, max) seconds, times 1 ± jitter."""

    initial_s: float = 1.0
    factor: float = 2.0
    max_s: float = 60.0
    jitter: float = 0.1


class OnPartition(StrEnum):
    """What an agent does with running tasks when it has no contact to a master and its lease has expired."""

    KILL = "kill"  # stop them before they are started elsewhere
    CONTINUE = "continue"  # let them run; a task may then run twice at the same time, and one result counts


class Workspace(StrEnum):
    """Whether the containers of a task have one /workspace together."""

    SHARED = "shared"
    OWN = "own"  # each container has one of its own


class MemoryGrowth(Frozen):
    """After an attempt that ran out of memory, the next one gets `factor` times as much, up to `most` bytes."""

    factor: float
    most: int | None = None


class Retry(Frozen):
    """How often a task is retried after each class of failure; classes not listed are not retried."""

    limits: Mapping[FailureClass, int] = field(
        default_factory=lambda: {
            FailureClass.FAILURE: limits.RETRY_FAILURE_DEFAULT,
            FailureClass.OOM: limits.RETRY_FAILURE_DEFAULT,
            FailureClass.LOST: limits.RETRY_INFRASTRUCTURE_DEFAULT,
            FailureClass.PULL: limits.RETRY_INFRASTRUCTURE_DEFAULT,
        }
    )
    backoff: Backoff = Backoff()
    memory: MemoryGrowth | None = None


class Constraint(Frozen):
    """A constraint on an agent's labels: `gpu=true` (in), `zone in [a, b]` (in), `!spot` (absent), `ssd` (present)."""

    key: str
    operator: Literal["in", "not_in", "present", "absent"]
    values: tuple[str, ...] = ()


class RegistryAuth(Frozen):
    """Credentials for pulls. They are never logged or shown; `redacted` makes a copy of a plan without them."""

    username: Hidden[str] = ""
    password: Hidden[str] = ""
    server_address: str = ""


class Attachment(Frozen):
    """Connects a context to a network of the plan, under additional names."""

    network: str
    aliases: tuple[str, ...] = ()


class Mount(Frozen):
    """A volume of the plan (`volume`, its plan name) or a directory of the agent's host (`bind`) at `target`."""

    kind: Literal["volume", "bind"]
    source: str
    target: str
    is_read_only: bool = False


class HealthCheck(Frozen):
    """A shell command that succeeds once a service is ready."""

    command: str
    interval_s: float = 1.0
    retries: int = 30


class ServicePort(Frozen):
    """Steps reach the TCP port `target` of a service at localhost:`local`."""

    local: int
    target: int


class WorkspaceLink(Frozen):
    """A service has the path `source`, relative to the workspace of its task, read-only at `target`."""

    source: str
    target: str


class Service(Frozen):
    """A sidecar of a task: started before the first step, reachable as host `name`, removed after the last step."""

    name: str
    image: str
    command: tuple[str, ...] | None = None
    env: Mapping[str, str] = field(default_factory=dict)
    auth: RegistryAuth | None = None
    health: HealthCheck | None = None
    ports: Annotated[tuple[ServicePort, ...], Since(5)] = ()
    user: Annotated[str | None, Since(5)] = None
    mounts: Annotated[tuple[Mount, ...], Since(5)] = ()
    links: Annotated[tuple[WorkspaceLink, ...], Since(5)] = ()
    secrets: Annotated[tuple[StepSecret, ...], Since(5)] = ()
    # No `Resources`: older agents refuse a task with an unknown field that is not empty.
    cpus_milli: Annotated[int | None, Since(5)] = None
    memory_bytes: Annotated[int | None, Since(5)] = None
    shm_bytes: Annotated[int, Since(5)] = 0
    pull: Annotated[PullPolicy | None, Since(6)] = None

    @property
    def resources(self) -> Resources:
        return Resources(cpus_milli=self.cpus_milli, memory_bytes=self.memory_bytes)


class Context(Frozen):
    """A container for one or more steps. `id` is unique in its task: "c1", "c2", …

    `language` is set if the definition names no image. Then `image` is that of the language, or for `run` the masters'
    `default_image`. It is "" if there is none: an agent without containers must run the steps (see `Task.needs_image`).
    """

    id: str
    image: str
    language: str | None = None
    auth: RegistryAuth | None = None
    resources: Resources = Resources()
    networks: tuple[Attachment, ...] = ()
    mounts: tuple[Mount, ...] = ()
    shm_bytes: Annotated[int, Since(5)] = 0  # the size of /dev/shm; 0 for the default of the runtime
    pull: Annotated[PullPolicy | None, Since(6)] = None  # None for the agent's default


class Program(Frozen):
    """The code in the key `script:` of a document, for an interpreter. Shells and templates never process it.

    `command` runs a file in the context's image. An agent without images uses its own command for the `language`.
    """

    language: str
    text: str
    ending: str = ""  # of the file that the text is written to: ".py"
    command: tuple[str, ...] = ()
    args: tuple[str, ...] = ()
    stdin: str = ""  # its standard input, in base64
    requirements: tuple[str, ...] = ()
    installer: Installer | None = None  # of the requirements


def _is_inside(variable: str) -> bool:
    return INSIDE in variable


class StepSecret(Frozen):
    """A secret that a step gets, by name: as `variable`, or as a file whose path is there.

    `action` is the registered action whose text asks for it; "" for the run's own text, and for an action that is not
    isolated from its caller: then `shared` says what the two share. `is_exposed`: who made the run mounted something of
    their own, or named the secret in a parameter.
    """

    variable: Annotated[str, Since(4, _is_inside)]
    name: str
    is_file: bool = False
    action: str = ""
    is_exposed: bool = False
    shared: str = ""


#: Failures after which a step is retried in its container by default.
RETRIED_DEFAULT: Final = (FailureClass.FAILURE, FailureClass.OOM)


class Compat(StrEnum):
    """A CI system whose variables and default shell a step gets; see `core.plans.compat`."""

    GITHUB = "github"
    GITLAB = "gitlab"


class Step(Tagged, tag="step"):
    """One command of a task.

    It has either `script` (the key `run:` of a document, for /bin/sh -e), or `program` (its key `script:`), or
    `command` and `entrypoint`.

    With the last, None stands for the entrypoint or command of the image. `id` is unique in the task: "1", "2", … in
    the order of the document. Variables that begin with PISTAGE_ are not in `env`; `environment_of` adds those of
    parameters.
    """

    id: str
    name: str
    context: str
    script: str | None = None
    program: Program | None = None
    entrypoint: tuple[str, ...] | None = None
    command: tuple[str, ...] | None = None
    env: Mapping[str, str] = field(default_factory=dict)
    parameters: tuple[Parameter, ...] = ()
    shares_parameters: bool = False  # it also has the parameters of its task; see `core.shared_parameters`
    workdir: str = "/workspace"
    user: str | None = None
    timeout_s: float | None = None
    when: When = When.SUCCESS
    skip_reason: str | None = None  # set if its `when` condition is false: the step is skipped for this reason
    is_async: bool = False
    retries: int = 0  # `on: retry`, in the same container
    retried: Annotated[tuple[FailureClass, ...], Since(2)] = (
        RETRIED_DEFAULT  # the failures that are retried; `timeout_s` is for each try
    )
    reentry: tuple[str, ...] = ()  # `on: reentry`, scripts that run in the container before each retry
    failed: tuple[str, ...] = ()  # `on: failed`, scripts that run once after the last failure
    action: str | None = None  # the action that the step comes from, for people
    may_fail: Annotated[bool, Since(2)] = False  # the steps after it go on as if it had succeeded
    cache: Annotated[Cache | None, Since(2)] = None
    is_plugin: Annotated[bool, Since(2)] = (
        False  # it has `settings`, so it gets the variables that plugins of other tools read
    )
    secrets: Annotated[tuple[StepSecret, ...], Since(2)] = ()
    shell: Annotated[tuple[str, ...], Since(5)] = ()  # the command that reads a file with `script`, instead of /bin/sh
    compat: Annotated[Compat | None, Since(5)] = None


class Block(Tagged):
    """Steps in order (`sequence`) or branches in parallel. The next step does not wait for an async block."""

    name: str = ""
    children: tuple[Node, ...]
    when: When = When.SUCCESS
    is_async: bool = False
    may_fail: Annotated[bool, Since(2)] = False  # what comes after it goes on as if it had succeeded

    @property
    def allows_failures(self) -> bool:
        """Whether something in it may fail."""
        return any(one.may_fail or (isinstance(one, Block) and one.allows_failures) for one in self.children)

    @property
    def cleans_up(self) -> bool:
        """Whether a step in it runs even after a failure or a cancel."""
        return any(one.when is When.ALWAYS or (isinstance(one, Block) and one.cleans_up) for one in self.children)

    def steps(self) -> Iterator[Step]:
        """Every step below it, in the order of the document."""
        for child in self.children:
            match child:
                case Step():
                    yield child
                case Block():
                    yield from child.steps()


class SequenceBlock(Block, tag="sequence"):
    """Steps in order."""


class ParallelBlock(Block, tag="parallel"):
    """Branches in parallel."""


if TYPE_CHECKING:
    AnyBlock = Block
else:  # msgspec reads no subclass that the type does not name
    AnyBlock = SequenceBlock | ParallelBlock
Node = Step | AnyBlock


class Task(Frozen):
    """A unit that runs on one agent. `needs` are names of tasks; tasks with the same `gang` must share an agent."""

    name: str
    body: AnyBlock
    contexts: tuple[Context, ...]
    needs: tuple[str, ...] = ()
    when: When = When.SUCCESS
    skip_reason: str | None = None
    services: tuple[Service, ...] = ()
    parameters: Annotated[tuple[Parameter, ...], Since(2)] = ()  # those that its steps share
    constraints: tuple[Constraint, ...] = ()
    resources: Resources = Resources()  # the reservation: the most that its contexts need at one time
    retry: Retry = Retry()
    timeout_s: float = limits.TASK_TIMEOUT_DEFAULT_S
    queue_timeout_s: float | None = None  # how long it may wait for an agent each time it is queued
    cleanup_s: Annotated[float, Since(2)] = limits.CLEANUP_S  # how long it may clean up after a cancel or its timeout
    on_partition: OnPartition = OnPartition.KILL
    gang: str | None = None
    shares_workspace: Annotated[bool, Since(2)] = False  # all its containers have the same /workspace
    outputs: Annotated[tuple[Output, ...], Since(2)] = ()
    late: Annotated[tuple[LateValue, ...], Since(2)] = ()
    matrix: Annotated[Matrix | None, Since(2)] = None  # it never runs itself, but each of its legs does
    may_fail: Annotated[bool, Since(2)] = False  # its failure does not fail the run, nor hold up others
    artifacts: Annotated[tuple[Artifact, ...], Since(2)] = ()
    files: Annotated[tuple[FilesFrom, ...], Since(2)] = ()
    reports: Annotated[ReportPaths | None, Since(2)] = None
    approval: Annotated[Approval | None, Since(4)] = None  # it waits for a person before it is queued
    deploys: Annotated[str | None, Since(5)] = None  # an environment, whose lock it takes before it is queued
    reuse: Annotated[Reuse | None, Since(5)] = None  # the leader looks for an earlier result before it is queued
    refusal: Annotated[str, Since(6)] = ""  # it fails for this reason instead of being queued
    checkout: Checkout | None = None  # only in a plan that has `git`
    names_env: Annotated[bool, Since(4)] = False  # one of its steps names $PISTAGE_ENV
    hold_s: Annotated[int, Since(4)] = (
        0  # for how long a step that fails is held; set by who starts the run, never by a definition
    )

    @property
    def hands_on_variables(self) -> bool:
        """Whether its steps have $PISTAGE_ENV. Scripts of a checkout may use that, and no plan shows them."""
        return self.names_env or self.checkout is not None

    @property
    def containers(self) -> tuple[Context | Service, ...]:
        """Those of its steps, and its services."""
        return (*self.contexts, *self.services)

    @property
    def images(self) -> tuple[str, ...]:
        """The names of the images of its steps and services, each once."""
        return tuple(dict.fromkeys(one.image for one in self.containers if one.image))

    def steps(self) -> Iterator[Step]:
        """Every step, in the order of the document."""
        return self.body.steps()

    def secret_uses(self) -> Iterator[StepSecret]:
        """The secrets of the steps that are not skipped, and of the services."""
        yield from (use for step in self.steps() if step.skip_reason is None for use in step.secrets)
        yield from (use for service in self.services for use in service.secrets)

    def steps_in(self, context: Context) -> list[Step]:
        """The steps that run in `context`."""
        return [step for step in self.steps() if step.context == context.id]

    def first_step(self) -> Step:
        """The first step that is not skipped, or else the first of all."""
        return min(self.steps(), key=lambda step: step.skip_reason is not None)

    def context_of(self, step: Step) -> Context:
        """The context that `step` runs in."""
        return next(context for context in self.contexts if context.id == step.context)

    def needs_image(self, context: Context) -> bool:
        """Whether the context needs its image. A language's image is not needed if only scripts run in it."""
        is_by_language = context.language is not None
        return bool(context.image) and not (
            is_by_language and all(step.program is not None for step in self.steps_in(context))
        )

    def credentials(self) -> tuple[str, ...]:
        """The secrets in the task, which must be masked: passwords of registries."""
        auths = (one.auth for one in self.containers)
        return tuple(dict.fromkeys(auth.password for auth in auths if auth is not None and auth.password))

    def is_shared(self, context: Context) -> bool:
        """Whether the container outlives a command, because several commands run in it, or may after a hold."""
        steps = self.steps_in(context)
        return len(steps) > 1 or bool(self.hold_s) or any(step.retries or step.reentry or step.failed for step in steps)


class Network(Frozen):
    """A network that is created for the run under a unique name. With `is_external` an existing one called `name`."""

    name: str
    driver: str = "bridge"
    is_external: bool = False


class Volume(Frozen):
    """A volume that is created for the run under a unique name. With `is_external` an existing one called `name`."""

    name: str
    driver: str = "local"
    is_external: bool = False


class Pin(Frozen):
    """An action used in the plan, identified by the SHA-256 of its text."""

    name: str
    version: int  # 0 for a predefined action
    sha256: str
    is_predefined: bool = False


class Overflow(StrEnum):
    """What happens when a run is submitted while its group is full."""

    QUEUE = "queue"  # it waits
    CANCEL_OLD = "cancel-old"  # the oldest runs of the group are cancelled until there is room
    REFUSE = "refuse"  # the submission is refused


class Concurrency(Frozen):
    """At most `limit` runs of the group run at one time. Groups belong to a project."""

    group: str
    limit: int = 1
    overflow: Overflow = Overflow.QUEUE


class PlanWarning(Frozen):
    """A warning about the document of a plan. The fields are those of `Finding`."""

    code: str
    message: str
    hint: str | None = None
    path: str = ""
    line: int = 0
    column: int = 0
    action: str | None = None


class Plan(Frozen):
    """What a run executes. Plans with the same content have the same JSON and the same hash.

    With a `refusal` there are no tasks. A trigger submitted a definition that cannot be planned, and since nobody waits
    for the error, a failed run is made of it, with notices like those for any failure.
    """

    name: str
    dialect: Literal["pistages", "pipeline"]
    tasks: tuple[Task, ...]
    networks: tuple[Network, ...] = ()
    volumes: tuple[Volume, ...] = ()
    pins: tuple[Pin, ...] = ()
    start_node: str | None = None
    priority: int = 0
    queue: str = "default"
    concurrency: Concurrency | None = None
    notify: tuple[Notify, ...] = ()  # receivers of notices about its end
    refusal: Annotated[str, Since(2)] = ""
    git: Annotated[GitFacts | None, Since(4)] = None  # if it was made from a commit
    fingerprints: Annotated[tuple[Fingerprint, ...], Since(5)] = ()  # if its file has `paths`
    caption: Annotated[Caption | None, Since(5)] = None
    scheduled: Annotated[ScheduledTime | None, Since(5)] = None
    only: Annotated[tuple[str, ...], Since(5)] = ()  # the tasks and legs that a partial run was started for
    warnings: Annotated[tuple[PlanWarning, ...], Since(6)] = ()
    must_run_steps: Annotated[bool, Since(6)] = False  # a local run fails if no step runs and nothing is reused

    @property
    def is_backfill(self) -> bool:
        return self.scheduled is not None and self.scheduled.is_backfill

    @property
    def selected_steps(self) -> frozenset[tuple[object, ...]]:
        """The steps that no condition leaves out, each with its command and with what decides later whether it runs.

        Those of tasks that `paths` skips are among them.
        """
        found: set[tuple[object, ...]] = set()
        for task in self.tasks:
            late = [(one.at, one.text) for one in task.late if one.kind in {LateKind.WHEN, LateKind.MATRIX}]
            about = (task.name, task.matrix, repr(late))  # these have mappings, which cannot be hashed
            steps = (step for step in task.steps() if step.skip_reason is None)
            found |= {(about, one.id, one.script, one.command, one.program and one.program.text) for one in steps}
        return frozenset(found)

    def refused(self, refusal: str) -> Plan:
        """The plan of a run that fails for this reason, in place of this one."""
        bare = Plan(name=self.name, dialect=self.dialect, tasks=(), notify=self.notify, refusal=refusal, git=self.git)
        return replace(bare, caption=self.caption)

    def for_time(self, time: ScheduledTime | None) -> Plan:
        """The plan with this logical date.

        The run of a backfill is below every priority of other runs, displaces none, and proves nothing for `paths`.
        """
        if time is None or not time.is_backfill:
            return replace(self, scheduled=time)
        if task := next((one for one in self.tasks if one.deploys and one.skip_reason is None), None):
            problem = f"a run for a past date cannot deploy: task {task.name!r} would replace what is in {task.deploys}"
            return self.refused(f"{problem}; move it to a pipeline that backfills do not start").for_time(time)
        group = self.concurrency and replace(self.concurrency, overflow=Overflow.QUEUE)
        return replace(self, scheduled=time, priority=-limits.PRIORITY_MAX, concurrency=group, fingerprints=())

    def task_of(self, name: str) -> Task:
        """The task called `name`; KeyError if there is none."""
        for task in self.tasks:
            if task.name == name:
                return task
        raise KeyError(name)
