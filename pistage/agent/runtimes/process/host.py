"""The `host` runtime, which runs steps as plain processes of the agent's user. It requires `allow_host_runtime`."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from pistage.agent.gpus import Gpu, GpuPool, detect_gpus
from pistage.agent.runtimes import supervisor
from pistage.agent.runtimes.common import output_files
from pistage.agent.runtimes.common.contract import (
    CA_BUNDLE,
    AttemptNotes,
    Executor,
    FetchLogin,
    ShellLauncher,
    StepCommand,
    no_login,
)
from pistage.agent.runtimes.common.script_files import script_file_of
from pistage.agent.runtimes.process.child import PATH, ChildProcess, ProcessSpec, argv_of, started_at
from pistage.agent.runtimes.process.executor import SUMMARIES, ProcessExecutor, ProcessRuntime
from pistage.agent.runtimes.process.interpreters import Interpreters
from pistage.agent.runtimes.process.open_directories import MappedDirectory
from pistage.agent.runtimes.process.shell_child import ShellChild
from pistage.config.services import AgentConfig
from pistage.core.plans.env_files import ENV
from pistage.core.plans.plan import Context, Step
from pistage.value import replace
from pistage.wire import Assign


class HostRuntime(ProcessRuntime):
    """Runs steps as plain processes with all rights of the agent's user."""

    name = "host"

    def __init__(self, settings: AgentConfig) -> None:
        super().__init__(settings, Interpreters(settings, path=_path()), is_sandboxed=False)

    def notes(self, assign: Assign) -> tuple[str, ...]:
        notes = ["runs as plain processes of the agent's user, not in a container"]
        if self._settings.ignore_images:
            notes.append("images are ignored")
        return tuple(notes)

    async def gpus(self) -> Sequence[Gpu]:
        """Return the machine's GPUs.

        A step is limited to its assigned GPUs only by environment variables. Tools respect these, but nothing prevents
        a process from using any GPU.
        """
        return await asyncio.to_thread(detect_gpus)

    def executor(
        self, assign: Assign, notebook: AttemptNotes, gpus: GpuPool, fetch_login: FetchLogin = no_login
    ) -> Executor:
        return HostExecutor(self._resources, assign, notebook, gpus)

    async def release(self, run_id: str) -> None:
        """Do nothing, since this runtime has no per-run resources."""


