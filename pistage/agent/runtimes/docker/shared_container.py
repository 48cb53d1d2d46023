"""Runs several steps in one container.

The container's main process is Pistage's step supervisor, which keeps the container alive and starts each command. The
agent talks to the supervisor over one connection, the "channel". It carries several "links", each of which sends
requests ("orders"), such as "write this secret file". `carry_out` sends orders and waits until they are done.

A "context" is the plan's description of one container of a task.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Any

from pistage.agent.runtimes import supervisor
from pistage.agent.runtimes.common.containers import container_argv, owner_of, secret_paths
from pistage.agent.runtimes.common.contract import (
    AttemptNotes,
    ExecutionError,
    RunningCommand,
    ShellLauncher,
    StepCommand,
    refused,
)
from pistage.agent.runtimes.common.script_files import script_variables
from pistage.agent.runtimes.common.volumes import check_workspace_mount
from pistage.agent.runtimes.docker import policy
from pistage.agent.runtimes.docker.command import DockerContainer
from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.engine.errors import ChannelError, EngineError
from pistage.agent.runtimes.docker.engine.resource_exhaustion import retry_during_shortage
from pistage.agent.runtimes.docker.engine.tar_stream import without_padding
from pistage.agent.runtimes.docker.subcommands import start_subcommand
from pistage.agent.runtimes.supervisor.command import SupervisedCommand
from pistage.agent.runtimes.supervisor.frames import SupervisorOrder, order
from pistage.agent.runtimes.supervisor.requests import archive_orders, secret_orders, secret_removals
from pistage.core.plans.plan import FailureClass

_EXEC = "exec:"  # journal key prefix, plus a command's key, for the nonce with which the command was started
_SUPERVISOR = "supervisor:"  # journal key prefix, plus the container's name, for the version of its supervisor


class _ContainerStoppedError(ExecutionError):
    """Raised if a container that was created before an agent restart has stopped."""


class SharedContainer:
    """A long-running container that runs several commands of a task.

    The container is created when it is first needed: `image` returns the engine's description of its image, and
    `create` creates it.

    The supervisor then prepares two lists of directories for the steps' `users` to write to: `workdirs`, which it
    creates, and `own`, which already exist. The callback `marked` puts `=` in front of each path that only one user
    needs to write to. The supervisor chooses the directory's permissions by that prefix.

    A container that `starts_early` gets its directories only after the checkout. So there are three stages:

    1. `started` makes sure that the container runs.
    2. `opened` makes sure that it also has its directories.
    3. `start` runs one command in it.

    Each command gets a random nonce, which is saved in the journal (`notebook`) before the command starts. A restarted
    agent uses the nonce to reattach to the command, so that no command runs twice. If the container has disappeared
    after it ran a command, the attempt is lost, because a new container would lack that command's changes.
    """

    def __init__(
        self,
        engine: Engine,
        notebook: AttemptNotes,
        *,
        context_id: str,
        image: Callable[[], Awaitable[dict[str, Any]]],
        create: Callable[[policy.ContainerSpec], Awaitable[str | None]],
        name: str,
        workdirs: Sequence[str],
        own: Sequence[str],
        users: Sequence[str],
        marked: Callable[[Sequence[str]], Awaitable[list[str]]] | None = None,
        keys: Collection[str] | None = None,
        archives: Sequence[bytes] = (),  # unpacked before it starts
        timed: Callable[[], contextlib.AbstractContextManager[object]] = contextlib.nullcontext,  # measures its start
        starts_early: bool = False,  # before the checkout, so its directories are created later
        main_key: str = "",  # the command whose log also gets writes to /proc/1/fd/1 and /proc/1/fd/2
    ) -> None:
        self._engine = engine
        self._notes = notebook
        self._context_id = context_id
        self._fetch_image = image
        self._create = create
        self._name = name
        self._workdirs = workdirs
        self._owned_directories = own
        self._users = users
        self._mark_private = marked
        # The keys of the commands that run in this container, without any retry suffix. None stands for all commands.
        self._keys = keys
        self._archives = archives
        self._timed = timed
        self._starts_early = starts_early
        self._main_key = main_key
        self._directories_request = b""  # set while a container that started early still lacks its directories
        self._lock = asyncio.Lock()
        self.container = ""  # its id, once it has started
        self._image_config: dict[str, Any] = {}

    async def start(self, command: StepCommand) -> RunningCommand:
        """Start a command in the container, or reattach to it if the journal shows that it was already started."""
        nonce = self._notes.read(_EXEC + command.key)
        if nonce is None:  # the command is new
            # This call is outside `try`, so that a failure to create the container is not reported as its loss.
            await self.opened()
        try:
            if nonce is None:
                return await self._start_new(command)
            return await self._reattach_command(command, nonce)
        except EngineError as error:
            if await self._engine.status(self.container or self._name) == "running":
                raise
            raise ExecutionError(FailureClass.LOST, f"its container is gone: {error.message}") from None

    async def opened(self) -> str:
        """Return the id of the container once it is ready for commands."""
        await self.started()
        async with self._lock:
            if self._directories_request:
                await DockerContainer(self._engine, self.container).carry_out(self._directories_request)
                self._directories_request = b""
        return self.container

    async def started(self) -> str:
        """Return the id of the running container, creating and starting it if necessary."""
        async with self._lock:
            if not self.container:
                with self._timed():
                    await self._create_and_start()
        return self.container

    async def shell(self, command: StepCommand) -> ShellLauncher:
        container = await self.opened()
        user = self._user(command)
        await self._change_secrets(command, *secret_orders(command))
        pipes = await start_subcommand(self._engine, container, "shell", user=user)
        env = {**image_home(self._image_config), **command.env, **secret_paths(command)}
        return ShellLauncher(pipes=pipes, env=env, workdir=command.workdir)

    async def forget_secrets(self, command: StepCommand) -> None:
        """Remove the command's secret files from the container."""
        if self.container:
            await self._change_secrets(command, *secret_removals(command))

    async def _change_secrets(self, command: StepCommand, *orders: bytes) -> None:
        if orders:
            with await DockerContainer(self._engine, self.container, self._user(command)).connect() as link:
                try:
                    await link.carry_out(*orders)
                except ExecutionError as error:
                    raise refused(f"its secrets could not be written as files: {error.reason}") from None

    async def _start_new(self, command: StepCommand) -> RunningCommand:
        await self._change_secrets(command, *secret_orders(command))
        nonce = os.urandom(12).hex()
        self._notes.write(_EXEC + command.key, nonce)
        await self._notes.flush()  # otherwise a command could start twice in a container that survives a reboot
        running = self._command(self.container, command, nonce)
        # If the channel breaks here, `running` finds out later whether the command arrived, and relaunches it if not.
        with contextlib.suppress(ChannelError):
            await self._launch(running, command)
            running.relaunch = None  # the launch succeeded, so it must not be repeated
        return running

    async def _reattach_command(self, command: StepCommand, nonce: str) -> RunningCommand:
        try:
            container = await self.opened()
        except _ContainerStoppedError:
            container = self._name  # the stopped container still has the command's output
        return self._command(container, command, nonce)

    def _command(self, container: str, command: StepCommand, nonce: str) -> SupervisedCommand:
        running = SupervisedCommand(DockerContainer(self._engine, container, self._user(command)), command.key, nonce)
        # `running` calls this if the supervisor reports that it never received the command.
        running.relaunch = partial(self._launch, running, command)
        return running

    async def _create_and_start(self) -> None:
        image = await self._fetch_image()
        self._image_config = image.get("Config") or {}
        workdirs = await self._with_marks(self._workdirs)
        owned = await self._with_marks(self._owned_directories)
        # The user of all steps, "" for root, or a special value if the steps have different users.
        owner = owner_of(user or self._image_config.get("User") for user in self._users)
        # The supervisor's syntax is: init [--main KEY] OWNER WORKDIR... -- OWNED_DIRECTORY...
        arguments = [owner, *workdirs, "--", *owned]
        if self._starts_early and not self._has_run_commands():  # `opened` creates the directories
            self._directories_request = order(SupervisorOrder.DIRECTORIES, *arguments)
            arguments = [owner]
        if self._main_key:
            arguments = ["--main", self._main_key, *arguments]
        # `create` fills in the image.
        spec = policy.ContainerSpec(
            image="", entrypoint=(supervisor.PATH, "init"), command=arguments, user="0", workdir="/"
        )
        created_id = await self._create(spec)  # None if the container already exists
        if created_id is None or self._notes.is_inherited:  # `is_inherited` means that the agent has restarted
            self.container = await self._reattach_container(fresh=created_id)
        else:
            await self._start_container(created_id)
            self.container = created_id

    async def _with_marks(self, directories: Sequence[str]) -> Sequence[str]:
        return await self._mark_private(directories) if self._mark_private else directories

    def _has_run_commands(self) -> bool:
        """Return whether the journal shows a command of this container, or its port forwarder."""
        forwarder_key = f"ports-{self._context_id}"  # the command that forwards local ports to the task's services
        if self._notes.read(_EXEC + forwarder_key) is not None:
            return True
        return any(self._runs_here(key.removeprefix(_EXEC)) for key, _ in self._notes.notes(_EXEC))

    def _runs_here(self, command_key: str) -> bool:
        """Return whether the command with this key belongs to this container."""
        if self._keys is None:
            return True
        first_try_key, _, _ = command_key.partition("-")  # "3" for "3-retry1"
        return first_try_key in self._keys

    async def _start_container(self, container: str) -> None:
        await self._install_supervisor(container, *self._archives)
        await retry_during_shortage(lambda: self._engine.start(container))
        check_workspace_mount(self._notes)  # raises if a restart has undone the mounts that the journal lists

    async def _install_supervisor(self, container: str, *others: bytes, is_ready: bool = False) -> None:
        """Unpack the supervisor and the archives `others` in the container.

        `is_ready` adds the marker file that the supervisor normally writes once the container is ready for commands.
        """
        archive = supervisor.archive(self._engine.architecture, is_ready=is_ready)
        await self._engine.unpack(container, without_padding(*others, archive))  # joined into one tar archive
        self._notes.write(_SUPERVISOR + self._name, supervisor.version())

    async def _reattach_container(self, fresh: str | None) -> str:
        """Reattach to the container that the attempt used before the agent restarted, and return the id.

        If the original container was gone, `fresh` is the id of a replacement that has just been created. The
        replacement is used only if no command had run in the original. Otherwise `ExecutionError` (`lost`) is raised.
        """
        inspected = await self._engine.inspect(fresh or self._name)
        if inspected is None:
            raise _removed_error()
        status = inspected["State"]["Status"]
        if status in {"running", "paused"}:
            if self._notes.read(_SUPERVISOR + self._name) != supervisor.version():
                # Another version of Pistage created the container, so replace its supervisor.
                # In old versions, the main process was a shell, which never writes the marker file for "ready".
                lacks_ready_marker = inspected["Path"] != supervisor.PATH
                await self._install_supervisor(inspected["Id"], is_ready=lacks_ready_marker)
            return str(inspected["Id"])
        if self._may_start(status, is_replacement=bool(fresh)):
            await self._start_container(inspected["Id"])
            return str(inspected["Id"])
        if fresh:
            raise _removed_error()
        raise _ContainerStoppedError(FailureClass.LOST, f"the container of context {self._context_id} is {status}")

    def _may_start(self, status: str, *, is_replacement: bool) -> bool:
        """Return whether a restarted agent may start a container that is not running."""
        # The request is pending only for a container that `starts_early` and has run no command, so nothing is lost.
        if self._directories_request:
            return True
        if status != "created":
            return False
        # It has never started. A replacement lacks whatever the earlier commands left in the original.
        lacks_earlier_changes = is_replacement and self._has_run_commands()
        return not lacks_earlier_changes

    async def _launch(self, running: SupervisedCommand, command: StepCommand) -> None:
        config = self._image_config
        env = {**image_home(config), **command.env, **secret_paths(command), **script_variables(command)}
        argv = container_argv(command, config.get("Entrypoint") or (), config.get("Cmd") or ())
        files = list(archive_orders(command.archive)) if command.archive else []
        # The orders in `files` are sent first. `command.launch` is a flag that records that the command may be running.
        await running.start(
            argv, env, workdir=command.workdir, stdin=command.input, before=files, launch=command.launch
        )

    def _user(self, command: StepCommand) -> str:
        return command.user or self._image_config.get("User") or ""


def image_home(config: Mapping[str, Any]) -> dict[str, str]:
    """Return the variable HOME if an image's configuration sets it. It then applies to every user."""
    variables = (variable.partition("=") for variable in config.get("Env") or ())
    home = {name: value for name, _, value in variables}.get("HOME")
    return {"HOME": home} if home else {}


def is_supervised_container(known: Mapping[str, Any]) -> bool:
    """Return whether a container's main process only keeps it alive for execs, given its inspect data."""
    argv = [known["Path"], *known["Args"]]
    if argv[:2] == [supervisor.PATH, "init"]:
        return True
    # Older versions used a shell as the main process: /bin/sh -c SCRIPT pistage.
    word_after_script = argv[3:4]
    return argv[0] == "/bin/sh" and word_after_script == ["pistage"]


def _removed_error() -> ExecutionError:
    return ExecutionError(FailureClass.LOST, "its container was removed by something other than Pistage")
