"""The `sandbox` runtime, which runs steps in Linux namespaces where they can write only to their workspace.

A sandbox has no network, no image and a clean environment, and it stops with the agent. It is not a container, and is
never described as one. It uses bubblewrap if that works, and util-linux `unshare` otherwise.

In this module, a mount is a tuple of the path on the host, the path in the sandbox, and whether it is read-only.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

from pistage.agent.gpus import Gpu, GpuPool
from pistage.agent.runtimes import supervisor
from pistage.agent.runtimes.common import apparmor, output_files
from pistage.agent.runtimes.common.contract import (
    CA_BUNDLE,
    SETS_BIND_PATHS,
    AttemptNotes,
    Executor,
    FetchLogin,
    ShellLauncher,
    StepCommand,
    no_login,
)
from pistage.agent.runtimes.common.script_files import FILTER_WAIT_ARGV, FILTER_WAIT_VARIABLES, script_file_of
from pistage.agent.runtimes.common.volumes import MissingVolumeError
from pistage.agent.runtimes.process.child import PATH, ChildProcess, ProcessSpec, argv_of
from pistage.agent.runtimes.process.executor import SUMMARIES, ProcessExecutor, ProcessResources, ProcessRuntime
from pistage.agent.runtimes.process.interpreters import Interpreters
from pistage.agent.runtimes.process.namespaces import SYSTEM, SandboxMounts, Wrapper, bubblewrapped, unshared
from pistage.agent.runtimes.process.open_directories import MappedDirectory
from pistage.agent.runtimes.process.shell_child import ShellChild
from pistage.agent.runtimes.process.tree_removal import remove_tree
from pistage.config.services import AgentConfig
from pistage.core import ids
from pistage.core.plans.env_files import ENV
from pistage.core.plans.plan import Context, Step
from pistage.errors import Code, PistageError
from pistage.file_status import is_dir
from pistage.value import replace
from pistage.wire import Assign

_PROBE_TIMEOUT_S = 10.0
_VOLUMES = "volumes"
_SECRETS = "/run/pistage"
_DEPTH = 3  # the command's depth in the process tree: the sandbox launcher, the sandbox's PID 1, and the command
_ENVIRONMENT = {"PATH": PATH, "HOME": "/workspace", "TMPDIR": "/tmp", "LANG": "C.UTF-8"}


class SandboxRuntime(ProcessRuntime):
    """The runtime that runs each command in a new namespace sandbox."""

    name = "sandbox"

    def __init__(self, settings: AgentConfig) -> None:
        super().__init__(settings, Interpreters(settings, path=PATH, within=SYSTEM), is_sandboxed=True)
        self._wrapper: Wrapper = bubblewrapped

    async def open(self, background: asyncio.TaskGroup) -> None:
        await super().open(background)
        self._wrapper = await find_wrapper(self._root)

    def notes(self, assign: Assign) -> tuple[str, ...]:
        if not self._settings.ignore_images:
            return ()
        return ("images are ignored: steps run in a sandbox, with this machine's own programs and no network",)

    async def gpus(self) -> Sequence[Gpu]:
        """Return no GPUs, since a sandbox has no access to the machine's devices."""
        return ()

    def executor(
        self, assign: Assign, notebook: AttemptNotes, gpus: GpuPool, fetch_login: FetchLogin = no_login
    ) -> Executor:
        return SandboxExecutor(self._resources, assign, notebook, gpus, wrapper=self._wrapper)

    async def sweep(self, cluster_id: str, attempts: Collection[str], runs: Collection[str]) -> None:
        await super().sweep(cluster_id, attempts, runs)
        volumes = self._root / _VOLUMES
        if not is_dir(volumes):
            return
        for directory in list(volumes.iterdir()):
            if directory.name not in runs:
                await asyncio.to_thread(remove_tree, directory)

    async def release(self, run_id: str) -> None:
        if ids.is_id(run_id):
            await asyncio.to_thread(remove_tree, self._root / _VOLUMES / run_id)


