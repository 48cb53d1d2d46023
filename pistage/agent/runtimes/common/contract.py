"""The interfaces of every runtime (`Runtime`, `Executor`, `RunningCommand`), and their errors and values.

A runtime, such as Docker, creates one `Executor` for each attempt, which is one execution of a task. The executor
starts the commands of the task's steps, and returns a `RunningCommand` for each. A `Context` describes one container
in which steps run. The journal is the agent's record on disk, from which it resumes attempts after a restart.

The step supervisor is a small static program of Pistage that runs alongside the steps in a container.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol, runtime_checkable

from pistage.agent.capacity import MachineSize
from pistage.agent.gpus import Gpu, GpuPool
from pistage.agent.runtimes.common.file_trees import FileTree, display_path
from pistage.agent.runtimes.common.pulls import AttemptPulls
from pistage.core import limits
from pistage.core.model import Capacity, Trait
from pistage.core.plans.plan import Context, FailureClass, Program, Step, StepSecret
from pistage.core.usage import StepUsage
from pistage.value import Frozen, Hidden, field
from pistage.wire import Assign
from pistage.wire.secrets import RegistryLogin

#: How to set `bind_paths` for local runs, quoted in the error messages that mention the setting.
SETS_BIND_PATHS = "`pistage dev --bind-paths DIR`, or PISTAGE_BIND_PATHS without a server"
#: The path at which steps, services and package installers find the agent's CA bundle.
CA_BUNDLE = "/pistage/ca-bundle.pem"
#: A placeholder secret. It marks a step or service that gets a password from the step defaults in the agent's own
#: settings. The agent never requests this secret from the masters.
AGENT_PASSWORD = StepSecret(name="step_defaults", variable="")
STDOUT = 1
STDERR = 2
#: Errors that indicate a resource shortage on this machine. The attempt counts as lost rather than failed, since it may
#: succeed elsewhere or later.
SHORTAGE_ERRNOS = frozenset(
    {errno.ENOSPC, errno.EDQUOT, errno.ENOMEM, errno.EAGAIN, errno.EMFILE, errno.ENFILE, errno.EIO, errno.EROFS}
)

#: Fetches the credentials that the masters store for a registry, on behalf of an attempt. Returns None if they were
#: deleted, and raises PistageError if access is denied.
FetchLogin = Callable[[Assign, str], Awaitable[RegistryLogin | None]]
#: Reports to the masters, as a sentence, what an attempt is waiting for.
ReportWaiting = Callable[[str], Awaitable[None]]


async def no_login(_: Assign, registry: str) -> RegistryLogin | None:
    """Return no credentials. This is the default `FetchLogin`."""
    return None


class ExecutionError(Exception):
    """A step or an attempt cannot continue. `reason` is a message for the pipeline's author.

    `is_cut_off` means that the end of the command's output may not have been read, and can never be recovered.
    """

    def __init__(
        self, failure: FailureClass, reason: str, *, exit_code: int | None = None, is_cut_off: bool = False
    ) -> None:
        super().__init__(reason)
        self.failure = failure
        self.reason = reason
        self.exit_code = exit_code
        self.is_cut_off = is_cut_off


class ProviderOutageError(ExecutionError):
    """A temporary error of the Git provider keeps the attempt from starting. Its task may wait for the provider."""

    def __init__(self, reason: str) -> None:
        super().__init__(FailureClass.PULL, reason)


class FileChangedError(ExecutionError):
    """A file changed after it was listed, so the content that was read is unusable."""

    def __init__(self, path: str) -> None:
        super().__init__(FailureClass.FAILURE, f"{display_path(path)} changed while it was read")


def refused(reason: str) -> ExecutionError:
    """Build the error for a task that requests something this agent does not allow or provide."""
    return ExecutionError(FailureClass.REFUSED, reason)


def refuse_too_many(count: int) -> None:
    """Raise ExecutionError if `count` files are more than one transfer, such as an artifact, may contain."""
    if count > limits.BUNDLE_FILES_MAX:
        reason = f"there are more than {limits.BUNDLE_FILES_MAX:,} files: pack them into an archive"
        raise ExecutionError(FailureClass.FAILURE, reason)


class LaunchGate:
    """A flag that records whether a runtime may already have started a command.

    Once it is set, cancelling the start is not enough: the command must be stopped as if it were running.
    """

    __slots__ = ("has_begun",)

    def __init__(self) -> None:
        self.has_begun = False

    def begin(self) -> None:
        """Record that the command may be running from now on, so that a cancellation has to stop it.

        A runtime calls this before the first request that could start the command.
        """
        self.has_begun = True


class StepCommand(Frozen, not_compared="launch"):
    """Describes the command that a runtime must run for one step.

    `key` is the command's id within the attempt, such as "3" or "3-retry1".

    There are three kinds of command. A `script` is shell code, which runs with `/bin/sh -e`. A `program` is a script in
    another language, which the runtime converts to an argv. If both fields are None, the image runs with `entrypoint`
    and `command`, each of which defaults to the image's own value.

    A program's files are supplied in one of two ways. `archive` is a tar archive to unpack in the container. `binds`
    lists pairs of a directory and a read-only mount point.

    `env` is the complete environment, and `input` is the path of the file that becomes stdin. `is_resumed` means that
    the command was reported as started before the agent restarted. For a service's command, it means that one of the
    task's steps was reported as started. The runtime must call `launch.begin` when starting the command.
    """

    key: str
    script: str | None
    program: Program | None = None
    entrypoint: tuple[str, ...] | None = None
    command: tuple[str, ...] | None = None
    env: Hidden[Mapping[str, str]] = field(default_factory=dict)
    workdir: str = "/workspace"
    user: str | None = None
    is_resumed: bool = False
    archive: bytes = b""
    input: str = ""
    binds: tuple[tuple[Path, str], ...] = ()
    has_secrets: bool = False  # in `env` or in files; the command must never be written to disk
    # The content of each secret file, keyed by the environment variable that receives the file's path.
    secret_files: Hidden[Mapping[str, str]] = field(default_factory=dict)
    outputs: Path | None = None  # sandbox only: the directory mounted as PISTAGE_OUTPUTS
    variables_of: str = ""  # id of the step whose directory is PISTAGE_ENV, or ""
    variables: Path | None = None  # sandbox only: the directory mounted as PISTAGE_ENV
    summary_of: str = ""  # id of the step whose file is PISTAGE_SUMMARY, or ""
    # A program, with its arguments, that runs the command: `WRAPPER… COMMAND…`. It applies only in containers that run
    # the step supervisor.
    wrapper: tuple[str, ...] = ()
    # A runtime may pass `script` to /bin/sh as a file in memory, on descriptor 9. This flag keeps that descriptor open.
    # A script that starts another shell, such as Bash, can then reuse the file for that shell's code, instead of
    # writing the code to disk.
    reuses_script_file: bool = False
    prelude: str = ""  # shell code that runs before `script` is loaded, and may start another shell to load it
    launch: LaunchGate = field(default_factory=LaunchGate)


class Exit(Frozen, not_compared="usage may_have_summary"):
    """The exit status of a command: its exit code, or 128 + n if signal n killed it.

    `is_oom` means that the kernel killed one of its processes for exceeding the memory limit, which may not be the only
    cause of a failure. `usage` is None if it was not measured, as for commands that run less than 0.2 s.
    """

    code: int
    is_oom: bool = False
    usage: StepUsage | None = None
    may_have_summary: bool = True  # False if the runtime already knows that $PISTAGE_SUMMARY is empty


class Provisions(Frozen):
    """What the agent provides to an attempt besides its commands.

    Every user of every container must be able to read `ca_bundle` at `CA_BUNDLE`, unless it is empty. `installer_env`
    holds the variables of package installers, and may contain secrets.
    """

    ca_bundle: Hidden[bytes] = b""
    installer_env: Hidden[Mapping[str, str]] = field(default_factory=dict)


class RuntimeOffer(Frozen):
    """The capacity, labels and restrictions that a runtime reports if its steps run on other machines, as in
    Kubernetes.

    Without `capacity`, the agent derives it from `machine`, or else measures its own machine. `lease_s` is the minimum
    lease duration that the agent requests from the masters.
    """

    capacity: Capacity | None = None
    machine: MachineSize | None = None
    labels: Mapping[str, str] = field(default_factory=dict)
    refuses: tuple[Trait, ...] = ()  # the capabilities that this runtime cannot give a task, such as bind mounts
    lease_s: int = 0


class Sink(Protocol):
    """Receives the stdout and stderr of one command."""

    @property
    def is_discarding(self) -> bool:
        """Return whether the sink discards everything, so that stored output does not have to be read."""

    async def write(self, stream: int, offset: int, chunk: bytes) -> None:
        """Add `chunk` to the command's stdout or stderr, at the byte position `offset`.

        Bytes that were already received are skipped.

        This waits while the agent's buffer of output for the masters is full. The caller then stops reading, which
        slows the command down (backpressure).
        """

    def length_of(self, stream: int) -> int:
        """Return how many bytes of the command's stdout or stderr (`stream`) the sink has received so far."""

    async def note_gap(self, stream: int, offset: int) -> None:
        """Record that output may be missing from `stream` after `offset` bytes, because the container engine was
        unavailable.

        The amount lost is unknown, so the output that follows is still written at `offset`. A duplicate call is
        ignored.
        """


