"""The interface of a runtime, which starts commands for attempts, and how it reports failures."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol

from pistage.agent.gpus import Gpu, GpuPool
from pistage.agent.runtimes.common.file_trees import FileTree, shown
from pistage.agent.runtimes.common.pulls import AttemptPulls
from pistage.core import limits
from pistage.core.model import Capacity, Trait
from pistage.core.plans.plan import Context, FailureClass, Program, Step
from pistage.core.usage import StepUsage
from pistage.value import Frozen, Hidden, field
from pistage.wire import Assign
from pistage.wire.secrets import RegistryLogin

#: How people who run commands on their own machine set `bind_paths`, for reasons that name it.
SETS_BIND_PATHS = "`pistage dev --bind-paths DIR`, or PISTAGE_BIND_PATHS without a server"
STDOUT = 1
STDERR = 2
#: The machine is out of something that others have, or that it will have again: the attempt is lost, not failed.
SHORTAGE_ERRNOS = frozenset(
    {errno.ENOSPC, errno.EDQUOT, errno.ENOMEM, errno.EAGAIN, errno.EMFILE, errno.ENFILE, errno.EIO, errno.EROFS}
)
_WORD_BYTES_MAX = 120_000  # a quarter as many characters of four bytes still fit

#: Asks the masters for the login that they keep for a registry, for an attempt; None if it is gone. PistageError for a
#: refusal.
FetchLogin = Callable[[Assign, str], Awaitable[RegistryLogin | None]]
#: Tells the masters, in a sentence, what an attempt waits for.
TellWaiting = Callable[[str], Awaitable[None]]


async def no_login(_: Assign, registry: str) -> RegistryLogin | None:
    """For agents whose masters keep none."""
    return None


class ExecutionError(Exception):
    """A step or an attempt cannot continue; `reason` is a sentence for the author of the pipeline.

    `is_cut_off`: what the command printed last may never have been read, and cannot be read any more.
    """

    def __init__(
        self, failure: FailureClass, reason: str, *, exit_code: int | None = None, is_cut_off: bool = False
    ) -> None:
        super().__init__(reason)
        self.failure = failure
        self.reason = reason
        self.exit_code = exit_code
        self.is_cut_off = is_cut_off


class FileChangedError(ExecutionError):
    """A file is not as it was found, so what was read of it is of no use."""

    def __init__(self, path: str) -> None:
        super().__init__(FailureClass.FAILURE, f"{shown(path)} changed while it was read")


def refused(reason: str) -> ExecutionError:
    """The error for what a task asks and this agent does not give."""
    return ExecutionError(FailureClass.REFUSED, reason)


def refuse_too_many(count: int) -> None:
    """ExecutionError for more files than one set can have."""
    if count > limits.BUNDLE_FILES_MAX:
        reason = f"there are more than {limits.BUNDLE_FILES_MAX:,} files: pack them into an archive"
        raise ExecutionError(FailureClass.FAILURE, reason)


class LaunchGate:
    """Whether a command may already be running. From `begin` on it is stopped like a running one."""

    __slots__ = ("has_begun",)

    def __init__(self) -> None:
        self.has_begun = False

    def begin(self) -> None:
        """Call before the first request that may start the command, whatever its outcome."""
        self.has_begun = True


class StepCommand(Frozen, not_compared="launch"):
    """One command to run in a context. `key` is unique in its attempt ("3", "3-retry1").

    A `script` runs with `/bin/sh -e`; a runtime turns a `program` into words. If both are None, the image runs with
    `entrypoint` and `command`, each None for the image's own. `env` is complete. Files of a program come as an
    `archive` to unpack in the container, or as `binds`: directories, and where to mount them read-only. `input` is the
    file there that becomes standard input. `is_resumed` says that an earlier agent process has reported the command as
    started. The runtime calls `launch.begin` when it starts the command.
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
    has_secrets: bool = False  # in `env` or in files: nothing may write it to a disk
    secret_files: Hidden[Mapping[str, str]] = field(default_factory=dict)  # contents, by the variables for paths
    outputs: Path | None = None  # of a sandbox: the directory that it sees as PISTAGE_OUTPUTS
    variables_of: str = ""  # the id of the step whose directory it gets as PISTAGE_ENV; "" for none
    variables: Path | None = None  # of a sandbox: that directory
    launch: LaunchGate = field(default_factory=LaunchGate)