class SandboxExecutor(ProcessExecutor):
    """Executes an attempt's steps in sandboxes instead of containers.

    Steps that would share a container share a workspace and a /tmp. Each volume is a local directory.
    """

    def __init__(
        self, resources: ProcessResources, assign: Assign, notebook: AttemptNotes, gpus: GpuPool, *, wrapper: Wrapper
    ) -> None:
        super().__init__(resources, assign, notebook, gpus)
        self._volumes = resources.root / _VOLUMES / assign.run_id
        self._wrapper = wrapper

    async def prepare(self) -> None:
        await super().prepare()
        for number, volume in self._assign.numbered_volumes:
            was_used = volume.name in (self._assign.used_volumes or ())
            if was_used and not is_dir(self._volumes / str(number)):
                raise MissingVolumeError(volume.name)

    async def start_installer(
        self, words: Sequence[str], directory: Path, volumes: Sequence[tuple[Path, str, bool]]
    ) -> ChildProcess:
        argv = self._wrapper(SandboxMounts(directory=directory, volumes=[*volumes, *self._ca_mounts()]), words)
        env = _ENVIRONMENT | dict(self.provisions.installer_env)
        return await ChildProcess.launch(ProcessSpec(argv=argv, env=env, directory=directory, depth=_DEPTH))

    def _ca_mounts(self) -> list[tuple[Path, str, bool]]:
        return [_read_only(self._ca_bundle, CA_BUNDLE)] if self.provisions.ca_bundle else []

    async def launch(self, directory: Path, context: Context, command: StepCommand) -> ChildProcess:
        # The sandbox launcher runs outside the sandbox, so it must not be affected by the step's PATH or LD_PRELOAD.
        # The variables are therefore passed under numbered names, and renamed inside. Pistage's helper program, the
        # supervisor, does that: `rename 2 PATH HOME make` renames V0 to PATH and V1 to HOME, and then runs `make`.
        variables = _variables_of(command)
        env = {"PATH": PATH} | {f"V{number}": value for number, value in enumerate(variables.values())}
        renaming = [supervisor.PATH, "rename", str(len(variables)), *variables, *argv_of(command)]
        # A sandbox ends with its command. `FILTER_WAIT_ARGV` lets output filters, such as `tee`, finish first.
        words = [*FILTER_WAIT_ARGV, *_in_directory(command.workdir, renaming)]
        spec = ProcessSpec(
            argv=self._wrapper(self._mounts_of(directory, context, command), words),
            env=env | FILTER_WAIT_VARIABLES,
            directory=directory,
            depth=_DEPTH,
            script_file=script_file_of(command),
        )
        return await ChildProcess.launch(spec)

    async def launch_shell(self, directory: Path, context: Context, command: StepCommand) -> ShellLauncher:
        """Start the helper process that serves a debug shell, in a new sandbox that has the same files as the step's
        sandbox.
        """
        mounts = replace(self._mounts_of(directory, context, command), has_terminals=True)
        argv = self._wrapper(mounts, _in_directory(command.workdir, [supervisor.PATH, "shell"]))
        pipes = ShellChild(ProcessSpec(argv=argv, env={"PATH": PATH}, directory=directory))
        return ShellLauncher(pipes=pipes, env=_variables_of(command), workdir=".")

    def _mounts_of(self, directory: Path, context: Context, command: StepCommand) -> SandboxMounts:
        """Return all mounts of a command's sandbox: the planned volumes, and the files that the agent provides.

        A step reports back through three writable places: $PISTAGE_SUMMARY, $PISTAGE_OUTPUTS and $PISTAGE_ENV.
        `command.outputs` and `command.variables` are the host directories for the last two. `summary_of` and
        `variables_of` hold the id of the step that the summary and the $PISTAGE_ENV directory belong to, or "".
        """
        binds = [_read_only(source, target) for source, target in command.binds]
        binds.append(_read_only(supervisor.of_this_machine(), supervisor.PATH))
        if command.summary_of:
            binds.append(_writable(directory / SUMMARIES, self.summaries_path(directory)))
        if command.outputs is not None:
            binds.append(_writable(command.outputs, output_files.DIRECTORY))
        if command.variables is not None:
            binds.append(_writable(command.variables, output_files.variables_directory(command.variables_of)))
        return SandboxMounts(directory=directory, volumes=[*self._planned_mounts(context), *binds, *self._ca_mounts()])

    def with_outputs(self, command: StepCommand, directory: Path) -> StepCommand:
        env = {**command.env, output_files.VARIABLE: output_files.DIRECTORY}
        return replace(command, env=env, outputs=directory)

    def with_variables(self, command: StepCommand, directory: Path) -> StepCommand:
        env = {**command.env, ENV: output_files.variables_directory(command.variables_of)}
        return replace(command, env=env, variables=directory)

    def summaries_path(self, directory: Path) -> str:
        return f"{output_files.SUMMARIES}/{SUMMARIES}"

    def places(self, directory: Path, step: Step) -> Sequence[MappedDirectory]:
        """Return the directories outside the workspace that a sandboxed step can write to: its /tmp and its writable
        volumes.
        """
        mounts = self._planned_mounts(self._assign.task.context_of(step))
        volumes = [
            MappedDirectory(path=target.strip("/"), directory=source)
            for source, target, is_read_only in mounts
            if not is_read_only
        ]
        return [MappedDirectory(path="tmp", directory=directory / "tmp"), *volumes]

    def home_of(self, step: Step) -> str:
        return step.env.get("HOME") or _ENVIRONMENT["HOME"]

    def with_secrets(self, command: StepCommand, directory: Path) -> StepCommand:
        paths = {name: f"{_SECRETS}/{name}" for name in command.secret_files}
        return replace(command, env={**command.env, **paths}, binds=(*command.binds, (directory, _SECRETS)))

    def _planned_mounts(self, context: Context) -> list[tuple[Path, str, bool]]:
        """Return the mounts that the plan gives to `context`, and create the directories of its volumes."""
        numbers = {volume.name: number for number, volume in self._assign.numbered_volumes}
        mounts = []
        for mount in context.mounts:
            source = Path(mount.source)
            if mount.kind == "volume":
                source = self._volumes / str(numbers[mount.source])
                source.mkdir(parents=True, exist_ok=True)
            mounts.append((source, mount.target, mount.is_read_only))
        return mounts

    def refusals(self) -> Iterator[tuple[bool, str]]:
        """Yield each reason to refuse a task, as a pair of whether it applies to this task and its message."""
        task = self._assign.task
        contexts = task.contexts
        mounts = [mount for context in contexts for mount in context.mounts]
        has_networks = any(context.networks for context in contexts) and not self._resources.ignores_images
        yield bool(task.services), "services need containers: a sandbox has no network"
        yield has_networks, "networks need containers: a sandbox has none"
        bind_paths = self._resources.bind_paths() if mounts else ()
        for mount in mounts:
            # Allow only the exact directories in `bind_paths`, not their subdirectories, because a task could replace a
            # subdirectory with a link.
            is_allowed = mount.kind == "volume" or mount.source in bind_paths
            remedy = f"list just that directory in bind_paths of the agent ({SETS_BIND_PATHS})"
            yield not is_allowed, f"{mount.source} may not be mounted in a sandbox: {remedy}"
        yield any(volume.is_external for volume in self._assign.volumes), "external volumes need containers"
        yield any(context.resources.gpus for context in contexts), "a sandbox cannot use GPUs"
        yield self._needs_user(), "a sandbox has one user only: `user` needs containers"