class RunningCommand(Protocol):
    """A handle to a running command."""

    @property
    def container(self) -> str:
        """Return the engine's id of the command's container, or "" if there is none."""

    async def ended(self, sink: Sink) -> Exit:
        """Wait until the command ends, copying all its output to `sink`, and return its exit status.

        Call this only once, unless the previous call failed because `sink` raised an exception.
        """

    async def signal(self, name: str) -> None:
        """Send "TERM" or "KILL" to all processes of the command. Does nothing if it has exited."""


#: Receives the running command of a service, and reads its log until it exits.
FollowService = Callable[[RunningCommand], None]


class ShellPipes(Protocol):
    """A two-way byte stream to the helper process that serves a debug shell, the step supervisor's `shell` command
    (shell.c).
    """

    async def write(self, data: bytes) -> None:
        """Send bytes to the helper process that serves the debug shell. Does nothing if that process has exited."""

    async def read(self) -> bytes:
        """Return the next bytes from the stdout or stderr of the helper process that serves a debug shell.

        Return b"" once the helper has exited or is unreachable.
        """

    async def close(self) -> None:
        """Close the connection in both directions, which ends the debug shell and all of its processes."""


class ShellLauncher(Frozen):
    """A supervisor process that is ready to start a debug shell in a step's container, as the step's user.

    `env` and `workdir` are the environment and working directory for the shell.
    """

    pipes: ShellPipes
    env: Hidden[Mapping[str, str]]
    workdir: str


