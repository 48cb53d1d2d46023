"""Runs an attempt on a Docker or Podman engine, and manages the attempt's containers, networks and volumes.

A `Context` is the plan's description of a step container. Such a container runs in one of two ways:

- A supervised container (`SharedContainer`) has Pistage's step supervisor as its main process, which starts commands.
- A single-command container has the step's command as its main process. The supervisor's `feed` subcommand may still
  launch that command, but then replaces itself with it.

`_is_supervised` chooses between them. This module describes each container, and the base class `ContainerFactory`
creates it. An attempt is "inherited" if it began before the agent restarted, so its containers may exist already.

A command's `key` is its id within the attempt: a step's id, or "s0" for the first service. A "lone script" is a script
that is its task's only step, and needs a checkout, artifacts or reports.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from pistage.agent.gpus import GpuPool
from pistage.agent.runtimes import supervisor
from pistage.agent.runtimes.common import output_files, programs
from pistage.agent.runtimes.common.containers import WORKSPACE, container_argv, service_command
from pistage.agent.runtimes.common.contract import (
    AGENT_PASSWORD,
    AttemptNotes,
    EngineContainer,
    ExecutionError,
    FetchLogin,
    FollowService,
    ReportWaiting,
    RunningCommand,
    ShellLauncher,
    ShellPipes,
    StepCommand,
    no_login,
)
from pistage.agent.runtimes.common.file_trees import FileTree
from pistage.agent.runtimes.common.private_engine import BUILDER, ENGINE, engine_of, reaches_engine
from pistage.agent.runtimes.common.script_files import as_main_process, is_too_long_for_variable
from pistage.agent.runtimes.common.step_users import marked_if_private
from pistage.agent.runtimes.common.volumes import TOOLS_MOUNT, check_workspace_mount, own_volumes
from pistage.agent.runtimes.docker import policy
from pistage.agent.runtimes.docker.archives import writable_file
from pistage.agent.runtimes.docker.container_factory import ContainerFactory
from pistage.agent.runtimes.docker.container_files import ContainerTree
from pistage.agent.runtimes.docker.container_log import ContainerLog
from pistage.agent.runtimes.docker.engine.errors import EngineError, EngineGoneError
from pistage.agent.runtimes.docker.engine.resource_exhaustion import retry_during_shortage
from pistage.agent.runtimes.docker.engine.tar_stream import without_padding
from pistage.agent.runtimes.docker.failures import removed_externally, translated_errors
from pistage.agent.runtimes.docker.inits import SYSTEM_INITS, brings_init, is_missing
from pistage.agent.runtimes.docker.main_process import MainProcess, wait_for_engine
from pistage.agent.runtimes.docker.networks_and_volumes import is_engine, local_directory
from pistage.agent.runtimes.docker.open_files import RAISE_IN_SHELL, feed_words, has_failed_to_start
from pistage.agent.runtimes.docker.private_engine import DockerEngineContainer, socket_mounts
from pistage.agent.runtimes.docker.resources import DockerResources
from pistage.agent.runtimes.docker.scripts import DockerPrograms
from pistage.agent.runtimes.docker.services import Services, archive_of_links, refuse_links_over_volumes
from pistage.agent.runtimes.docker.shared_container import SharedContainer, image_home, is_supervised_container
from pistage.agent.runtimes.docker.shell_exec import ShellExec
from pistage.agent.runtimes.docker.step_files import StepFiles
from pistage.agent.runtimes.docker.subcommands import start_subcommand
from pistage.agent.runtimes.docker.supervised_service import ExecService, needs_supervisor
from pistage.agent.runtimes.docker.workspace import (
    WorkspaceAccess,
    WorkspaceTree,
    can_serve_workspace,
    is_lone_script,
    step_needs_supervisor,
)
from pistage.agent.runtimes.gateway.attempt import AttemptGateway
from pistage.agent.runtimes.supervisor.ports import forward_argv, wait_until_forwarding
from pistage.background import all_of
from pistage.core.phases import Phase
from pistage.core.plans.env_files import ENV
from pistage.core.plans.plan import Context, FailureClass, Service, Step
from pistage.core.plans.users import is_root
from pistage.value import replace
from pistage.wire import Assign

_PORTS_FORWARDED = "forwards:"  # prefix of the journal key that marks a context whose service ports are forwarded
_STARTING = "starts:"  # prefix of the journal key that marks a context whose main process may have started
#: The directory of $PISTAGE_SUMMARY in a single-command container. It is the root directory, which already exists,
#: because creating a directory would delay every start.
_SINGLE_COMMAND_SUMMARIES = "/"


class DockerExecutor(ContainerFactory):
    """Runs one attempt in Docker containers, and manages those containers. Implements `Executor`."""

    def __init__(
        self,
        resources: DockerResources,
        assign: Assign,
        notebook: AttemptNotes,
        pool: GpuPool,
        fetch_login: FetchLogin = no_login,
    ) -> None:
        super().__init__(resources, assign, notebook, pool, fetch_login)
        self._removals: dict[str, asyncio.Task[bool]] = {}  # by container name; True once the container is removed
        self._supervised: dict[str, SharedContainer] = {}  # by context id
        self._trees: dict[str, FileTree] = {}  # by step id
        # The single-command containers into which the supervisor was copied for a debug shell.
        self._prepared_for_shell: set[str] = set()
        self._supervisor_lock = asyncio.Lock()
        self._ports_locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._programs = DockerPrograms(
            self._engine, self._images, resources.packages, assign, create=self._create_from_pinned_image
        )
        self._services = Services(
            self._engine,
            self._images,
            assign,
            self._create_main_service,
            network=self._prefix,
            is_podman=resources.is_podman,
        )
        engine_context = engine_of(assign.task)
        self._private_engine = self._engine_container(engine_context) if engine_context else None
        # The agent reaches the workspace through the task's only step container if it can, or else through a helper.
        needs_no_helper = can_serve_workspace(assign.task) and not notebook.is_inherited
        step_container = self._shared_container(assign.task.contexts[0]) if needs_no_helper else None
        self._workspace = WorkspaceAccess(self._engine, step_container, self._start_workspace_helper)

    # --- Preparing the attempt ---

    async def wait_for_place(self, tell: ReportWaiting) -> bool:
        """Return False at once: the masters have reserved capacity, so there is no wait to exclude from the timeout."""
        return False

    async def resolve_tags(self) -> None:
        await self._images.resolve_tags()

    async def prepare(self) -> None:
        if self._engine.is_away:
            # Wait for the engine. An agent that failed tasks at once would appear idle during the outage and attract
            # every task.
            await wait_for_engine(self._engine, EngineGoneError("it was unreachable when the task arrived"))
        with translated_errors():
            await self._attachments.create()
            if self._private_engine is not None:
                await self._private_engine.create_volumes(self._attachments.own_labels)
            if not self._notes.is_inherited:  # otherwise `start_service` decides which ones to start
                await self._services.launch_those_that_need_nothing()

    # --- Running steps ---

    async def start(self, context: Context, command: StepCommand) -> RunningCommand:
        self._workspace.note_step()
        command = output_files.with_directories(self._task, command)
        with translated_errors():
            if command.program is not None:
                command = await self._programs.prepared(context, command, command.program)
            if await self._is_supervised(context, command):
                await self._forward_ports(context)
                return await self._shared_container(context).start(command)
            with self.pulls.time_pull_or_start(Phase.CONTAINER):
                return await self._start_as_main_process(context, command)

    async def shell(self, context: Context, command: StepCommand) -> ShellLauncher:
        self._workspace.note_step()
        command = output_files.with_directories(self._task, command)
        with translated_errors():
            if command.program is not None:  # the shell needs the program's environment variables
                command = await self._programs.prepared(context, command, command.program)
            if await self._is_supervised(context, command):
                return await self._shared_container(context).shell(command)
            name = self._name_of(context.id)
            async with self._supervisor_lock:
                if name not in self._prepared_for_shell:
                    await self._engine.unpack(name, supervisor.archive(self._engine.architecture))
                    self._prepared_for_shell.add(name)
            pipes = await ShellExec.start(self._engine, name, "")  # as the container's default user
        return ShellLauncher(pipes=pipes, env=command.env, workdir=command.workdir)

    async def forget_secrets(self, context: Context, command: StepCommand) -> None:
        with translated_errors():
            await self._shared_container(context).forget_secrets(command)

    async def _forward_ports(self, context: Context) -> None:
        """Start forwarding the services' ports in a step container, unless the journal shows that this was done."""
        if self._private_engine is not None and reaches_engine(self._task, context):
            # This container shares the private engine's network namespace, so forward the ports there.
            context = self._private_engine.context
        async with self._ports_locks[context.id]:
            if not self._has_ports or self._notes.read(_PORTS_FORWARDED + context.id):
                return
            if words := forward_argv(supervisor.PATH, await self._services.routes()):
                command = StepCommand(key=f"ports-{context.id}", script=None, entrypoint=words, workdir="/", user="0")
                await wait_until_forwarding(await self._shared_container(context).start(command))
            self._notes.write(_PORTS_FORWARDED + context.id, True)

    @property
    def _has_ports(self) -> bool:
        return any(service.ports for service in self._task.services)

    # --- Choosing between a supervised and a single-command container ---

    async def _is_supervised(self, context: Context, command: StepCommand) -> bool:
        """Return whether `command` runs in a supervised container, rather than as the main process of its own."""
        if self._is_always_supervised(context):
            return True
        was_supervised = await self._was_supervised(self._name_of(context.id))
        if was_supervised is not None:
            return was_supervised
        if command.is_resumed:  # its container is gone, and a new one must not run the command again
            return False
        image = await self._image_of(context)
        return (
            can_serve_workspace(self._task)  # the agent reaches the workspace through this container
            or self._has_secrets_or_limit(context, command, image)
            or is_too_long_for_variable(command)  # only the supervisor can pass such a script to its shell
            or self._needs_supervisor_as_init(command, image)
        )

    def _is_always_supervised(self, context: Context) -> bool:
        """Return whether the plan alone requires a supervised container, whatever the image and the engine.

        It does if the container runs several commands or uses service ports, caches, tools or secrets.
        """
        steps = self._task.steps_in(context)
        return self._task.is_shared(context) or self._has_ports or any(map(step_needs_supervisor, steps))

    async def _was_supervised(self, name: str) -> bool | None:
        """Return whether a container was started under the supervisor before the agent restarted.

        Return None if the container has not been started. A started container keeps running the way it was started,
        even if this version of the agent would decide differently.
        """
        inspected = await self._engine.inspect(name) if self._notes.is_inherited else None
        if inspected is None or inspected["State"]["Status"] == "created":
            return None
        return is_supervised_container(inspected)

    def _has_secrets_or_limit(self, container: Context | Service, command: StepCommand, image: dict[str, Any]) -> bool:
        """Return whether a command needs the supervisor to receive secrets or to detect out-of-memory kills.

        On cgroup v2, engines miss a kill if the container exits and its cgroup is removed before they read the counter.
        """
        is_limited = self._resources.has_cgroup_v2 and bool(container.resources.memory_bytes)
        return command.has_secrets or (is_limited and not brings_init(command, image, among=SYSTEM_INITS))

    def _needs_supervisor_as_init(self, command: StepCommand, image: dict[str, Any]) -> bool:
        """Return whether the supervisor must take the place of the engine's init process.

        The engine's init is enough for a command that runs as root. Another user needs the supervisor, because the
        engine creates directories and volumes owned by root. A command that is itself an init program needs neither.
        """
        if _runs_as_root(command, image) and self._resources.has_init:
            return False
        return not brings_init(command, image)

    # --- Step containers ---

    def _shared_container(self, context: Context) -> SharedContainer:
        """Return the supervised container of `context`. The engine creates it only when it is first needed.

        Its supervisor then creates the directories `workdirs`, and makes them and the existing directories `own`
        writable for the `users`. `keys` has the keys of the commands that run in it.
        """
        if context.id not in self._supervised:
            steps = self._task.steps_in(context)
            # A lone script may expect to be the main process, so its log also gets what is written to /proc/1/fd/1.
            acts_as_main = is_lone_script(self._task) and not self._is_always_supervised(context)
            self._supervised[context.id] = SharedContainer(
                self._engine,
                self._notes,
                context_id=context.id,
                image=partial(self._image_of, context),
                create=lambda spec: self._create_step(context, spec),
                name=self._name_of(context.id),
                workdirs=tuple(dict.fromkeys(step.workdir for step in steps)),
                # The engine may have created the workspace directory as root, to mount a volume below it.
                own=(*own_volumes(self._assign, context), WORKSPACE),
                users=tuple(step.user or "" for step in steps),
                # This callback marks the directories that only one user needs to write to.
                marked=partial(marked_if_private, self._task, context, self.known_user),
                keys={step.id for step in steps},
                archives=self._output_archives(context),
                timed=lambda: self.pulls.time_pull_or_start(Phase.CONTAINER),
                starts_early=can_serve_workspace(self._task),  # before the checkout
                main_key=steps[0].id if acts_as_main else "",
            )
        return self._supervised[context.id]

    async def _start_as_main_process(self, context: Context, command: StepCommand) -> RunningCommand:
        """Start the command as the container's main process."""
        name = self._name_of(context.id)
        if command.is_resumed:
            self._created.add(name)
            return await self._found(name, command)
        if self._notes.is_inherited and self._notes.read(_STARTING + context.id):
            await self._refuse_second_start(name)
        image = await self._image_of(context)
        spec = self._main_process_spec(context, command, image)
        runs_as_root = _runs_as_root(command, image)
        try:
            return await self._create_and_start(spec, context, command, runs_as_root=runs_as_root)
        except EngineError as error:
            if not spec.has_init or not is_missing(error):
                raise
        # The engine has no init binary, so use the supervisor from now on.
        self._resources.has_init = False
        await self._engine.remove(name)
        return await self._shared_container(context).start(command)

    async def _refuse_second_start(self, name: str) -> None:
        """Raise ExecutionError (`lost`) if the engine cannot tell whether the container `name` has been started."""
        inspected = await self._engine.inspect(name)
        if inspected is None:
            raise removed_externally()
        if inspected["State"]["Status"] == "created" and not self._notes.is_of_this_boot:
            raise ExecutionError(FailureClass.LOST, "the machine was restarted while the step was starting")

    def _main_process_spec(self, context: Context, command: StepCommand, image: dict[str, Any]) -> policy.ContainerSpec:
        """Describe a single-command container that runs `command`."""
        adds_engine_init = not brings_init(command, image)
        config = image.get("Config") or {}
        main = as_main_process(command, prelude=RAISE_IN_SHELL)
        is_shell = main is not command  # `as_main_process` changes only scripts and shell programs
        if not self._resources.is_podman:  # as in Docker's API, an empty list selects the image's value
            main = replace(main, entrypoint=main.entrypoint or None, command=main.command or None)
        entrypoint = main.entrypoint
        words = main.command
        # Podman's init exits with 1 if it cannot run the command. The supervisor exits with 127 or 126 instead.
        has_podman_init = adds_engine_init and self._resources.is_podman
        if not is_shell or command.input or has_podman_init:  # launch it through the supervisor's `feed`
            argv = container_argv(main, config.get("Entrypoint") or (), config.get("Cmd") or ())
            entrypoint = (supervisor.PATH,)
            words = feed_words(argv, command.input or "")
        return policy.ContainerSpec(
            image=context.image,
            entrypoint=entrypoint,
            command=words,
            env=output_files.with_summary(main, _SINGLE_COMMAND_SUMMARIES).env,
            workdir=command.workdir,
            user=command.user or "",
            has_init=adds_engine_init,
        )

    async def _create_and_start(
        self, spec: policy.ContainerSpec, context: Context, command: StepCommand, *, runs_as_root: bool
    ) -> RunningCommand:
        """Create and start a single-command container, or reattach to it if it has started before."""
        container = await self._create_step(context, spec)
        if container is None:
            return await self._found(self._name_of(context.id), command)
        archives = self._output_archives(context) + ([command.archive] if command.archive else [])
        if command.summary_of and not runs_as_root:  # such a user cannot create the file in `_SINGLE_COMMAND_SUMMARIES`
            archives.append(writable_file(spec.env[output_files.SUMMARY]))
        if spec.entrypoint == (supervisor.PATH,):
            archives.append(supervisor.archive(self._engine.architecture))
        if archives:  # in one request, because the engine starts a process for each
            await self._engine.unpack(container, without_padding(*archives))
        if self._task.limits_repeats:  # a power failure could erase both the step's event and the engine's record
            self._notes.write(_STARTING + context.id, True)
            await self._notes.flush()
        log = self._log_of(container, command)
        check = partial(check_workspace_mount, self._notes)
        return await retry_during_shortage(lambda: MainProcess.start(self._engine, log, command.launch, check))

    async def _found(self, name: str, command: StepCommand) -> RunningCommand:
        """Return the running command of a container that has already been started, possibly before an agent restart."""
        inspected = await self._engine.inspect(name)
        if inspected is None:
            raise removed_externally()
        return MainProcess(self._engine, self._log_of(inspected["Id"], command), stream=None)

    def _log_of(self, container: str, command: StepCommand) -> ContainerLog:
        return ContainerLog(
            self._engine,
            container,
            self._notes,
            command.key,
            loses_newlines=self._resources.loses_newlines,
            outlives_engine=self._resources.log_driver != "local",  # the driver is `local` except on Podman
            tears_lines=self._resources.is_podman,
        )

    async def _create_step(self, context: Context, spec: policy.ContainerSpec) -> str | None:
        """Create the step container of `context`, with its mounts, networks and GPUs. See `_create`."""
        mounts, vetted_binds = self._attachments.mounts_of(context)
        if self._notes.read(TOOLS_MOUNT + context.id):
            mounts.append(policy.VolumeMount(source=self._attachments.tools_volume(context), target=programs.ROOT))
        mounts += await self._programs.mounts(context, self.provisions.installer_env)
        if self._private_engine is not None:
            mounts += self._private_engine.mounts_of(context)
        # A warm builder is an engine for `build` steps that outlives attempts. A container that uses one reaches it
        # through this mounted socket, and gets no network.
        builder_mounts = socket_mounts(self._assign, context, self._notes.read(BUILDER))
        mounts += builder_mounts
        devices = await self._gpus.of(context)
        spec = replace(
            spec,
            gpus=devices,
            has_network=not builder_mounts,
            image=context.image,
            labels={"pistage.context": context.id},
            networks=() if reaches_engine(self._task, context) else self._attachments.networks_of(context),
            mounts=mounts,
            resources=context.resources,
            shm_bytes=context.shm_bytes,
            # A volume protects the supervisor from kaniko, which deletes the root file system but skips mounts.
            has_supervisor_volume=can_serve_workspace(self._task) and is_lone_script(self._task),
            has_secret_files=any(use.is_file for step in self._task.steps_in(context) for use in step.secrets),
        )
        return await self._create(self._name_of(context.id), spec, context.auth, vetted_binds)

    def _output_archives(self, context: Context) -> list[bytes]:
        """Return the archives that create $PISTAGE_OUTPUTS and $PISTAGE_ENV in a new step container."""
        directories = output_files.directories_of(self._task, context)
        return [output_files.empty_directory(directories)] if directories else []

    # --- Services ---

    async def start_service(self, index: int, command: StepCommand, follow: FollowService) -> None:
        service = self._task.services[index]
        name = self._name_of(command.key)
        with translated_errors():
            image = await self._services.fetch_image(service)
            refuse_links_over_volumes(service, image)
            has_only_default_secret = service.secrets == (AGENT_PASSWORD,)  # a password in the agent's step defaults
            if has_only_default_secret and brings_init(command, image, among=SYSTEM_INITS):
                # An init such as systemd must be the container's main process, so the supervisor cannot pass it the
                # secret. The engine would store the secret with the container's variables, so leave the secret out.
                service = replace(service, secrets=())
                command = replace(service_command(service, index), is_resumed=command.is_resumed)
            was_supervised = await self._was_supervised(name)
            was_started = was_supervised is not None
            if was_started:  # a started container keeps running the way it was started
                is_supervised = bool(was_supervised)
            else:
                is_supervised = needs_supervisor(service, image) or self._has_secrets_or_limit(service, command, image)
            if is_supervised:
                shared = self._service_container(service, command.key)
                supervised_service = ExecService(service, name, shared, image, self._notes)
                self._services.kept[name] = supervised_service
                await supervised_service.start(command, follow)
            elif command.is_resumed and was_started:
                follow(await self._found(name, command))  # it may have exited since, and must not run again
            else:
                await self._start_main_service(name, command, follow)

    async def complaints(self) -> Sequence[str]:
        """Return messages that describe failed services."""
        with suppress(EngineGoneError, EngineError):
            return await self._services.complaints()
        return ()

    async def _start_main_service(self, name: str, command: StepCommand, follow: FollowService) -> None:
        """Start a service as the main process of the container `name`, and wait until the service is ready."""
        await self._services.launch(name)
        follow(await self._found(name, command))
        await self._services.wait_until_ready(name)
        # Without a health check, the service may have counted as ready before its command failed to start. Waiting
        # again then raises an error that reports the exit, with the supervisor's message.
        if not self._services.has_check(name) and await has_failed_to_start(self._engine, name):
            await self._services.wait_until_ready(name)

    def _service_container(self, service: Service, key: str) -> SharedContainer:
        return SharedContainer(
            self._engine,
            self._notes,
            context_id=key,
            image=partial(self._image_of, service),
            create=lambda spec: self._create_service(key, spec),
            name=self._name_of(key),
            workdirs=(),
            own=own_volumes(self._assign, service),
            users=(service.user or "",),
            keys=(key,),
        )

    async def _create_main_service(self, suffix: str, spec: policy.ContainerSpec) -> str | None:
        """Create a container whose main process is the service, launched through the supervisor's `feed`.

        `suffix` is "s" plus the service's index in the task, such as "s0".
        """
        index = int(suffix.removeprefix("s"))
        service = self._task.services[index]
        config = (await self._image_of(service)).get("Config") or {}
        # As in Docker, an empty command selects the image's.
        command = replace(service_command(service, index), command=service.command or None)
        argv = container_argv(command, config.get("Entrypoint") or (), config.get("Cmd") or ())
        spec = replace(spec, entrypoint=(supervisor.PATH,), command=feed_words(argv))
        container = await self._create_service(suffix, spec)
        if container is not None:
            await self._engine.unpack(container, supervisor.archive(self._engine.architecture))
        return container

    async def _create_service(self, suffix: str, spec: policy.ContainerSpec) -> str | None:
        service = self._task.services[int(suffix.removeprefix("s"))]
        mounts, vetted_binds = self._attachments.mounts_of(service)
        spec = replace(
            spec,
            image=service.image,
            networks=[(self._prefix, (service.name,))],
            mounts=mounts,
            resources=service.resources,
            shm_bytes=service.shm_bytes,
            has_secret_files=any(use.is_file for use in service.secrets),
        )
        container = await self._create(self._name_of(suffix), spec, service.auth, vetted_binds)
        if container is not None and service.links:
            await self._engine.unpack(container, archive_of_links(service), replaces_directories=True)
        return container

    # --- The task's private engine ---

    def private_engine(self) -> EngineContainer:
        assert self._private_engine is not None, "the task has a private engine"
        return self._private_engine

    async def engine_identity(self, image: str) -> str:
        with translated_errors():
            return f"{(await self._images.ensure(image, None))['Id']} {self._resources.registry_flags}"

    def gateway(self) -> AttemptGateway:
        async def start(words: Sequence[str]) -> ShellPipes:
            with translated_errors():
                # The tunnel carries whole images and multiplexes its own streams, so it gets its own exec connection.
                if words[0] == "tunnel":
                    return await ShellExec.start(self._engine, self._name_of(ENGINE), "0", words=words)
                return await start_subcommand(self._engine, await self._supervised[ENGINE].opened(), *words)

        return AttemptGateway(
            self._resources.gateway,
            self._assign,
            self._notes,
            self._fetch_login,
            start,
            remark=self.pulls.remark,
            insecure=_insecure_hosts(self._resources.registry_flags),
        )

    def _engine_container(self, context: Context) -> DockerEngineContainer:
        shared = self._supervised[ENGINE] = SharedContainer(
            self._engine,
            self._notes,
            context_id=ENGINE,
            image=lambda: self._images.ensure(context.image, None),
            create=lambda spec: self._create_step(context, spec),
            name=self._name_of(ENGINE),
            workdirs=(),
            own=(),
            users=("0",),
            keys=(ENGINE,),
        )
        return DockerEngineContainer(
            self._resources, self._assign, self._notes, self._images, prefix=self._prefix, shared=shared
        )

    # --- Images and users ---

    async def image_id(self, context: Context) -> str:
        with translated_errors():
            return str((await self._image_of(context))["Id"])

    async def known_user(self, step: Step) -> str | None:
        """Return the user that a step runs as, or None if only an image that is not on the engine yet can tell."""
        if step.user:
            return step.user
        name = self._task.context_of(step).image
        if not name:
            return step.user
        # Image errors are reported when the step starts.
        with translated_errors(), suppress(EngineError, ExecutionError):
            if await self._engine.image(name) is not None:
                return await self._image_user(self._task.context_of(step))
        return None

    async def _image_user(self, context: Context) -> str:
        return (await self._image_config(context)).get("User") or "0"

    async def _image_config(self, context: Context) -> Mapping[str, Any]:
        with translated_errors():
            return (await self._image_of(context)).get("Config") or {}

    # --- Files ---

    async def workspace(self) -> FileTree:
        step = self._task.first_step()
        return WorkspaceTree(self._workspace, step.user or await self._image_user(self._task.context_of(step)))

    async def workspace_directory(self) -> Path | None:
        with translated_errors():
            return local_directory(await self._engine.volume(self._prefix) or {})

    async def tools_directory(self, context: Context) -> Path | None:
        with translated_errors():
            name = self._attachments.tools_volume(context)
            await self._resources.objects.make_volume(name, "local", self._attachments.own_labels)
            return local_directory(await self._engine.volume(name) or {})

    async def files_of(self, step: Step) -> FileTree:
        if step.id not in self._trees:  # a tree remembers the home directory, which takes a process to look up
            context = self._task.context_of(step)
            user = step.user or await self._image_user(context)
            opened = self._shared_container(context).opened
            home = image_home(await self._image_config(context)).get("HOME", "")
            self._trees[step.id] = ContainerTree(self._engine, opened, top="/", user=user, home=home)
        return self._trees[step.id]

    async def outputs(self, context: Context) -> Mapping[str, bytes]:
        return await (await self._step_files(context)).small_files(output_files.DIRECTORY, output_files.VARIABLE)

    async def variables(self, step: Step) -> Mapping[str, bytes]:
        files = await self._step_files(self._task.context_of(step))
        return await files.small_files(output_files.variables_directory(step.id), ENV)

    async def summary(self, step: Step, bytes_max: int) -> bytes:
        files = await self._step_files(self._task.context_of(step))
        directory = output_files.SUMMARIES if step.context in self._supervised else _SINGLE_COMMAND_SUMMARIES
        return await files.start_of_file(directory, output_files.summary_name(step.id), bytes_max)

    async def _step_files(self, context: Context) -> StepFiles:
        name = self._name_of(context.id)
        with suppress(ExecutionError), translated_errors():  # `StepFiles` handles a stopped container and an outage
            if await self._was_supervised(name):
                # An older agent may have started this container, with a supervisor that `StepFiles` cannot talk to.
                # Opening the container replaces that supervisor.
                await self._shared_container(context).opened()
        return StepFiles(self._engine, name)

    async def _start_workspace_helper(self) -> str:
        """Start a container that mounts the workspace and runs no step, and return its name."""
        name = self._name_of("files")
        context = self._task.context_of(self._task.first_step())
        if self._notes.is_inherited and self._removals:  # these containers may have leftover processes
            await asyncio.wait(self._removals.values())
        mounts, vetted_binds = self._attachments.mounts_of(context)
        spec = policy.ContainerSpec(
            image=context.image,
            entrypoint=(supervisor.PATH, "init"),
            command=("",),  # the OWNER argument of `init`, where "" means root
            user="0",
            workdir="/",
            has_network=False,
            mounts=[one for one in mounts if f"{one.target}/".startswith(f"{WORKSPACE}/")],
        )
        with self.pulls.time_pull_or_start(Phase.CONTAINER):
            await self._create(name, spec, context.auth, vetted_binds)
            # An inherited container may have the supervisor of an older agent, or none yet.
            await self._engine.unpack(name, supervisor.archive(self._engine.architecture))
            await retry_during_shortage(lambda: self._engine.start(name))
        check_workspace_mount(self._notes)
        return name

    # --- Removing containers ---

    def retire(self, context: Context) -> None:
        """Remove a container whose steps have finished, in the background, and then release its GPUs."""
        name = self._name_of(context.id)
        # Only a task with a single step container can use it to reach the workspace. That container must stay.
        serves_workspace = self._workspace.take_over()
        if serves_workspace:
            self._resources.in_background(self._workspace.kill_leftovers())
        elif name not in self._created and not self._notes.is_inherited:  # there is no container to remove
            self._gpus.release(context)
        elif name not in self._removals:
            self._removals[name] = removal = self._resources.remove_in_background(name, self._notes)
            removal.add_done_callback(lambda done: self._release_gpus_if_removed(context, done))

    async def kill(self) -> None:
        """Kill all of the attempt's containers, so that no process survives in a shared container."""
        with translated_errors():
            names = await self._all_container_names()
            await all_of(self._engine.kill(name, "SIGKILL") for name in names)

    async def close(self) -> None:
        """Remove the attempt's containers, networks and volumes.

        A resource that is created while the removal is in progress may remain. Calling `close` again removes that
        resource too.
        """
        # Make the next attempt that wants this attempt's layer cache wait for its release below.
        self._resources.layers.expect_release(self._assign.attempt_id)
        await self._notes.flush()
        with translated_errors():
            removals = dict(self._removals)
            if removals:
                await asyncio.wait(removals.values())
            names = await self._all_container_names()
            removed = {name for name, task in removals.items() if not task.cancelled() and task.result()}
            # The private engine is sorted last: Podman refuses to remove it while other containers use its network.
            for name in sorted(names - removed, key=lambda name: name.endswith(f"-{ENGINE}")):
                await self._engine.remove(name)
            await self._attachments.remove()
        self._programs.let_go()  # allows the attempt's package volumes to be evicted
        self._resources.layers.release(self._assign.attempt_id)
        self._resources.binds.unpin(self._assign.attempt_id)
        self._gpus.release_all()

    def _release_gpus_if_removed(self, context: Context, removal: asyncio.Task[bool]) -> None:
        if not removal.cancelled() and removal.result():
            self._gpus.release(context)

    async def _all_container_names(self) -> set[str]:
        """Return the names or ids of all the attempt's containers, including those created before an agent restart."""
        names = set(self._created)
        if self._notes.is_inherited:
            # The private engine is listed by name, because `close` recognizes it by its suffix.
            found = await self._engine.listed("containers", [f"pistage.attempt={self._assign.attempt_id}"])
            names |= {self._name_of(ENGINE) if is_engine(one) else str(one["Id"]) for one in found}
        return names


def _insecure_hosts(registry_flags: Sequence[str]) -> list[str]:
    """Return the hosts of the flags `--insecure-registry=HOST`. A value with a slash is a CIDR range, not a host."""
    hosts = []
    for flag in registry_flags:
        option, _, value = flag.partition("=")
        if option == "--insecure-registry" and "/" not in value:
            hosts.append(value)
    return hosts


def _runs_as_root(command: StepCommand, image: dict[str, Any]) -> bool:
    return is_root(command.user or (image.get("Config") or {}).get("User"))