def script_argv(script: str) -> list[str]:
    """The argument vector that runs a script with `/bin/sh -e`.

    The kernel accepts no single argument of 128 KiB, so a longer script is passed in pieces, which the shell joins.
    """
    if len(script.encode()) <= _WORD_BYTES_MAX:
        return ["/bin/sh", "-ec", script]
    pieces = [script[at : at + _WORD_BYTES_MAX // 4] for at in range(0, len(script), _WORD_BYTES_MAX // 4)]
    joined = "".join(f"${{{number}}}" for number in range(1, len(pieces) + 1))
    return ["/bin/sh", "-ec", f'__script="{joined}"; set --; eval "$__script"', "/bin/sh", *pieces]


class Exit(Frozen, not_compared="usage"):
    """How a command ended: its exit code, or 128 + n if signal n killed it.

    `is_oom` says that the kernel killed one of its processes for memory; there may be other reasons for the failure.
    `usage` is None if it was not measured, as for a command of less than 0.2 s.
    """

    code: int
    is_oom: bool = False
    usage: StepUsage | None = None


class RuntimeOffer(Frozen):
    """What a runtime offers if its steps do not run on the agent's machine, which is measured otherwise.

    `lease_s` is the lease that the agent asks the masters for, if theirs is shorter.
    """

    capacity: Capacity | None = None
    labels: Mapping[str, str] = field(default_factory=dict)
    refuses: tuple[Trait, ...] = ()
    lease_s: int = 0


class Sink(Protocol):
    """Receives the output of one command."""

    @property
    def is_discarding(self) -> bool:
        """Whether it discards all output, so that stored output need not be read at all."""

    async def write(self, stream: int, offset: int, chunk: bytes) -> None:
        """Accept bytes of `stream` from `offset` of this command's output on; bytes it already has are skipped.

        Waits while the outbox is full. The caller then stops reading, which slows the command down (back-pressure).
        """

    def length_of(self, stream: int) -> int:
        """The number of bytes of this command's `stream` that were accepted."""

    async def note_gap(self, stream: int, offset: int) -> None:
        """Record that the engine was away after `offset` bytes of this command's output; a repeat is skipped.

        The loss is unknown: the next output is written at `offset`.
        """


class Running(Protocol):
    """A running command."""

    @property
    def container(self) -> str:
        """The engine's id of the container; "" if there is none."""

    async def ended(self, sink: Sink) -> Exit:
        """Pass all output to `sink` and return how the command ended. May be called again only after `sink` raised."""

    async def signal(self, name: str) -> None:
        """Send "TERM" or "KILL" to all processes of the command; does nothing if it has ended."""


#: Takes the command of a service, whose output is then read until it ends.
FollowService = Callable[[Running], None]


class ShellPipes(Protocol):
    """The input and the output of the supervisor's verb `shell` (shell.c)."""

    async def write(self, data: bytes) -> None:
        """Write to it. If it has ended, that does nothing."""

    async def read(self) -> bytes:
        """What it has printed next, on either stream; empty once it has ended, or cannot be reached."""

    async def close(self) -> None:
        """Close both, which ends it with all its processes."""


class ShellPlace(Frozen):
    """A supervisor that waits beside a step as its user, and the variables and the directory that it is to use."""

    pipes: ShellPipes
    env: Hidden[Mapping[str, str]]
    workdir: str


class Notebook(Protocol):
    """Notes of an attempt, which a later agent process needs to find its containers or processes again."""

    @property
    def is_inherited(self) -> bool:
        """Whether an earlier agent process began the attempt."""

    @property
    def is_of_this_boot(self) -> bool:
        """Whether the attempt began after the machine's last boot."""

    def read(self, key: str) -> Any:
        """The note under `key`, or None."""

    def notes(self, prefix: str) -> Iterable[tuple[str, Any]]:
        """All notes whose keys begin with `prefix`."""

    def write(self, key: str, note: Any) -> None:
        """Write a note. It survives this process at once, a reboot only after `flush`."""

    async def flush(self) -> None:
        """Make notes durable, before an effect that cannot be discovered without them or removes their subject."""


class Executor(Protocol):
    """Executes the steps of one attempt, and owns everything the attempt has on this machine."""

    #: Those that it makes itself. A pod's are part of waiting for a place.
    pulls: AttemptPulls

    async def wait_for_place(self, tell: TellWaiting) -> bool:
        """Wait until there is a place for the attempt, and `tell` why there is none. ExecutionError if none will come.

        Returns whether the task's time begins only now. Called before `prepare`, by each agent process.
        """

    async def resolve_tags(self) -> None:
        """Resolve the tags of the images that are present, concurrently with `prepare` and the steps.

        A failure is not raised here, but when the image is first used.
        """

    async def prepare(self) -> None:
        """Create what all contexts need: networks and volumes. ExecutionError if that fails."""

    async def start_service(self, index: int, command: StepCommand, follow: FollowService) -> None:
        """Start the service at that place in the task, or find it, and wait until it is ready. ExecutionError if not.

        `follow` is called once it runs. Called after `prepare`, when the workspace has its files.
        """

    async def start(self, context: Context, command: StepCommand) -> Running:
        """Start `command`, or find it if an earlier agent process started it. ExecutionError if neither works."""

    async def shell(self, context: Context, command: StepCommand) -> ShellPlace:
        """Prepare all that `start` would for `command`, but start the supervisor's `shell`. ExecutionError if not.

        Asked only while a step of `context` has begun and not finished. The key of `command` is its own, and so are its
        `secret_files`, for `forget_secrets`.
        """

    async def outputs(self, context: Context) -> Mapping[str, bytes]:
        """The files that the steps of `context` have left in PISTAGE_OUTPUTS so far, by name. ExecutionError if not.

        Asked only if the task declares outputs, before `context` is retired. Of a file that is too large only the
        beginning is read, beyond the limit.
        """

    async def variables(self, step: Step) -> Mapping[str, bytes]:
        """The same for the directory that `step` alone has as PISTAGE_ENV, if the task `hands_on_variables`."""

    async def workspace(self) -> FileTree:
        """The files of the workspace that the containers of the task share. ExecutionError if there are none."""

    async def known_user(self, step: Step) -> str | None:
        """The user that `step` will run as; None if only a pull would tell. ExecutionError if that fails."""

    async def files_of(self, step: Step) -> FileTree:
        """The files that `step` sees, by their absolute paths. Ask before its context is retired."""

    async def forget_secrets(self, context: Context, command: StepCommand) -> None:
        """Remove the `secret_files` of a command that has ended. ExecutionError if that fails."""

    async def complaints(self) -> Sequence[str]:
        """Failures apart from the steps, such as of a service, in sentences. Ask before anything is removed."""

    def retire(self, context: Context) -> None:
        """`context` is finished, and the results of its steps are in the journal: remove it in the background."""

    async def kill(self) -> None:
        """Kill all processes of the attempt. Their output can still be read. May be called again.

        Where they cannot be reached, it returns once they have ended by themselves, with their lease.
        """

    async def close(self) -> None:
        """Remove everything of the attempt. On return nothing of it runs. May be called more than once."""


class Runtime(Protocol):
    """A way to run steps."""

    name: str
    #: Whether running steps survive the agent, and the next agent process finds them.
    is_lasting: bool

    @property
    def trouble(self) -> str:
        """Why nothing can be started now; "" if it can."""

    @property
    def offer(self) -> RuntimeOffer:
        """What it offers and refuses, as far as that is known yet."""

    async def open(self, background: asyncio.TaskGroup) -> None:
        """Wait until the runtime can be used; PistageError `usage`, with a hint, if it never can.

        Its background work runs in tasks of `background`.
        """

    async def close(self) -> None:
        """Close connections. Only what cannot outlive the agent is stopped."""

    def notes(self, assign: Assign) -> tuple[str, ...]:
        """Notes to show with an attempt here, such as that images are ignored."""

    def languages(self) -> tuple[str, ...]:
        """The languages of scripts that run here without an image."""

    def installs(self) -> tuple[str, ...]:
        """Those of them whose requirements can be installed."""

    async def image_id(self, name: str) -> str | None:
        """The id of the image that a step would get for this name; None unless that is known without a registry."""

    async def gpus(self) -> Sequence[Gpu]:
        """The GPUs of this machine that can be assigned to steps."""

    def executor(
        self, assign: Assign, notebook: Notebook, gpus: GpuPool, fetch_login: FetchLogin = no_login
    ) -> Executor:
        """The executor of an attempt, whose contexts get their GPUs from the pool; nothing is created yet.

        `fetch_login` is asked when an image is pulled from one of the `registries` of the assignment.
        """

    async def sweep(self, cluster_id: str, attempts: Collection[str], runs: Collection[str]) -> None:
        """Remove leftovers of this agent in this cluster, except those of the given attempts and runs."""

    async def release(self, run_id: str) -> None:
        """Remove the networks and volumes of a run that ended."""