class AttemptNotes(Protocol):
    """An attempt's key-value store in the journal. A restarted agent uses it to find the containers or processes."""

    @property
    def is_inherited(self) -> bool:
        """Return whether the attempt was started before the agent last restarted."""

    @property
    def is_of_this_boot(self) -> bool:
        """Return whether the attempt started after the machine's last boot."""

    def read(self, key: str) -> Any:
        """Return the value stored under `key`, or None."""

    def notes(self, prefix: str) -> Iterable[tuple[str, Any]]:
        """Return the attempt's stored journal entries whose keys start with `prefix`, as (key, value) pairs."""

    def write(self, key: str, note: Any) -> None:
        """Store a value. It immediately survives an agent restart, but survives a reboot only after `flush`."""

    async def flush(self) -> None:
        """Make the stored values durable, so that they survive a reboot.

        Call this before an action that a restarted agent could learn about only from these values. Also call it before
        removing an object that they describe, such as a container.
        """


class Executor(Protocol):
    """Executes the steps of one attempt, and owns all of the attempt's resources on this machine."""

    #: The image pulls that the executor performs itself. A pod's pulls are part of `wait_for_place`.
    pulls: AttemptPulls
    #: The agent sets this before it calls `wait_for_place`.
    provisions: Provisions

    async def wait_for_place(self, tell: ReportWaiting) -> bool:
        """Wait until the runtime has capacity to run the attempt.

        The callback `tell` receives the reason for the wait. Return True if the waiting time must not count toward the
        task's timeout. Raises ExecutionError if capacity will never be available. The agent calls this before
        `prepare`, and again after a restart.
        """

    async def resolve_tags(self) -> None:
        """Determine which exact image each of the task's tags refers to, for the images that are already on this
        machine.

        This runs concurrently with `prepare` and the steps. It raises no errors: a failure is raised when the image is
        first used.
        """

    async def prepare(self) -> None:
        """Create the networks and volumes that all of the attempt's containers share. Raises ExecutionError on
        failure.
        """

    async def start_service(self, index: int, command: StepCommand, follow: FollowService) -> None:
        """Start the task's service container number `index`, or reattach to it after a restart, and wait until it is
        ready.

        The callback `follow` is invoked as soon as the service is running. Call this method after `prepare`, once the
        workspace has its files. Raises ExecutionError on failure.
        """

    async def start(self, context: Context, command: StepCommand) -> RunningCommand:
        """Start `command`, or reattach if an earlier agent process started it. Raises ExecutionError on failure."""

    async def shell(self, context: Context, command: StepCommand) -> ShellLauncher:
        """Prepare an interactive debug shell in a step's container.

        The shell gets the user and environment with which `command` would run. The command itself is not run: Pistage's
        step supervisor is started in `shell` mode instead. The agent calls this only while a step of the container
        `context` is in progress. `command` has a unique key and separate `secret_files`, which the caller removes with
        `forget_secrets`. Raises ExecutionError on failure.
        """

    async def outputs(self, context: Context) -> Mapping[str, bytes]:
        """Return the files that steps in one container (`context`) have written to $PISTAGE_OUTPUTS so far, keyed by
        name.

        This is called only if the task declares outputs, and before `retire` removes the container. Reading of an
        oversized file stops just beyond the size limit. Raises ExecutionError on failure.
        """

    async def variables(self, step: Step) -> Mapping[str, bytes]:
        """Return the environment variables that `step` exported to subsequent steps, keyed by name.

        A step exports a variable by writing a file to its $PISTAGE_ENV directory. The limits and errors are the same as
        for the `outputs` method. The agent calls this method only if the task's steps export variables
        (`Task.hands_on_variables`).
        """

    async def summary(self, step: Step, bytes_max: int) -> bytes:
        """Return the first `bytes_max` bytes of the step's $PISTAGE_SUMMARY, or b"" if that is not a regular file.

        Call this after the step's commands have exited, and before `retire`. Raises ExecutionError on failure.
        """

    async def workspace(self) -> FileTree:
        """Return the workspace that the task's containers share. Raises ExecutionError if there is none."""

    async def known_user(self, step: Step) -> str | None:
        """Return the user that `step` will run as, or None if that would require pulling its image.

        Raises ExecutionError on failure.
        """

    async def files_of(self, step: Step) -> FileTree:
        """Return a `FileTree` for reading and writing any file that `step` can see, rooted at `/`.

        The step's container must still exist, so call this before `retire`.
        """

    async def forget_secrets(self, context: Context, command: StepCommand) -> None:
        """Remove the `secret_files` of a command that has exited. Raises ExecutionError on failure."""

    async def complaints(self) -> Sequence[str]:
        """Return a message for each failure that did not occur in a step, such as a crashed service.

        Call this before removing any of the attempt's resources.
        """

    def retire(self, context: Context) -> None:
        """Remove a container (`context`) that the task no longer needs, in the background.

        The container's steps must have finished, and their results must already be saved in the agent's journal.
        """

    async def kill(self) -> None:
        """Kill all processes of the attempt, leaving their output readable. This can be called repeatedly.

        If the processes are unreachable, as in a pod on a disconnected node, this waits until they must have stopped
        themselves. They do so after a fixed time without contact with the agent.
        """

    async def close(self) -> None:
        """Remove all resources of the attempt. On return, none of its processes run. This can be called repeatedly."""


