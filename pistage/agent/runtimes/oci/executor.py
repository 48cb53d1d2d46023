"""Runs an attempt in runc containers, and manages their lifecycle.

Each container runs Pistage's step supervisor. The agent sends it "orders": encoded requests, for example to create
directories, to switch to a user or to start a command. A `Context` is the plan's description of a step container.

`Assign` is the message that gave the attempt to this agent. `AttemptNotes` are the attempt's keys in the agent's
journal, which survive a restart of the agent.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from pistage.agent.runtimes import supervisor
from pistage.agent.runtimes.common import output_files, programs
from pistage.agent.runtimes.common.containers import WORKSPACE, DirectoryOwner, container_argv, owner_of, secret_paths
from pistage.agent.runtimes.common.contract import (
    AttemptNotes,
    ExecutionError,
    FetchLogin,
    FollowService,
    Provisions,
    ReportWaiting,
    RunningCommand,
    ShellLauncher,
    StepCommand,
)
from pistage.agent.runtimes.common.file_trees import FileTree
from pistage.agent.runtimes.common.private_engine import BUILDER, ENGINE, engine_of, reaches_engine
from pistage.agent.runtimes.common.registry.attempt_images import AttemptImages
from pistage.agent.runtimes.common.registry.attempt_tags import AttemptTags
from pistage.agent.runtimes.common.registry.documents import RegistryError
from pistage.agent.runtimes.common.script_files import script_variables
from pistage.agent.runtimes.common.step_users import marked_if_private
from pistage.agent.runtimes.common.volumes import RUN_RESOURCE_PREFIX, TOOLS_MOUNT, declared_name, own_volumes
from pistage.agent.runtimes.gateway.attempt import AttemptGateway
from pistage.agent.runtimes.oci.best_effort import possible_resources, with_possible_user
from pistage.agent.runtimes.oci.container import JoinedNetworks, OciContainer
from pistage.agent.runtimes.oci.containers import AttemptContainers
from pistage.agent.runtimes.oci.images.store import StoredImage
from pistage.agent.runtimes.oci.machine import OciMachine, make_directory
from pistage.agent.runtimes.oci.mounts import (
    TOOLS_DIRECTORY,
    WORKSPACE_DIRECTORY,
    check_volumes,
    empty_volumes,
    mounts_of,
)
from pistage.agent.runtimes.oci.private_engine import OciEngine, with_socket
from pistage.agent.runtimes.oci.scripts import OciPackages
from pistage.agent.runtimes.oci.services import OciService
from pistage.agent.runtimes.oci.specification import DirectoryMount, OciContainerOptions
from pistage.agent.runtimes.supervisor.command import SupervisedCommand
from pistage.agent.runtimes.supervisor.file_requests import EndpointTree
from pistage.agent.runtimes.supervisor.frames import SupervisorOrder, order
from pistage.agent.runtimes.supervisor.ports import forward_argv, wait_until_forwarding
from pistage.agent.runtimes.supervisor.requests import (
    bundle_orders,
    directory_orders,
    program_orders,
    secret_orders,
    secret_removals,
)
from pistage.core.phases import Phase
from pistage.core.plans.env_files import ENV
from pistage.core.plans.plan import Context, FailureClass, Step
from pistage.core.plans.tools import tools_directories
from pistage.value import replace
from pistage.wire import Assign

_STARTED: Final = "exec:"  # journal key prefix that marks a command as started
_FILES: Final = "files"  # the helper container that mounts the workspace and runs no step


class OciExecutor:
    """The `Executor` of the oci runtime, which runs one attempt.

    Each step container exists from its first command to its last.
    """

    def __init__(
        self,
        machine: OciMachine,
        packages: OciPackages,
        assign: Assign,
        notebook: AttemptNotes,
        fetch_login: FetchLogin,
    ) -> None:
        self._machine = machine
        self._packages = packages
        self._assign = assign
        self._notes = notebook
        self._fetch_login = fetch_login
        tags = AttemptTags(machine.images.tags, assign, notebook, fetch_login)
        self._images = AttemptImages(machine.images.of(assign.attempt_id), assign, fetch_login, tags)
        self.pulls = self._images.pulls
        self.provisions = Provisions()
        self._known_images: dict[str, StoredImage] = {}  # keyed by context id
        self._containers = AttemptContainers(
            machine, assign.attempt_id, notebook, lambda: bundle_orders(self.provisions)
        )
        self._commands: list[SupervisedCommand] = []
        self._services = [
            OciService(service, f"s{index}", self._containers, self._images, notebook, machine=machine, assign=assign)
            for index, service in enumerate(assign.task.services)
        ]
        machine.layer_caches.resume(assign, notebook)  # reserves the build cache that it had before an agent restart

    async def wait_for_place(self, tell: ReportWaiting) -> bool:
        """Return at once, because the masters have already reserved capacity for the attempt.

        False means that there is no waiting time to leave out of the task's timeout.
        """
        return False

    async def resolve_tags(self) -> None:
        await self._images.resolve_tags()

    async def prepare(self) -> None:
        check_volumes(self._machine, self._assign)
        for context in self._assign.task.contexts:
            self._networks(context)  # reject unsupported networks early
        if len(self._assign.task.containers) > 1:
            # Protect the images of containers that start later from eviction.
            await self._machine.images.reserve(self._assign.attempt_id, self._assign.task.images)

    async def start_service(self, index: int, command: StepCommand, follow: FollowService) -> None:
        await self._services[index].start(command, follow)

    def private_engine(self) -> OciEngine:
        context = engine_of(self._assign.task)
        assert context is not None, "the task must have an engine"
        return OciEngine(
            context,
            self._networks(context),
            self._containers,
            self._images,
            self._notes,
            machine=self._machine,
            assign=self._assign,
        )

    async def engine_identity(self, image: str) -> str:
        return (await self._images.ensure(image, None)).id  # without registry credentials

    def gateway(self) -> AttemptGateway:
        store = self._machine.images.gateway
        start = self._containers.named(ENGINE).pipes_to
        return AttemptGateway(store, self._assign, self._notes, self._fetch_login, start, remark=self.pulls.remark)

    async def start(self, context: Context, command: StepCommand) -> RunningCommand:
        running = self._containers.command(context.id, command.key)
        if self._was_started_before_restart(context, command):
            return running
        command, before = await self._prepared(context, command)
        await self._forward_ports(context)
        image = await self._image(context)
        words = container_argv(command, image.configuration.entrypoint, image.configuration.command)
        self._containers.note_use(context.id)
        self._commands.append(running)
        command.launch.begin()
        env = {**command.env, **script_variables(command)}
        await running.start(words, env, workdir=command.workdir, stdin=command.input, before=before)
        self._notes.write(_STARTED + command.key, True)
        return running

    def _was_started_before_restart(self, context: Context, command: StepCommand) -> bool:
        """Return whether an earlier agent process has started the command.

        The journal records a start only afterwards, so the command's spooled output counts as proof too.
        """
        if not self._notes.is_inherited:
            return False
        is_recorded = self._notes.read(_STARTED + command.key)
        return bool(is_recorded or self._containers.named(context.id).has_spool(command.key))

    async def _forward_ports(self, context: Context) -> None:
        """Make the ports of the task's services reachable on localhost in a step container (`context`).

        Repeated calls are safe, because the forwarding process is started only once. Containers that share the network
        of a private engine share a forwarding process, which runs in the engine's container.
        """
        routes = (route for service in self._services for route in service.routes())
        if words := forward_argv(supervisor.PATH, routes):
            name = ENGINE if reaches_engine(self._assign.task, context) else context.id
            forwarder = self._containers.command(name, "ports")
            await forwarder.start(words, {}, workdir="/", before=())
            await wait_until_forwarding(forwarder)

    async def shell(self, context: Context, command: StepCommand) -> ShellLauncher:
        command, before = await self._prepared(context, command)
        pipes = await self._containers.named(context.id).pipes_to(["shell"], b"".join(before))
        return ShellLauncher(pipes=pipes, env=command.env, workdir=command.workdir)

    async def _prepared(self, context: Context, command: StepCommand) -> tuple[StepCommand, list[bytes]]:
        """Return the command with its full environment, and the setup requests that must precede its start.

        The requests make the step supervisor in the container write the command's script and secret files, and switch
        to its user.
        """
        container = await self._opened(context)
        image = await self._image(context)
        command = output_files.with_directories(self._assign.task, command)
        before: list[bytes] = []
        if command.program is not None:
            packages = self._packages.path_of(command.program, image)
            before += program_orders(command.program, programs.directory_of(command, command.program), packages)
            command = programs.in_container(command, command.program, packages)
        before += [container.become(command.user or image.configuration.user), *secret_orders(command)]
        return replace(command, env={**command.env, **secret_paths(command)}), before

    async def _image(self, context: Context) -> StoredImage:
        if context.id not in self._known_images:
            image = await self._images.ensure(context.image, context.auth)
            self._known_images[context.id] = with_possible_user(image, self._machine)
        return self._known_images[context.id]

    async def _opened(self, context: Context) -> OciContainer:
        """Return the running container for a group of steps, starting the container if necessary.

        `context` is the plan's definition of the container. The directories that the steps need are created too, unless
        a command may already have run there.
        """
        container = await self._containers.opened(context.id, partial(self._make, context))
        if not self._containers.is_used(context.id):
            await self._create_directories(context, container)
        return container

    async def _create_directories(self, context: Context, container: OciContainer) -> None:
        """Create the workspace, the volumes' directories and the working directories, for the users of the steps."""
        image = (await self._image(context)).configuration
        steps = list(self._assign.task.steps_in(context))
        owner = owner_of(step.user or image.user for step in steps)
        volumes = [*own_volumes(self._assign, context), *empty_volumes(self._machine, self._assign, context)]
        planned_workdirs = [step.workdir for step in steps]
        # One call marks the working directories and the workspace, which is the last item of the result.
        *workdirs, workspace = await self._marked_if_private(context, [*planned_workdirs, WORKSPACE])
        workdirs += tools_directories(step.tools for step in steps)
        orders = directory_orders(self._assign.task, context, owner, [*volumes, workspace], workdirs)
        image_volumes_order = order(SupervisorOrder.DIRECTORIES, DirectoryOwner.ROOT, *image.volumes)
        await container.carry_out(*orders, image_volumes_order)

    async def _make(self, context: Context, container: OciContainer) -> None:
        """Start a step container, with its script packages and tools mounted."""
        image = await self._image(context)
        holder = self._assign.attempt_id
        script_mounts = [
            await self._packages.mount_of(step.program, image, holder, self._containers.named, self.provisions)
            for step in self._assign.task.steps_in(context)
            if step.program is not None and step.program.requirements
        ]
        # If the agent has mounted this container's tools on a host directory, the journal has that directory.
        tools = self._notes.read(TOOLS_MOUNT + context.id)
        tools_mounts = [DirectoryMount(source=Path(tools), target=programs.ROOT)] if tools else []
        with self.pulls.time_pull_or_start(Phase.CONTAINER), mounts_of(self._machine, self._assign, context) as mounts:
            resources = possible_resources(context.resources, self._machine)
            all_mounts = [*mounts, *tools_mounts, *script_mounts]
            options = OciContainerOptions(mounts=all_mounts, resources=resources, shm_bytes=context.shm_bytes)
            if not reaches_engine(self._assign.task, context):
                await container.start(image, options, self._networks(context))
            elif engine_of(self._assign.task) is not None:
                await self.private_engine().start_client(container, image, options)
            else:
                # The task has no Docker engine of its own, so it uses that of a builder which the agent keeps running.
                # The journal names no builder if the attempt was cancelled early.
                builder = self._notes.read(BUILDER) or self._assign.attempt_id
                await container.start(image, with_socket(options, self._machine, builder), networks=None)

    def _networks(self, context: Context) -> JoinedNetworks:
        """Return the name and aliases of each network that a container joins. Raises ExecutionError if unsupported."""
        plans = {network.name: network for network in self._assign.networks}
        # A network's name on this machine, keyed by its name in the pipeline.
        names = {
            one.name: f"{RUN_RESOURCE_PREFIX}{self._assign.run_id}-{index}"
            for index, one in self._assign.numbered_networks
        }
        joined = [(declared_name(names, one.network, "network"), one.aliases) for one in context.networks]
        for network in (plans[one.network] for one in context.networks):
            if network.is_external or network.driver != "bridge":
                what = "is external" if network.is_external else f"has the driver {network.driver!r}"
                reason = f"the network {network.name!r} {what}: the oci runtime supports only a run's own bridges"
                raise ExecutionError(FailureClass.REFUSED, reason)
        if not self._services:
            return joined
        services_network = (self._containers.network, ())  # joined without aliases
        return [*joined, services_network]

    async def forget_secrets(self, context: Context, command: StepCommand) -> None:
        await self._containers.named(context.id).carry_out(*secret_removals(command))

    async def outputs(self, context: Context) -> Mapping[str, bytes]:
        return await self._small_files(context.id, output_files.DIRECTORY, output_files.VARIABLE)

    async def variables(self, step: Step) -> Mapping[str, bytes]:
        return await self._small_files(step.context, output_files.variables_directory(step.id), ENV)

    async def summary(self, step: Step, bytes_max: int) -> bytes:
        tree = EndpointTree(self._containers.named(step.context), top=output_files.SUMMARIES)
        return await tree.start_of_file(output_files.summary_name(step.id), bytes_max)

    async def _small_files(self, context_id: str, directory: str, variable: str) -> Mapping[str, bytes]:
        if not self._containers.is_used(context_id):
            return {}
        return await EndpointTree(self._containers.named(context_id), top=directory).small_files(variable)

    async def workspace(self) -> FileTree:
        """Return the workspace, accessed through a dedicated container.

        Step containers cannot be used, because they exist only while their steps run.
        """
        step = self._assign.task.first_step()
        context = self._assign.task.context_of(step)
        user = step.user or (await self._image(context)).configuration.user

        async def make(container: OciContainer) -> None:
            with (
                self.pulls.time_pull_or_start(Phase.CONTAINER),
                mounts_of(self._machine, self._assign, context) as mounts,
            ):
                options = OciContainerOptions(mounts=[one for one in mounts if _is_in_workspace(one.target)])
                await container.start(await self._image(context), options, networks=None)
            await self._create_workspace_directories(context, container, user)

        helper = self._containers.named(_FILES)
        prepare = partial(self._containers.opened, _FILES, make)
        return EndpointTree(helper, top=WORKSPACE, become=helper.become(user), prepare=prepare)

    async def _create_workspace_directories(self, context: Context, container: OciContainer, default_user: str) -> None:
        """Create the workspace and the directories of the volumes in it, for the users of the steps of `context`."""
        directories = [path for path in own_volumes(self._assign, context) if _is_in_workspace(path)]
        owner = owner_of(step.user or default_user for step in self._assign.task.steps_in(context))
        directories += await self._marked_if_private(context, [WORKSPACE])
        # The order takes working directories before "--" (none here), and all other directories after it.
        await container.carry_out(order(SupervisorOrder.DIRECTORIES, owner, "--", *directories))

    async def workspace_directory(self) -> Path | None:
        return make_directory(self._machine.attempts / self._assign.attempt_id / WORKSPACE_DIRECTORY)

    async def tools_directory(self, context: Context) -> Path | None:
        return make_directory(self._machine.attempts / self._assign.attempt_id / f"{TOOLS_DIRECTORY}{context.id}")

    async def image_id(self, context: Context) -> str:
        return (await self._image(context)).id

    async def known_user(self, step: Step) -> str | None:
        context = self._assign.task.context_of(step)
        if step.user or not context.image:
            return step.user
        with suppress(ExecutionError, RegistryError):  # image errors are reported when the step starts
            if await self._machine.images.is_there(self._assign.attempt_id, context.image):
                return (await self._image(context)).configuration.user
        return None

    async def _marked_if_private(self, context: Context, directories: Sequence[str]) -> list[str]:
        """Return `directories`, with the supervisor's prefix `=` on those that only one user needs to write to."""
        return await marked_if_private(self._assign.task, context, self.known_user, directories)

    async def files_of(self, step: Step) -> FileTree:
        context = self._assign.task.context_of(step)
        user = step.user or (await self._image(context)).configuration.user
        container = self._containers.named(context.id)
        prepare = partial(self._opened, context)
        return EndpointTree(container, top="/", become=container.become(user), prepare=prepare)

    async def complaints(self) -> Sequence[str]:
        """Return messages that describe failed services."""
        messages = [await service.complaint() for service in self._services]
        return [message for message in messages if message is not None]

    def retire(self, context: Context) -> None:
        self._containers.remove_in_background(context.id)

    async def kill(self) -> None:
        await self._containers.stop()

    async def close(self) -> None:
        # From here on, the next attempt that wants this attempt's build cache waits for it.
        self._machine.layer_caches.expect_release(self._assign.attempt_id)
        while self._commands:
            self._commands.pop().let_go()  # closes the connection through which the command was started
        await self._containers.remove()
        self._packages.shelf.let_go(self._assign.attempt_id)  # allows the eviction of its script packages


def _is_in_workspace(path: str) -> bool:
    return path == WORKSPACE or path.startswith(f"{WORKSPACE}/")
