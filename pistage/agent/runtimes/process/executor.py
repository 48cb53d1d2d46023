"""Base classes of the `sandbox` and `host` runtimes, which manage directories, child processes and scripts.

They implement the protocols `Runtime` and `Executor` of `common.contract`, where the public methods are documented.
"""

from __future__ import annotations

import asyncio
import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

from pistage.agent.gpus import GpuPool
from pistage.agent.runtimes.common import output_files
from pistage.agent.runtimes.common.contract import (
    SHORTAGE_ERRNOS,
    AttemptNotes,
    ExecutionError,
    FollowService,
    Provisions,
    ReportWaiting,
    RunningCommand,
    RuntimeOffer,
    ShellLauncher,
    StepCommand,
)
from pistage.agent.runtimes.common.devices import AttemptGpus
from pistage.agent.runtimes.common.disk_caches import DiskCache, NeededImages
from pistage.agent.runtimes.common.file_trees import FileTree
from pistage.agent.runtimes.common.pulls import AttemptPulls
from pistage.agent.runtimes.process.child import ChildProcess
from pistage.agent.runtimes.process.directory_files import DirectoryTree
from pistage.agent.runtimes.process.interpreters import Interpreters
from pistage.agent.runtimes.process.open_directories import MappedDirectory
from pistage.agent.runtimes.process.scripts import ProcessPrograms
from pistage.agent.runtimes.process.secret_files import SecretFiles
from pistage.agent.runtimes.process.tree_removal import remove_tree
from pistage.config.local_mounts import opened_paths
from pistage.config.services import AgentConfig
from pistage.core import ids
from pistage.core.plans.env_files import ENV
from pistage.core.plans.plan import Compat, Context, FailureClass, Step
from pistage.file_status import exists, is_symlink
from pistage.value import Frozen
from pistage.wire import Assign

WORKSPACE = "/workspace"
SUMMARIES = "summaries"  # the subdirectory for the $PISTAGE_SUMMARY of each step in a context
# Older agents recorded the pid and the start time of each process, and the `host` runtime still kills such leftover
# processes. These placeholders keep the record's format, and tell that runtime that there is nothing to kill.
_NO_PID = 0
_NO_START_TIME = 0


class ProcessResources(Frozen):
    """The state that all attempts on a `sandbox` or `host` agent share.

    It includes the root directory, the settings, the executors of active attempts, and the files of scripts and
    secrets.
    """

    root: Path
    ignores_images: bool
    bind_paths: Callable[[], Sequence[str]]  # host directories that tasks may mount
    executors: set[ProcessExecutor]
    programs: ProcessPrograms
    secret_files: SecretFiles


class ProcessRuntime:
    """Base class of the runtimes that run steps as child processes.

    A restarted agent could not reattach to their output, so the processes stop with the agent.
    """

    is_lasting = False  # running steps do not survive an agent restart
    trouble = ""  # why the runtime cannot start anything at the moment; this one always can
    offer = RuntimeOffer()  # the runtime's own capacity, labels and restrictions; this one has the defaults

    def __init__(self, settings: AgentConfig, interpreters: Interpreters, *, is_sandboxed: bool) -> None:
        self._settings = settings
        self._root = settings.data_dir / "workspaces"
        self._programs = ProcessPrograms(settings, interpreters, is_sandboxed=is_sandboxed)
        self._resources = ProcessResources(
            root=self._root,
            ignores_images=settings.ignore_images,
            executors=set(),
            # `opened_paths` are those that `pistage run` has additionally allowed its local agent to mount.
            bind_paths=lambda: (*settings.bind_paths, *opened_paths(settings.data_dir)),
            programs=self._programs,
            secret_files=SecretFiles(settings.data_dir),
        )

    async def open(self, background: asyncio.TaskGroup) -> None:
        self._root.mkdir(mode=0o700, parents=True, exist_ok=True)

    async def close(self) -> None:
        for executor in list(self._resources.executors):
            await executor.kill()

    def languages(self) -> tuple[str, ...]:
        return self._programs.interpreters.names()

    def installs(self) -> tuple[str, ...]:
        """Return the script languages for which this runtime can install required packages."""
        return tuple(name for name in self.languages() if self._programs.can_install(name))

    async def image_id(self, name: str) -> str | None:
        return None

    def disk_caches(self, needed: NeededImages) -> Sequence[DiskCache]:
        return [self._programs.disk_cache()]

    async def sweep(self, cluster_id: str, attempts: Collection[str], runs: Collection[str]) -> None:
        """Remove leftover files and directories, except those of the active `attempts`."""
        await self._programs.sweep()
        self._resources.secret_files.sweep(attempts)
        for directory in list(self._root.iterdir()):
            if ids.is_id(directory.name) and directory.name not in attempts:
                await asyncio.to_thread(remove_tree, directory)