class EngineContainer(Protocol):
    """The container of an attempt's private engine. `SupervisedService` implements this interface."""

    async def start(self, command: StepCommand, follow: FollowService) -> None:
        """Start the engine, or reattach to it after a restart, and wait until it is ready.

        The agent calls this after `Executor.prepare`, concurrently with the checkout and the start of services. The
        callback `follow` is invoked as soon as `command` is running. Raises ExecutionError on failure.
        """

    async def check(self, key: str, words: Sequence[str], said: Sink) -> int:
        """Run a command as root in the engine's container, and return its exit code.

        `words` is the command line, and `said` receives its output. `key` must be unique.
        """

    async def complaint(self) -> str | None:
        """Return a message with the end of the engine's log if it has exited, or None."""


@runtime_checkable
class EngineHost(Protocol):
    """An `Executor` that can run a private engine: a Docker daemon for one attempt's `build` and `docker: true` steps.

    The executor's `kill` and `close` methods also apply to that engine.
    """

    def private_engine(self) -> EngineContainer:
        """Return the container of the task's private engine, without starting it."""


@runtime_checkable
class WorkspaceHost(Protocol):
    """An `Executor` whose workspace may be a directory on the agent's machine.

    The agent may mount files on that directory. The runtime is responsible for unmounting them.
    """

    async def workspace_directory(self) -> Path | None:
        """Return the directory, or None if it is not on this machine. Call this after `prepare`."""