def _read_only(source: Path, target: str) -> tuple[Path, str, bool]:
    return source, target, True


def _writable(source: Path, target: str) -> tuple[Path, str, bool]:
    return source, target, False


def _variables_of(command: StepCommand) -> dict[str, str]:
    return _ENVIRONMENT | {"PWD": command.workdir} | dict(command.env)


def _in_directory(workdir: str, words: Sequence[str]) -> list[str]:
    """Return a command line that creates the directory `workdir` and runs the command `words` there.

    The directory is created from inside the sandbox, so that a symbolic link cannot lead out of the workspace.
    """
    return ["/bin/sh", "-c", 'mkdir -p -- "$1" && cd -- "$1" && shift && exec "$@"', "sh", workdir, *words]


async def find_wrapper(root: Path) -> Wrapper:
    """Choose the sandbox tool for this machine: bubblewrap if it works, and otherwise `unshare`.

    Return the function that wraps a command line in that tool. Raises PistageError `usage` if neither works.
    """
    complaints = []
    for wrapper in (bubblewrapped, unshared):
        complaint = await wrapper_problem(wrapper, root)
        if complaint is None:
            return wrapper
        complaints.append(complaint)
    raise PistageError(
        Code.USAGE,
        f"no sandbox can be created here: {'; '.join(complaints)}",
        hint=apparmor.restriction_hint()
        or "install bubblewrap, or allow unprivileged user namespaces, or use a Docker engine",
    )


async def wrapper_problem(wrapper: Wrapper, root: Path) -> str | None:
    """Check that a sandbox tool, such as bubblewrap, works on this machine, by running a test command in it.

    Return a description of the problem, or None if it works.
    """
    probe = root / "probe"
    await asyncio.to_thread(_make_sandbox_directories, probe)
    read_only_checks = " && ".join(f"! test -w {path}" for path in ("/", "/usr", "/proc/sys/kernel/core_pattern"))
    words = ["/bin/sh", "-c", f"test -w /workspace && {read_only_checks} && echo works"]
    argv = wrapper(SandboxMounts(directory=probe), words)
    if shutil.which(argv[0]) is None:
        return f"{argv[0]} is not installed"
    process = await asyncio.create_subprocess_exec(
        *argv,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        env={"PATH": PATH},
    )
    try:
        async with asyncio.timeout(_PROBE_TIMEOUT_S):
            stdout, stderr = await process.communicate()
    except TimeoutError:
        process.kill()
        await process.wait()
        return f"{argv[0]} did not answer"
    finally:
        await asyncio.to_thread(remove_tree, probe)
    if stdout.strip() == b"works":
        return None
    lines = stderr.decode(errors="replace").strip().splitlines() or [f"exit code {process.returncode}"]
    return f"{argv[0]}: {lines[0]}"


def _make_sandbox_directories(directory: Path) -> None:
    for name in ("workspace", "tmp"):
        (directory / name).mkdir(parents=True, exist_ok=True)
