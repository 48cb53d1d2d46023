"""Runs several steps in one container.

The container's main process is Pistage's step supervisor, which keeps the container alive and starts each command. The
agent sends it encoded requests ("orders"), such as "write this secret file", and `carry_out` waits until they are done.

Each command gets a random nonce, which is saved in the attempt's journal before the command starts. A restarted agent
uses the nonce to reattach to the command, so that no command runs twice. `supervisor_startup` decides whether that
agent can still use the container.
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
from pistage.agent.runtimes.docker import policy
from pistage.agent.runtimes.docker.command import DockerContainer
from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.engine.errors import ChannelError, EngineError
from pistage.agent.runtimes.docker.subcommands import start_subcommand
from pistage.agent.runtimes.docker.supervisor_startup import ContainerStoppedError, SupervisorStartup
from pistage.agent.runtimes.supervisor.command import SupervisedCommand
from pistage.agent.runtimes.supervisor.frames import SupervisorOrder, order
from pistage.agent.runtimes.supervisor.requests import archive_orders, secret_orders, secret_removals
from pistage.core.plans.plan import FailureClass

_EXEC = "exec:"  # journal key prefix, plus a command's key, for the nonce with which the command was started


class SharedContainer:
    """A long-running container that runs several commands of a task.

    The container is created when it is first needed. Each of three methods includes the stages before it:

    1. `started` makes sure that the container runs.
    2. `opened` makes sure that it also has its directories. This is a separate stage only with `starts_early`.
    3. `start` runs one command in it.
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
        archives: Sequence[bytes] = (),
        timed: Callable[[], contextlib.AbstractContextManager[object]] = contextlib.nullcontext,
        starts_early: bool = False,
        main_key: str = "",
    ) -> None:
        """Describe the container, without creating it.

        - `notebook` is the attempt's journal, and `context_id` is the container's id in the plan.
        - `image` fetches the engine's description of the image.
        - `create` adds the image to a spec and creates the container. It returns None if the container exists.
        - `workdirs` are directories to create, and `own` existing ones. The steps' `users` may then write to both.
        - `marked` puts `=` before each directory that only one user writes to, which selects its permissions.
        - `keys` are those of the commands that run here, without any retry suffix. None stands for all commands.
        - `archives` are unpacked before the container starts, and `timed` measures that start.
        - `starts_early` means before the checkout, so the directories must be created later.
        - `main_key` is the command whose log also gets the writes to /proc/1/fd/1 and /proc/1/fd/2.
        """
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
        self._command_keys = keys
        self._startup = SupervisorStartup(engine, notebook, name=name, context_id=context_id, archives=archives)
        self._timed = timed
        self._starts_early = starts_early
        self._main_key = main_key
        self._pending_directories_order: bytes | None = None  # set between stages 1 and 2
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
            if self._pending_directories_order is not None:
                await DockerContainer(self._engine, self.container).carry_out(self._pending_directories_order)
                self._pending_directories_order = None
        return self.container

    async def started(self) -> str:
        """Return the id of the running container, creating and starting it if necessary."""
        async with self._lock:
            if not self.container:
                with self._timed():
                    self.container = await self._create_and_start()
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
        except ContainerStoppedError:
            container = self._name  # the stopped container still has the command's output
        return self._command(container, command, nonce)

    def _command(self, container: str, command: StepCommand, nonce: str) -> SupervisedCommand:
        running = SupervisedCommand(DockerContainer(self._engine, container, self._user(command)), command.key, nonce)
        # `running` calls this if the supervisor reports that it never received the command.
        running.relaunch = partial(self._launch, running, command)
        return running

    async def _launch(self, running: SupervisedCommand, command: StepCommand) -> None:
        config = self._image_config
        env = {**image_home(config), **command.env, **secret_paths(command), **script_variables(command)}
        argv = container_argv(command, config.get("Entrypoint") or (), config.get("Cmd") or ())
        file_orders = list(archive_orders(command.archive)) if command.archive else []
        # `command.launch` is a flag that records that the command may be running.
        await running.start(
            argv, env, workdir=command.workdir, stdin=command.input, before=file_orders, launch=command.launch
        )

    async def _create_and_start(self) -> str:
        """Bring the container to stage 1, and return its id."""
        image = await self._fetch_image()
        self._image_config = image.get("Config") or {}
        workdirs = await self._with_private_marks(self._workdirs)
        owned = await self._with_private_marks(self._owned_directories)
        # The user of all steps, "" for root, or a special value if the steps have different users.
        owner = owner_of(user or self._image_config.get("User") for user in self._users)

        # The supervisor's syntax is: init [--main KEY] OWNER [WORKDIR... -- OWNED_DIRECTORY...]
        arguments = ["--main", self._main_key, owner] if self._main_key else [owner]
        directories = [*workdirs, "--", *owned]
        if self._starts_early and not self._has_run_commands():
            self._pending_directories_order = order(SupervisorOrder.DIRECTORIES, owner, *directories)
        else:
            arguments += directories
        spec = policy.ContainerSpec(
            image="", entrypoint=(supervisor.PATH, "init"), command=arguments, user="0", workdir="/"
        )

        created_id = await self._create(spec)
        has_agent_restarted = self._notes.is_inherited
        if created_id is None or has_agent_restarted:
            is_unused = self._pending_directories_order is not None
            return await self._startup.resume(created_id, is_unused=is_unused, has_run_commands=self._has_run_commands)
        await self._startup.start(created_id)
        return created_id

    async def _with_private_marks(self, directories: Sequence[str]) -> Sequence[str]:
        return await self._mark_private(directories) if self._mark_private else directories

    def _has_run_commands(self) -> bool:
        """Return whether the journal shows a command of this container, or its port forwarder."""
        forwarder_key = f"ports-{self._context_id}"  # the command that forwards local ports to the task's services
        if self._notes.read(_EXEC + forwarder_key) is not None:
            return True
        return any(self._runs_here(key.removeprefix(_EXEC)) for key, _ in self._notes.notes(_EXEC))

    def _runs_here(self, command_key: str) -> bool:
        """Return whether the command with this key belongs to this container."""
        if self._command_keys is None:
            return True
        first_try_key, _, _ = command_key.partition("-")  # "3" for "3-retry1"
        return first_try_key in self._command_keys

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