@runtime_checkable
class ToolsHost(Protocol):
    """An `Executor` that can give a container a directory of the agent's machine as /pistage, where its tools are.

    The agent may mount files on that directory. The runtime is responsible for unmounting them.
    """

    async def tools_directory(self, context: Context) -> Path | None:
        """Create the directory, and return it if it is on this machine. Call this after `prepare`.

        The container gets the directory only if the caller then writes the journal key
        `volumes.TOOLS_MOUNT + context.id`.
        """

    async def image_id(self, context: Context) -> str:
        """Return the id of a container's image, which may have to be pulled. Raises ExecutionError on failure."""


class Runtime(Protocol):
    """A backend that runs steps, such as Docker, Kubernetes or a sandbox. It creates one `Executor` per attempt."""

    name: str
    #: Whether running steps survive an agent restart, so that the next agent process can reattach to them.
    is_lasting: bool

    @property
    def trouble(self) -> str:
        """Return why the runtime cannot start anything at the moment, or "" if it can."""

    @property
    def offer(self) -> RuntimeOffer:
        """Return the runtime's capacity, labels and restrictions, as far as they are known yet."""

    async def open(self, background: asyncio.TaskGroup) -> None:
        """Wait until the runtime is usable, and start its background tasks in `background`.

        Raises PistageError `usage`, with a hint, if it will never be usable.
        """

    async def close(self) -> None:
        """Close the runtime's connections. Only steps that cannot outlive the agent are stopped."""

    def notes(self, assign: Assign) -> tuple[str, ...]:
        """Return notes to display with an attempt, for example that this runtime ignores images."""

    def languages(self) -> tuple[str, ...]:
        """Return the script languages that this runtime can run without an image."""

    def installs(self) -> tuple[str, ...]:
        """Return the script languages for which this runtime can install required packages without an image.

        The result is a subset of what `languages` returns.
        """

    async def image_id(self, name: str) -> str | None:
        """Return the id of the local image that a step would run for the image name `name`.

        Return None if the id cannot be determined without contacting a registry.
        """

    async def gpus(self) -> Sequence[Gpu]:
        """Return the GPUs of this machine that can be assigned to steps."""

    def executor(
        self, assign: Assign, notebook: AttemptNotes, gpus: GpuPool, fetch_login: FetchLogin = no_login
    ) -> Executor:
        """Return the object that executes an attempt's steps. No containers or other resources are created yet.

        `gpus` is the agent's pool, from which the attempt's containers get their GPUs. `fetch_login` fetches registry
        credentials from the masters. It is called for pulls from the registries in `assign.registries`.
        """

    async def sweep(self, cluster_id: str, attempts: Collection[str], runs: Collection[str]) -> None:
        """Remove leftover resources, such as containers and volumes, that this agent created for the cluster.

        Those that belong to the active attempts and runs, whose ids are in `attempts` and `runs`, are not removed.
        """

    async def release(self, run_id: str) -> None:
        """Remove the networks and volumes of a finished run."""