class HostExecutor(ProcessExecutor):
    """Runs an attempt's steps as plain processes, in directories under the agent's data directory."""

    async def start_installer(
        self, words: Sequence[str], directory: Path, volumes: Sequence[tuple[Path, str, bool]]
    ) -> ChildProcess:
        env = {"PATH": _path(), "HOME": str(directory / "workspace"), "TMPDIR": str(directory / "tmp")}
        env |= self._with_local_bundle(self.provisions.installer_env)
        return await ChildProcess.launch(ProcessSpec(argv=words, env=env, directory=directory))

    async def prepare(self) -> None:
        """Kill any processes left by a crashed agent of an older version, then prepare the attempt."""
        self._kill_inherited()
        await super().prepare()

    async def kill(self) -> None:
        """Kill the attempt's processes, including those started before the agent restarted.

        This works even if `prepare` was never called.
        """
        self._kill_inherited()
        await super().kill()

    def _kill_inherited(self) -> None:
        """Kill the attempt's processes that an older version of the agent left running before a restart.

        Those versions did not stop their children on exit, but recorded each one's pid and start time in the journal.
        """
        # `_notes` is the attempt's entry in the journal. It is inherited if an earlier agent process wrote it.
        if not self._notes.is_inherited:
            return
        for _, (pid, started) in self._notes.notes("process:"):
            # Current agents record the start time 0. A start time that differs means that the pid has been reused.
            if started and started_at(pid) == started:
                with contextlib.suppress(ProcessLookupError, PermissionError):
                    os.killpg(pid, signal.SIGKILL)

    async def launch(self, directory: Path, context: Context, command: StepCommand) -> ChildProcess:
        return await ChildProcess.launch(await self._spec(directory, context, command))

    async def launch_shell(self, directory: Path, context: Context, command: StepCommand) -> ShellLauncher:
        step = await self._spec(directory, context, command)
        pipes = ShellChild(ProcessSpec(argv=(str(supervisor.of_this_machine()), "shell"), env={}, directory=directory))
        return ShellLauncher(pipes=pipes, env=step.env, workdir=str(step.directory.absolute()))

    async def _spec(self, directory: Path, context: Context, command: StepCommand) -> ProcessSpec:
        workdir = _make_local_workdir(Path(command.workdir), directory)
        inherited = {name: os.environ[name] for name in ("HOME", "LANG", "TZ") if name in os.environ}
        gpus = self._gpus.environment(await self._gpus.of(context))
        env = {"PATH": _path(), "TMPDIR": str(directory / "tmp")} | inherited | self._with_local_bundle(command.env)
        env |= gpus  # applied last, so that a step cannot select other GPUs
        return ProcessSpec(argv=argv_of(command), env=env, directory=workdir, script_file=script_file_of(command))

    def _with_local_bundle(self, env: Mapping[str, str]) -> dict[str, str]:
        """Replace the path that containers have for the CA bundle with the path on this machine."""
        return {name: str(self._ca_bundle.absolute()) if value == CA_BUNDLE else value for name, value in env.items()}

    def with_outputs(self, command: StepCommand, directory: Path) -> StepCommand:
        """Set $PISTAGE_OUTPUTS to `directory`, where the step writes the task's outputs."""
        return replace(command, env={**command.env, output_files.VARIABLE: str(directory)})

    def with_variables(self, command: StepCommand, directory: Path) -> StepCommand:
        """Set $PISTAGE_ENV to `directory`, where the step exports variables to later steps."""
        return replace(command, env={**command.env, ENV: str(directory)})

    def summaries_path(self, directory: Path) -> str:
        return str((directory / SUMMARIES).absolute())

    def places(self, directory: Path, step: Step) -> Sequence[MappedDirectory]:
        """Return the directories outside the workspace that a step can write to: here, the machine's whole file system.

        Steps in this runtime have the same rights as the agent.
        """
        return (MappedDirectory(directory=Path("/"), is_shared=True),)

    def home_of(self, step: Step) -> str:
        return step.env.get("HOME") or os.environ.get("HOME") or "/"

    def with_secrets(self, command: StepCommand, directory: Path) -> StepCommand:
        """Add a variable with the path of each secret file. The files are in `directory`."""
        paths = {name: str(directory / name) for name in command.secret_files}
        return replace(command, env={**command.env, **paths})

    def refusals(self) -> Iterator[tuple[bool, str]]:
        """Yield a pair for each feature that this runtime lacks: whether the task uses it, and the error message."""
        task = self._assign.task
        contexts = task.contexts
        yield bool(task.services), "services need containers, and this agent runs plain processes"
        yield any(context.networks for context in contexts), "networks need containers"
        yield (
            any(context.mounts for context in contexts),
            "volumes need containers: a plain process has none",
        )
        yield self._needs_user(), "plain processes run as the agent's user: `user` needs containers"


def _make_local_workdir(workdir: Path, directory: Path) -> Path:
    """Return where a step's `workdir` is on this machine.

    For example, `/workspace/src` becomes `directory/workspace/src`, which is created if it is missing. A path outside
    `/workspace`, or with `..` in it, is returned unchanged.
    """
    if not workdir.is_relative_to("/workspace") or ".." in workdir.parts:
        return workdir
    subdirectory = workdir.relative_to("/workspace")
    local_workdir = directory / "workspace" / subdirectory
    if subdirectory.parts:
        local_workdir.mkdir(parents=True, exist_ok=True)
    return local_workdir


def _path() -> str:
    return os.environ.get("PATH", PATH)