class ProcessExecutor(ABC):
    """Base class for running one attempt's steps as child processes of the agent.

    A "context" is a group of steps that would share a container. Here they share a local directory instead. The
    executor is listed in `ProcessResources.executors` until it is closed.
    """

    def __init__(self, resources: ProcessResources, assign: Assign, notebook: AttemptNotes, gpus: GpuPool) -> None:
        self._resources = resources
        self._gpus = AttemptGpus(gpus, assign.attempt_id, notebook)
        self._assign = assign
        self._notes = notebook
        assert ids.is_id(assign.attempt_id), "the attempt id must be safe as a directory name"
        self._root = resources.root / assign.attempt_id
        resources.executors.add(self)
        self._children: list[ChildProcess] = []
        self.pulls = AttemptPulls()
        self.provisions = Provisions()
        self._ca_bundle = self._root / "ca-bundle.pem"

    @abstractmethod
    async def launch(self, directory: Path, context: Context, command: StepCommand) -> ChildProcess:
        """Start a step's `command` as a child process of the agent.

        `directory` is a local directory with the subdirectories `workspace` and `tmp`, which the step uses.
        """

    @abstractmethod
    async def launch_shell(self, directory: Path, context: Context, command: StepCommand) -> ShellLauncher:
        """Start the helper process that serves a debug shell, with the same files and variables as the step
        `command`.
        """

    @abstractmethod
    async def start_installer(
        self, words: Sequence[str], directory: Path, volumes: Sequence[tuple[Path, str, bool]]
    ) -> ChildProcess:
        """Start a package manager, such as pip, with the command line `words`.

        `directory` is reserved for the package manager's own use. `volumes` lists the directories to mount, each as a
        tuple of the local path, the mount point and a read-only flag.
        """

    @abstractmethod
    def with_outputs(self, command: StepCommand, directory: Path) -> StepCommand:
        """Return `command` with $PISTAGE_OUTPUTS set, so that the step writes its task outputs to `directory` on this
        machine.
        """

    @abstractmethod
    def with_variables(self, command: StepCommand, directory: Path) -> StepCommand:
        """Return `command` with $PISTAGE_ENV set to `directory` on this machine, where the step can export variables to
        subsequent steps.
        """

    @abstractmethod
    def summaries_path(self, directory: Path) -> str:
        """Return the path at which a step sees the subdirectory `SUMMARIES` of `directory`."""

    @abstractmethod
    def places(self, directory: Path, step: Step) -> Sequence[MappedDirectory]:
        """Return the directories other than the workspace that a step can write to.

        `directory` is the local directory that contains the step's workspace and its /tmp.
        """

    @abstractmethod
    def home_of(self, step: Step) -> str:
        """Return the home directory of the step's user, as the step sees it."""

    @abstractmethod
    def with_secrets(self, command: StepCommand, directory: Path) -> StepCommand:
        """Return `command` with environment variables that give the path of each of its secret files.

        The files are in `directory` on this machine.
        """

    @abstractmethod
    def refusals(self) -> Iterator[tuple[bool, str]]:
        """Check the task for features that this runtime does not support.

        Yield one pair per unsupported feature: True if the task uses the feature, and the error message to report in
        that case.
        """

    async def resolve_tags(self) -> None:  # noqa: B027 - no subclass has images
        """Do nothing, since process runtimes have no images."""

    async def wait_for_place(self, tell: ReportWaiting) -> bool:
        """Skip the wait for free capacity, since the masters have already reserved it on this machine.

        Always return False, which means that the start of the task's timeout is not postponed.
        """
        return False

    async def prepare(self) -> None:
        refusals = (reason for is_asked, reason in self.refusals() if is_asked)
        reason = next(refusals, None) or self._image_refusal()
        if reason is not None:
            raise ExecutionError(FailureClass.REFUSED, reason)

    def _needs_user(self) -> bool:
        """Return whether any step must run as the `user` that it names.

        If the agent ignores images, it also ignores `user` in the steps of imported GitHub jobs.
        """
        named = [step for step in self._assign.task.steps() if step.user]
        if self._resources.ignores_images:
            return any(step.compat is not Compat.GITHUB for step in named)
        return bool(named)

    def _image_refusal(self) -> str | None:
        task = self._assign.task
        image = next((context.image for context in task.contexts if task.needs_image(context)), None)
        if image is None or self._resources.ignores_images:
            return None
        return f"this agent runs no containers, so it cannot run {image}; ignore_images runs steps without them"

    async def start_service(self, index: int, command: StepCommand, follow: FollowService) -> None:
        raise AssertionError("`prepare` refuses a task with services")

    async def start(self, context: Context, command: StepCommand) -> RunningCommand:
        note = f"process:{command.key}"
        # A command that may have been started before cannot be continued, and must not run a second time.
        # `is_cut_off` reports that the end of its output may be lost.
        if self._may_have_started(command, note):
            raise ExecutionError(
                FailureClass.LOST, "the agent was restarted, which ended its processes", is_cut_off=True
            )
        if command.script is None and not (command.program or command.entrypoint or command.command):
            raise ExecutionError(
                FailureClass.REFUSED, "the step has no command, and this agent runs no image that could provide one"
            )
        with _workspace_errors():
            directory, command = await self._prepare_command(context, command)
            await self._gpus.of(context)  # may take long, so it precedes recording the start
            # This record in the agent's journal prevents the command from ever starting twice.
            self._notes.write(note, [_NO_PID, _NO_START_TIME])
            command.launch.begin()  # from now on, a cancellation has to stop the command
            child = await self.launch(directory, context, command)
        self._children.append(child)
        return child

    def _may_have_started(self, command: StepCommand, journal_key: str) -> bool:
        """Return whether an earlier agent process may already have started `command`."""
        has_machine_rebooted = self._notes.is_inherited and not self._notes.is_of_this_boot
        return command.is_resumed or has_machine_rebooted or bool(self._notes.read(journal_key))

    async def shell(self, context: Context, command: StepCommand) -> ShellLauncher:
        with _workspace_errors():
            directory, command = await self._prepare_command(context, command)
            return await self.launch_shell(directory, context, command)

    async def _prepare_command(self, context: Context, command: StepCommand) -> tuple[Path, StepCommand]:
        """Create the directories and files that a command needs, such as its workspace, script and secret files.

        Return the directory that contains the workspace, and the command updated with the new paths.
        """
        assert context.id.isalnum(), "contexts are named by the planner"
        directory = self._root / context.id
        self._make_directories(directory)
        if self.provisions.ca_bundle and not exists(self._ca_bundle):
            self._ca_bundle.write_bytes(self.provisions.ca_bundle)
        command = output_files.with_summary(command, self.summaries_path(directory))
        if self._assign.task.outputs:
            (self._root / "outputs").mkdir(exist_ok=True)
            command = self.with_outputs(command, self._root / "outputs")
        if command.variables_of:  # the id of the step whose $PISTAGE_ENV directory the command gets
            variables = self._variables_directory(command.variables_of)
            variables.mkdir(exist_ok=True)
            command = self.with_variables(command, variables)
        if command.program is not None:
            command = await self._resources.programs.prepared(
                command, command.program, directory, holder=self._assign.attempt_id, start=self.start_installer
            )
        if command.secret_files:
            secret_dir = self._resources.secret_files.write(self._assign.attempt_id, command.key, command.secret_files)
            command = self.with_secrets(command, secret_dir)
        return directory, command

    def _make_directories(self, directory: Path) -> None:
        for path in (self._root, directory, directory / "tmp", directory / SUMMARIES):
            path.mkdir(exist_ok=True)
        self._make_workspace(directory / "workspace")

    def _make_workspace(self, path: Path) -> None:
        if not self._assign.task.shares_workspace:
            path.mkdir(exist_ok=True)
        elif not is_symlink(path):
            shared = self._root / "workspace"
            shared.mkdir(exist_ok=True)
            path.symlink_to(shared)

    async def workspace(self) -> FileTree:
        shared = self._root / "workspace"
        with _workspace_errors():
            for path in (self._root, shared):
                path.mkdir(exist_ok=True)
        # `names` are the absolute paths under which steps see the root of the tree.
        return DirectoryTree([MappedDirectory(directory=shared)], names=(WORKSPACE, str(shared)), home=WORKSPACE)

    async def known_user(self, step: Step) -> str | None:
        """Return "", since all steps run as the same user."""
        return ""

    async def files_of(self, step: Step) -> FileTree:
        directory = self._root / step.context
        with _workspace_errors():
            self._make_directories(directory)
        shared = self._root if self._assign.task.shares_workspace else directory
        workspace = MappedDirectory(path=WORKSPACE.strip("/"), directory=shared / "workspace")
        return DirectoryTree([workspace, *self.places(directory, step)], names=("/",), home=self.home_of(step))

    async def outputs(self, context: Context) -> Mapping[str, bytes]:
        """Return the files that the task's steps have written to $PISTAGE_OUTPUTS, keyed by name.

        All steps share one such directory in this runtime, so `context` is ignored.
        """
        return await asyncio.to_thread(output_files.files_in, self._root / "outputs")

    async def variables(self, step: Step) -> Mapping[str, bytes]:
        return await asyncio.to_thread(output_files.files_in, self._variables_directory(step.id), ENV)

    async def summary(self, step: Step, bytes_max: int) -> bytes:
        directory = self._root / step.context / SUMMARIES
        name = output_files.summary_name(step.id)
        if not os.path.lexists(directory / name):  # noqa: ASYNC240 - most steps write none, and a thread costs more
            return b""
        return await asyncio.to_thread(output_files.start_of_file, directory, name, bytes_max)

    def _variables_directory(self, step_id: str) -> Path:
        assert step_id.isalnum(), "steps are numbered by the planner"
        return self._root / f"env-{step_id}"

    async def forget_secrets(self, context: Context, command: StepCommand) -> None:
        self._resources.secret_files.remove(self._assign.attempt_id, command.key)

    async def complaints(self) -> Sequence[str]:
        """Return no failures, since process runtimes have no services."""
        return ()

    def retire(self, context: Context) -> None:
        """Release the GPUs of a group of steps (`context`) that has finished.

        The group's directory is not removed until the attempt ends.
        """
        self._gpus.release(context)

    async def kill(self) -> None:
        """Kill all child processes of the attempt and remove its secret files, leaving its directories in place."""
        for child in self._children:
            await child.kill()
        if any(step.secrets for step in self._assign.task.steps()):
            self._resources.secret_files.remove(self._assign.attempt_id)

    async def close(self) -> None:
        await self.kill()
        for child in self._children:
            child.close()
        if not self._try_remove_empty_directories():
            await asyncio.to_thread(remove_tree, self._root)
        self._gpus.release_all()
        self._resources.programs.let_go(self._assign.attempt_id)  # its scripts' cached packages may now be evicted
        self._resources.executors.discard(self)

    def _try_remove_empty_directories(self) -> bool:
        """Try to remove the attempt's directories with `rmdir`, and return whether they are gone.

        This fast path works only for empty directories, and avoids a recursive removal in a thread.
        """
        contexts = [self._root / context.id for context in self._assign.task.contexts]
        try:
            for directory in contexts:
                if exists(directory):
                    for path in (directory / "workspace", directory / "tmp", directory / SUMMARIES, directory):
                        path.rmdir()
            self._root.rmdir()
        except FileNotFoundError:
            return not exists(self._root)
        except OSError:
            return False
        return True


@contextmanager
def _workspace_errors() -> Iterator[None]:
    """Re-raise an OSError as an ExecutionError, around code that creates the task's workspace."""
    try:
        yield
    except OSError as error:
        raise _workspace_error(error) from None


def _workspace_error(error: OSError) -> ExecutionError:
    failure = FailureClass.LOST if error.errno in SHORTAGE_ERRNOS else FailureClass.FAILURE
    return ExecutionError(failure, f"the workspace could not be created: {error}")
