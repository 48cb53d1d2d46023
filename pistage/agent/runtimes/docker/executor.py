"""Runs an attempt on a Docker or Podman engine, and manages the attempt's containers, networks and volumes.

A `Context` is the plan's description of a step container. Such a container runs in one of two ways:

- A supervised container (`SharedContainer`) has Pistage's step supervisor as its main process, which starts commands.
- A single-command container has the step's command as its main process. The supervisor's `feed` subcommand may still
  launch that command, but then replaces itself with it.

`_is_always_supervised` chooses from the plan alone. Otherwise `_needs_supervisor` decides when the command starts.

A command's `key` is its id within the attempt: a step's id, or "s0" for the first service. A "lone script" is a script
that is its task's only step, and needs a checkout, artifacts or reports.

An attempt is "inherited" if it began before the agent restarted, so its containers may exist already. The `_create`
methods return a container's id, or None if that container had already been started. Their parameter `vetted` lists the
host paths that passed the agent's checks for bind mounts.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from pistage import platforms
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
    Provisions,
    ReportWaiting,
    RunningCommand,
    ShellLauncher,
    ShellPipes,
    StepCommand,
    no_login,
)
from pistage.agent.runtimes.common.devices import AttemptGpus
from pistage.agent.runtimes.common.file_trees import FileTree
from pistage.agent.runtimes.common.private_engine import BUILDER, ENGINE, engine_of, reaches_engine
from pistage.agent.runtimes.common.registry.attempt_tags import AttemptTags
from pistage.agent.runtimes.common.script_files import as_main_process, is_too_long_for_variable
from pistage.agent.runtimes.common.step_users import marked_if_private
from pistage.agent.runtimes.common.volumes import TOOLS_MOUNT, check_workspace_mount, own_volumes
from pistage.agent.runtimes.docker import policy
from pistage.agent.runtimes.docker.archives import writable_file
from pistage.agent.runtimes.docker.attachments import AttemptAttachments
from pistage.agent.runtimes.docker.container_files import ContainerTree
from pistage.agent.runtimes.docker.container_log import ContainerLog
from pistage.agent.runtimes.docker.engine.errors import EngineError, EngineGoneError
from pistage.agent.runtimes.docker.engine.resource_exhaustion import retry_during_shortage
from pistage.agent.runtimes.docker.engine.tar_stream import without_padding
from pistage.agent.runtimes.docker.failures import removed_externally, translated_errors
from pistage.agent.runtimes.docker.image_configuration import ConfiguredImages
from pistage.agent.runtimes.docker.inits import SYSTEM_INITS, brings_init, is_missing
from pistage.agent.runtimes.docker.main_process import MainProcess, wait_for_engine
from pistage.agent.runtimes.docker.networks_and_volumes import is_engine, local_directory
from pistage.agent.runtimes.docker.open_files import RAISE_IN_SHELL, feed_words, has_failed_to_start
from pistage.agent.runtimes.docker.private_engine import DockerEngineContainer, socket_mounts
from pistage.agent.runtimes.docker.pulled_images import IMAGES_LABEL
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
from pistage.core.plans.plan import Context, RegistryAuth, Service, Step
from pistage.core.plans.registries import digest_in
from pistage.core.plans.users import is_root
from pistage.value import replace
from pistage.wire import Assign

_FORWARDS = "forwards:"  # prefix of the journal key that marks a context whose service ports are forwarded
#: The directory of $PISTAGE_SUMMARY in a single-command container. It is the root directory, which already exists,
#: because creating a directory would delay every start.
_OWN_SUMMARIES = "/"


class DockerExecutor:
    """Runs one attempt in Docker containers, and manages those containers. Implements `Executor`.

    Each container's name is built from the attempt's id and the container's id in the plan, so that none is created
    twice.
    """

    def __init__(
        self,
        resources: DockerResources,
        assign: Assign,
        notebook: AttemptNotes,
        pool: GpuPool,
        fetch_login: FetchLogin = no_login,
    ) -> None:
        self._resources = resources
        self._engine = resources.engine
        self.provisions = Provisions()
        self._assign = assign
        self._notes = notebook
        self._fetch_login = fetch_login
        self._prefix = f"pistage-{assign.attempt_id}"
        self._labels = {
            "pistage.cluster": assign.cluster_id,
            "pistage.agent": resources.agent_id,
            "pistage.run": assign.run_id,
            "pistage.task": assign.task.name,
            "pistage.attempt": assign.attempt_id,
            "pistage.fence": str(assign.fence),
            IMAGES_LABEL: " ".join(assign.task.images),
        }
        tags = AttemptTags(resources.tags, assign, notebook, fetch_login)
        self._images = ConfiguredImages(resources, assign, fetch_login, tags, self._labels)
        self.pulls = self._images.pulls
        self._attachments = AttemptAttachments(resources, assign, self._prefix, self._labels)
        self._gpus = AttemptGpus(pool, assign.attempt_id, notebook)
        self._created: set[str] = set()  # the names of the containers that `close` must remove
        self._removals: dict[str, asyncio.Task[bool]] = {}  # by container name; True once the container is removed
        self._shared: dict[str, SharedContainer] = {}  # by context id
        self._trees: dict[str, FileTree] = {}  # by step id
        # The single-command containers into which the supervisor was copied for a debug shell.
        self._prepared_for_shell: set[str] = set()
        self._supervisor_lock = asyncio.Lock()
        self._ports_locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._programs = DockerPrograms(
            self._engine, self._images, resources.packages, assign, create=self._create_pinned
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
        # The container of the task's private container engine, if it has one. `_engine` is the agent's own engine.
        self._private = self._engine_container(engine_context) if engine_context else None
        # The agent reaches the workspace through the task's only step container if it can, or else through a helper.
        needs_no_helper = can_serve_workspace(assign.task) and not notebook.is_inherited
        step_container = self._shared_container(assign.task.contexts[0]) if needs_no_helper else None
        self._workspace = WorkspaceAccess(self._engine, step_container, self._start_workspace_helper)

    def _engine_container(self, context: Context) -> DockerEngineContainer:
        shared = self._shared[ENGINE] = SharedContainer(
            self._engine,
            self._notes,
            context_id=ENGINE,
            image=lambda: self._images.ensure(context.image, None),
            create=lambda spec: self._create_step(context, spec),
            name=f"{self._prefix}-{ENGINE}",
            workdirs=(),
            own=(),
            users=("0",),
            keys=(ENGINE,),
        )
        return DockerEngineContainer(
            self._resources, self._assign, self._notes, self._images, prefix=self._prefix, shared=shared
        )

    def private_engine(self) -> EngineContainer:
        assert self._private is not None, "the task has a private engine"
        return self._private

    async def engine_identity(self, image: str) -> str:
        with translated_errors():
            return f"{(await self._images.ensure(image, None))['Id']} {self._resources.registry_flags}"

    def gateway(self) -> AttemptGateway:
        async def start(words: Sequence[str]) -> ShellPipes:
            with translated_errors():
                # The tunnel carries whole images and multiplexes its own streams, so it gets its own exec connection.
                if words[0] == "tunnel":
                    return await ShellExec.start(self._engine, f"{self._prefix}-{ENGINE}", "0", words=words)
                return await start_subcommand(self._engine, await self._shared[ENGINE].opened(), *words)

        return AttemptGateway(
            self._resources.gateway,
            self._assign,
            self._notes,
            self._fetch_login,
            start,
            remark=self.pulls.remark,
            insecure=_insecure_hosts(self._resources.registry_flags),
        )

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
            if self._private is not None:
                await self._private.create_volumes(self._attachments.own_labels)
            if not self._notes.is_inherited:  # otherwise `start_service` decides which ones to start
                await self._services.launch_those_that_need_nothing()

    async def start_service(self, index: int, command: StepCommand, follow: FollowService) -> None:
        service = self._assign.task.services[index]
        name = f"{self._prefix}-{command.key}"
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
            if was_supervised is not None:  # a started container keeps running the way it was started
                is_supervised = was_supervised
            else:
                is_supervised = needs_supervisor(service, image) or self._has_secrets_or_limit(service, command, image)
            if is_supervised:
                shared = self._shared_of_service(service, command.key)
                supervised_service = ExecService(service, name, shared, image, self._notes)
                self._services.kept[name] = supervised_service
                await supervised_service.start(command, follow)
            elif command.is_resumed and was_supervised is not None:  # it started before the agent restarted
                follow(await self._found(name, command))  # it may have exited since, and must not run again
            else:
                await self._start_main_service(name, command, follow)

    async def _start_main_service(self, name: str, command: StepCommand, follow: FollowService) -> None:
        """Start a service as the main process of the container `name`, and wait until the service is ready."""
        await self._services.launch(name)
        follow(await self._found(name, command))
        await self._services.wait_until_ready(name)
        # Without a health check, the service may have counted as ready before its command failed to start. Waiting
        # again then raises an error that reports the exit, with the supervisor's message.
        if not self._services.has_check(name) and await has_failed_to_start(self._engine, name):
            await self._services.wait_until_ready(name)

    def _shared_of_service(self, service: Service, key: str) -> SharedContainer:
        return SharedContainer(
            self._engine,
            self._notes,
            context_id=key,
            image=lambda: self._images.ensure(service.image, service.auth),
            create=lambda spec: self._create_service(key, spec),
            name=f"{self._prefix}-{key}",
            workdirs=(),
            own=own_volumes(self._assign, service),
            users=(service.user or "",),
            keys=(key,),
        )

    async def _forward_ports(self, context: Context) -> None:
        """Start forwarding the services' ports in a step container, unless the journal shows that this was done."""
        if self._private is not None and reaches_engine(self._assign.task, context):
            # This container shares the private engine's network namespace, so forward the ports there.
            context = self._private.context
        async with self._ports_locks[context.id]:
            if not self._has_ports or self._notes.read(_FORWARDS + context.id):
                return
            if words := forward_argv(supervisor.PATH, await self._services.routes()):
                command = StepCommand(key=f"ports-{context.id}", script=None, entrypoint=words, workdir="/", user="0")
                await wait_until_forwarding(await self._shared_container(context).start(command))
            self._notes.write(_FORWARDS + context.id, True)

    @property
    def _has_ports(self) -> bool:
        return any(service.ports for service in self._assign.task.services)

    async def start(self, context: Context, command: StepCommand) -> RunningCommand:
        self._workspace.note_step()
        command = output_files.with_directories(self._assign.task, command)
        with translated_errors():
            if command.program is not None:
                command = await self._programs.prepared(context, command, command.program)
            if self._is_always_supervised(context) or await self._needs_supervisor(context, command):
                await self._forward_ports(context)
                return await self._shared_container(context).start(command)
            with self.pulls.time_pull_or_start(Phase.CONTAINER):
                return await self._start_as_main_process(context, command)

    async def shell(self, context: Context, command: StepCommand) -> ShellLauncher:
        self._workspace.note_step()
        command = output_files.with_directories(self._assign.task, command)
        with translated_errors():
            if command.program is not None:  # the shell needs the program's environment variables
                command = await self._programs.prepared(context, command, command.program)
            if self._is_always_supervised(context) or await self._needs_supervisor(context, command):
                return await self._shared_container(context).shell(command)
            name = f"{self._prefix}-{context.id}"
            async with self._supervisor_lock:
                if name not in self._prepared_for_shell:
                    await self._engine.unpack(name, supervisor.archive(self._engine.architecture))
                    self._prepared_for_shell.add(name)
            pipes = await ShellExec.start(self._engine, name, "")  # as the container's default user
        return ShellLauncher(pipes=pipes, env=command.env, workdir=command.workdir)

    def _is_always_supervised(self, context: Context) -> bool:
        """Return whether a container must run Pistage's step supervisor as its main process, instead of a step's
        command.

        That is always necessary if the container runs several commands or uses service ports, caches, tools or secrets.
        """
        steps = self._assign.task.steps_in(context)
        return self._assign.task.is_shared(context) or self._has_ports or any(map(step_needs_supervisor, steps))

    async def forget_secrets(self, context: Context, command: StepCommand) -> None:
        with translated_errors():
            await self._shared_container(context).forget_secrets(command)

    async def _needs_supervisor(self, context: Context, command: StepCommand) -> bool:
        """Return whether a container that runs only one command needs the step supervisor as its main process."""
        was_supervised = await self._was_supervised(f"{self._prefix}-{context.id}")
        if was_supervised is not None:
            return was_supervised
        if command.is_resumed:  # its container is gone, and a new one must not run the command again
            return False
        image = await self._images.ensure(context.image, context.auth)
        return (
            can_serve_workspace(self._assign.task)  # the agent reaches the workspace through this container
            or self._has_secrets_or_limit(context, command, image)
            or is_too_long_for_variable(command)  # only the supervisor can pass such a script to its shell
            or self._needs_supervisor_as_init(command, image)
        )

    def _needs_supervisor_as_init(self, command: StepCommand, image: dict[str, Any]) -> bool:
        """Return whether the supervisor must take the place of the engine's init process.

        The engine's init is enough for a command that runs as root. Another user needs the supervisor, because the
        engine creates directories and volumes owned by root. A command that is itself an init program needs neither.
        """
        runs_as_root = is_root(command.user or (image.get("Config") or {}).get("User"))
        if runs_as_root and self._resources.has_init:
            return False
        return not brings_init(command, image)

    def _has_secrets_or_limit(self, container: Context | Service, command: StepCommand, image: dict[str, Any]) -> bool:
        """Return whether a command needs the supervisor to receive secrets or to detect out-of-memory kills.

        On cgroup v2, engines miss a kill if the container exits and its cgroup is removed before they read the counter.
        """
        is_limited = self._resources.has_cgroup_v2 and bool(container.resources.memory_bytes)
        return command.has_secrets or (is_limited and not brings_init(command, image, among=SYSTEM_INITS))

    async def _was_supervised(self, name: str) -> bool | None:
        """Return whether a container was started under the supervisor before the agent restarted.

        Return None if the container has not been started. A started container keeps running the way it was started,
        even if this version of the agent would decide differently.
        """
        inspected = await self._engine.inspect(name) if self._notes.is_inherited else None
        if inspected is None or inspected["State"]["Status"] == "created":
            return None
        return is_supervised_container(inspected)

    def _shared_container(self, context: Context) -> SharedContainer:
        """Return the supervised container of `context`. The engine creates it only when it is first needed.

        Its supervisor then creates the directories `workdirs`, and makes them and the existing directories `own`
        writable for the `users`. `keys` has the keys of the commands that run in it.
        """
        if context.id not in self._shared:
            steps = self._assign.task.steps_in(context)
            # A lone script may expect to be the main process, so its log also gets what is written to /proc/1/fd/1.
            acts_as_main = is_lone_script(self._assign.task) and not self._is_always_supervised(context)
            self._shared[context.id] = SharedContainer(
                self._engine,
                self._notes,
                context_id=context.id,
                image=lambda: self._images.ensure(context.image, context.auth),
                create=lambda spec: self._create_step(context, spec),
                name=f"{self._prefix}-{context.id}",
                workdirs=tuple(dict.fromkeys(step.workdir for step in steps)),
                # The engine may have created the workspace directory as root, to mount a volume below it.
                own=(*own_volumes(self._assign, context), WORKSPACE),
                users=tuple(step.user or "" for step in steps),
                # This callback marks the directories that only one user needs to write to.
                marked=partial(marked_if_private, self._assign.task, context, self.known_user),
                keys={step.id for step in steps},
                archives=self._output_archives(context),
                timed=lambda: self.pulls.time_pull_or_start(Phase.CONTAINER),
                starts_early=can_serve_workspace(self._assign.task),  # before the checkout
                main_key=steps[0].id if acts_as_main else "",
            )
        return self._shared[context.id]

    async def workspace(self) -> FileTree:
        step = self._assign.task.first_step()
        return WorkspaceTree(self._workspace, step.user or await self._image_user(self._assign.task.context_of(step)))

    async def workspace_directory(self) -> Path | None:
        with translated_errors():
            return local_directory(await self._engine.volume(self._prefix) or {})

    async def tools_directory(self, context: Context) -> Path | None:
        with translated_errors():
            name = self._attachments.tools_volume(context)
            await self._resources.objects.make_volume(name, "local", self._attachments.own_labels)
            return local_directory(await self._engine.volume(name) or {})

    async def image_id(self, context: Context) -> str:
        with translated_errors():
            return str((await self._images.ensure(context.image, context.auth))["Id"])

    async def known_user(self, step: Step) -> str | None:
        """Return the user that a step runs as, or None if only an image that is not on the engine yet can tell."""
        if step.user:
            return step.user
        name = self._assign.task.context_of(step).image
        if not name:
            return step.user
        # Image errors are reported when the step starts.
        with translated_errors(), suppress(EngineError, ExecutionError):
            if await self._engine.image(name) is not None:
                return await self._image_user(self._assign.task.context_of(step))
        return None

    async def files_of(self, step: Step) -> FileTree:
        if step.id not in self._trees:  # a tree remembers the home directory, which takes a process to look up
            context = self._assign.task.context_of(step)
            user = step.user or await self._image_user(context)
            opened = self._shared_container(context).opened
            home = image_home(await self._image_config(context)).get("HOME", "")
            self._trees[step.id] = ContainerTree(self._engine, opened, top="/", user=user, home=home)
        return self._trees[step.id]

    async def _image_user(self, context: Context) -> str:
        return (await self._image_config(context)).get("User") or "0"

    async def _image_config(self, context: Context) -> Mapping[str, Any]:
        with translated_errors():
            return (await self._images.ensure(context.image, context.auth)).get("Config") or {}

    async def _start_workspace_helper(self) -> str:
        """Start a container that mounts the workspace and runs no step, and return its name."""
        name = f"{self._prefix}-files"
        context = self._assign.task.context_of(self._assign.task.first_step())
        if self._notes.is_inherited and self._removals:  # these containers may have leftover processes
            await asyncio.wait(self._removals.values())
        mounts, vetted = self._attachments.mounts_of(context)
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
            await self._create(name, spec, context.auth, vetted)
            # An inherited container may have the supervisor of an older agent, or none yet.
            await self._engine.unpack(name, supervisor.archive(self._engine.architecture))
            await retry_during_shortage(lambda: self._engine.start(name))
        check_workspace_mount(self._notes)
        return name

    async def _start_as_main_process(self, context: Context, command: StepCommand) -> RunningCommand:
        """Start the command as the container's main process."""
        name = f"{self._prefix}-{context.id}"
        if command.is_resumed:
            self._created.add(name)
            return await self._found(name, command)
        image = await self._images.ensure(context.image, context.auth)
        spec = self._main_process_spec(context, command, image)
        runs_as_root = is_root(command.user or (image.get("Config") or {}).get("User"))
        try:
            return await self._create_and_start(spec, context, command, runs_as_root=runs_as_root)
        except EngineError as error:
            if not spec.has_init or not is_missing(error):
                raise
        # The engine has no init binary, so use the supervisor from now on.
        self._resources.has_init = False
        await self._engine.remove(name)
        return await self._shared_container(context).start(command)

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
            env=output_files.with_summary(main, _OWN_SUMMARIES).env,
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
            return await self._found(f"{self._prefix}-{context.id}", command)
        archives = self._output_archives(context) + ([command.archive] if command.archive else [])
        if command.summary_of and not runs_as_root:  # such a user cannot create the file in `_OWN_SUMMARIES`
            archives.append(writable_file(spec.env[output_files.SUMMARY]))
        if spec.entrypoint == (supervisor.PATH,):
            archives.append(supervisor.archive(self._engine.architecture))
        if archives:  # in one request, because the engine starts a process for each
            await self._engine.unpack(container, without_padding(*archives))
        log = self._log_of(container, command)
        check = partial(check_workspace_mount, self._notes)
        return await retry_during_shortage(lambda: MainProcess.start(self._engine, log, command.launch, check))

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

    async def _found(self, name: str, command: StepCommand) -> RunningCommand:
        """Return the running command of a container that has already been started, possibly before an agent restart."""
        inspected = await self._engine.inspect(name)
        if inspected is None:
            raise removed_externally()
        return MainProcess(self._engine, self._log_of(inspected["Id"], command), stream=None)

    async def _create_step(self, context: Context, spec: policy.ContainerSpec) -> str | None:
        """Create the container in which the steps of `context` run, with its mounts, networks and GPUs, and return its
        id.

        Return None if that container had already been started before the agent restarted.
        """
        mounts, vetted = self._attachments.mounts_of(context)
        if self._notes.read(TOOLS_MOUNT + context.id):
            mounts.append(policy.VolumeMount(source=self._attachments.tools_volume(context), target=programs.ROOT))
        mounts += await self._programs.mounts(context, self.provisions.installer_env)
        if self._private is not None:
            mounts += self._private.mounts_of(context)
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
            networks=() if reaches_engine(self._assign.task, context) else self._attachments.networks_of(context),
            mounts=mounts,
            resources=context.resources,
            shm_bytes=context.shm_bytes,
            # A volume protects the supervisor from kaniko, which deletes the root file system but skips mounts.
            has_supervisor_volume=can_serve_workspace(self._assign.task) and is_lone_script(self._assign.task),
            has_secret_files=any(use.is_file for step in self._assign.task.steps_in(context) for use in step.secrets),
        )
        return await self._create(f"{self._prefix}-{context.id}", spec, context.auth, vetted)

    def _output_archives(self, context: Context) -> list[bytes]:
        """Return the archives that create $PISTAGE_OUTPUTS and $PISTAGE_ENV in a new step container."""
        directories = output_files.directories_of(self._assign.task, context)
        return [output_files.empty_directory(directories)] if directories else []

    async def _create_main_service(self, suffix: str, spec: policy.ContainerSpec) -> str | None:
        """Create a container whose main process is the service, launched through the supervisor's `feed`.

        `suffix` is "s" plus the service's index in the task, such as "s0".
        """
        index = int(suffix.removeprefix("s"))
        service = self._assign.task.services[index]
        config = (await self._images.ensure(service.image, service.auth)).get("Config") or {}
        # As in Docker, an empty command selects the image's.
        command = replace(service_command(service, index), command=service.command or None)
        argv = container_argv(command, config.get("Entrypoint") or (), config.get("Cmd") or ())
        spec = replace(spec, entrypoint=(supervisor.PATH,), command=feed_words(argv))
        container = await self._create_service(suffix, spec)
        if container is not None:
            await self._engine.unpack(container, supervisor.archive(self._engine.architecture))
        return container

    async def _create_service(self, suffix: str, spec: policy.ContainerSpec) -> str | None:
        service = self._assign.task.services[int(suffix.removeprefix("s"))]
        mounts, vetted = self._attachments.mounts_of(service)
        spec = replace(
            spec,
            image=service.image,
            networks=[(self._prefix, (service.name,))],
            mounts=mounts,
            resources=service.resources,
            shm_bytes=service.shm_bytes,
            has_secret_files=any(use.is_file for use in service.secrets),
        )
        container = await self._create(f"{self._prefix}-{suffix}", spec, service.auth, vetted)
        if container is not None and service.links:
            await self._engine.unpack(container, archive_of_links(service), replaces_directories=True)
        return container

    async def _create(
        self, name: str, spec: policy.ContainerSpec, auth: RegistryAuth | None, vetted: Sequence[str]
    ) -> str | None:
        """Create a container that `close` will remove."""
        if not platforms.IS_LINUX:  # the engine runs in a virtual machine, which may not see every host path
            for source in vetted:
                create = partial(self._create_pinned, auth=auth, vetted=(source,))
                await self._resources.shared_paths.require(source, spec.image, create)
        self._created.add(name)
        return await self._create_pinned(name, spec, auth, vetted)

    async def _create_pinned(
        self, name: str, spec: policy.ContainerSpec, auth: RegistryAuth | None, vetted: Sequence[str]
    ) -> str | None:
        """Create a container from the exact image version that the attempt chose for `spec.image`.

        The caller is responsible for removing the container.
        """
        image = await self._images.ensure(spec.image, auth)
        pin = self._images.reference_of(spec.image)
        # `pin` is either a name with a digest or a bare image id. Instead of an id, try the image's tag first, because
        # it is more useful in `docker ps`. If the tag has meanwhile moved to another image, start over with `pin`.
        if not digest_in(pin):
            container = await self._create_from(spec.image, name, spec, auth, vetted)
            created = await self._engine.inspect(container) if container else None
            has_tag_moved = created and created.get("Image") not in {None, image["Id"]}
            if not has_tag_moved:
                return container
            await self._engine.remove(name)
        return await self._create_from(pin, name, spec, auth, vetted)

    async def _create_from(
        self, reference: str, name: str, spec: policy.ContainerSpec, auth: RegistryAuth | None, vetted: Sequence[str]
    ) -> str | None:
        """Create a container from the image `reference`, connect it to its networks and give it the CA bundle."""
        image = spec.image
        spec = replace(
            spec,
            image=reference,
            env=self._gpus.container_environment(spec.env, spec.gpus),
            labels=self._labels | dict(spec.labels),
            resources=self._resources.limits_of(spec.resources),
            log_driver=self._resources.log_driver,
            # Podman removes a running container gracefully, which is slow and looks like the command's own exit.
            stop_timeout_s=0 if self._resources.is_podman else None,
        )
        body = spec.render()
        policy.refuse_unless_allowed(body, vetted_binds=vetted)
        for is_last_try in (False, True):
            try:
                container = await retry_during_shortage(partial(self._send_creation, name, body))
                break
            except EngineError:
                # The name may be in use, or the image may be gone. Engines report these errors in different ways, so
                # handle both causes and try once more.
                if await self._was_started(name):
                    return None
                if is_last_try:
                    raise
                await self._engine.remove(name)  # a container that never ran may be incomplete
                self._images.forget(image)
                await self._images.ensure(image, auth)
                body = replace(spec, image=self._images.reference_of(image)).render()
        for network, aliases in spec.networks[1:]:
            # Engines before API 1.44 accept one network at creation; join the others before the start.
            await self._resources.objects.join(network, container, aliases)
        if self.provisions.ca_bundle:
            await self._engine.unpack(container, programs.archive_of_bundle(self.provisions.ca_bundle))
        return container

    async def _send_creation(self, name: str, body: Mapping[str, Any]) -> str:
        # No container uses the volumes while an image is pulled, so they may have been removed since their creation.
        await self._attachments.check_volumes()
        check_workspace_mount(self._notes)  # raises if the workspace or the tools were unmounted, as by a reboot
        if self._private is not None:
            # Make the private engine privileged, and let the containers that use it join its network.
            body = self._private.with_rights(name, body)
        # Finish the call even if this task is cancelled, so that the container can be removed.
        return await self._resources.complete_call(self._engine.create(name, body))

    async def _was_started(self, name: str) -> bool:
        inspected = await self._engine.inspect(name)
        return inspected is not None and inspected["State"]["Status"] != "created"

    async def outputs(self, context: Context) -> Mapping[str, bytes]:
        return await (await self._step_files(context)).small_files(output_files.DIRECTORY, output_files.VARIABLE)

    async def variables(self, step: Step) -> Mapping[str, bytes]:
        files = await self._step_files(self._assign.task.context_of(step))
        return await files.small_files(output_files.variables_directory(step.id), ENV)

    async def summary(self, step: Step, bytes_max: int) -> bytes:
        files = await self._step_files(self._assign.task.context_of(step))
        directory = output_files.SUMMARIES if step.context in self._shared else _OWN_SUMMARIES
        return await files.start_of_file(directory, output_files.summary_name(step.id), bytes_max)

    async def _step_files(self, context: Context) -> StepFiles:
        name = f"{self._prefix}-{context.id}"
        with suppress(ExecutionError), translated_errors():  # `StepFiles` handles a stopped container and an outage
            if await self._was_supervised(name):
                # An older agent may have started this container, with a supervisor that `StepFiles` cannot talk to.
                # Opening the container replaces that supervisor.
                await self._shared_container(context).opened()
        return StepFiles(self._engine, name)

    async def complaints(self) -> Sequence[str]:
        """Return messages that describe failed services."""
        with suppress(EngineGoneError, EngineError):
            return await self._services.complaints()
        return ()

    def retire(self, context: Context) -> None:
        """Remove a container whose steps have finished, in the background, and then release its GPUs."""
        name = f"{self._prefix}-{context.id}"
        # Only a task with a single step container can use it to reach the workspace. That container must stay.
        serves_workspace = self._workspace.take_over()
        if serves_workspace:
            self._resources.in_background(self._workspace.kill_leftovers())
        elif name not in self._created and not self._notes.is_inherited:  # there is no container to remove
            self._gpus.release(context)
        elif name not in self._removals:
            self._removals[name] = removal = self._resources.remove_in_background(name, self._notes)
            removal.add_done_callback(lambda done: self._retired(context, done))

    def _retired(self, context: Context, removal: asyncio.Task[bool]) -> None:
        if not removal.cancelled() and removal.result():
            self._gpus.release(context)

    async def kill(self) -> None:
        """Kill all of the attempt's containers, so that no process survives in a shared container."""
        with translated_errors():
            names = await self._names()
            await all_of(self._engine.kill(name, "SIGKILL") for name in names)

    async def _names(self) -> set[str]:
        """Return the names or ids of all the attempt's containers, including those created before an agent restart."""
        names = set(self._created)
        if self._notes.is_inherited:
            # The private engine is listed by name, because `close` recognizes it by its suffix.
            found = await self._engine.listed("containers", [f"pistage.attempt={self._assign.attempt_id}"])
            names |= {f"{self._prefix}-{ENGINE}" if is_engine(one) else str(one["Id"]) for one in found}
        return names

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
            names = await self._names()
            removed = {name for name, task in removals.items() if not task.cancelled() and task.result()}
            # The private engine is sorted last: Podman refuses to remove it while other containers use its network.
            for name in sorted(names - removed, key=lambda name: name.endswith(f"-{ENGINE}")):
                await self._engine.remove(name)
            await self._attachments.remove()
        self._programs.let_go()  # allows the attempt's package volumes to be evicted
        self._resources.layers.release(self._assign.attempt_id)
        self._resources.binds.unpin(self._assign.attempt_id)
        self._gpus.release_all()


def _insecure_hosts(registry_flags: Sequence[str]) -> list[str]:
    """Return the hosts of the flags `--insecure-registry=HOST`. A value with a slash is a CIDR range, not a host."""
    hosts = []
    for flag in registry_flags:
        option, _, value = flag.partition("=")
        if option == "--insecure-registry" and "/" not in value:
            hosts.append(value)
    return hosts
