"""Runs an attempt in a Kubernetes pod, and manages the pod's lifecycle.

The pod has one container for each service, and one for each `Context`, a container in which steps run. A context's id
is its container's name. The life of the pod is:

1. `wait_for_place` resolves ("pins") the images' tags to digests, creates the pod, and waits until it runs.
2. `start` runs commands through the supervisor, a small program in each container. An "order" is an encoded request to
   the supervisor, such as to create a directory or to switch the user.
3. `close` deletes the pod.

The pod and each started command are noted in the agent's journal, so that a restarted agent continues with them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from pistage.agent.runtimes.common import output_files
from pistage.agent.runtimes.common.containers import WORKSPACE, container_argv, owner_of, secret_paths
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
from pistage.agent.runtimes.common.private_engine import ENGINE
from pistage.agent.runtimes.common.registry.attempt_tags import AttemptTags
from pistage.agent.runtimes.common.registry.client import RegistryClient
from pistage.agent.runtimes.common.registry.documents import ImageConfiguration
from pistage.agent.runtimes.common.registry.known_digests import KnownDigests
from pistage.agent.runtimes.common.registry.tags import TagResolver
from pistage.agent.runtimes.common.script_files import script_variables
from pistage.agent.runtimes.common.volumes import own_volumes
from pistage.agent.runtimes.gateway.attempt import AttemptGateway
from pistage.agent.runtimes.gateway.store import GatewayStore
from pistage.agent.runtimes.kubernetes import specs
from pistage.agent.runtimes.kubernetes.api.client import Manifest
from pistage.agent.runtimes.kubernetes.command import PodSupervisor
from pistage.agent.runtimes.kubernetes.images import NodeSource, PodImages, PodLogins, as_pulled
from pistage.agent.runtimes.kubernetes.namespace import AgentNamespace, translated_errors
from pistage.agent.runtimes.kubernetes.placement import CREATED, PodPlacement
from pistage.agent.runtimes.kubernetes.pod import RunningPod
from pistage.agent.runtimes.kubernetes.private_engine import EngineLink, PodEngine
from pistage.agent.runtimes.kubernetes.scratch_registry import NO_SCRATCH_REGISTRY, refuse_scratch_names
from pistage.agent.runtimes.kubernetes.scripts import PodScripts
from pistage.agent.runtimes.kubernetes.services import PodService
from pistage.agent.runtimes.supervisor.file_requests import EndpointTree
from pistage.agent.runtimes.supervisor.frames import SupervisorOrder, order
from pistage.agent.runtimes.supervisor.requests import bundle_orders, directory_orders, secret_orders, secret_removals
from pistage.background import run_concurrently
from pistage.core.phases import Phase
from pistage.core.plans.builds import built_digest
from pistage.core.plans.env_files import ENV
from pistage.core.plans.plan import Context, FailureClass, OnPartition, Service, Step, Task
from pistage.core.plans.registries import digest_in
from pistage.core.plans.users import numbers_of
from pistage.core.runtimes import PullPolicy
from pistage.value import replace
from pistage.wire import Assign

_POD: Final = "pod:running"  # journal key for the `_PodNote`
# Journal key: the pod's supervisor has a channel for requests. It is absent if an agent of version 0.5 created the pod.
_CHANNEL: Final = "pod:channel"
_STARTED: Final = "exec:"  # journal key prefix that marks a command as started
_HAS_CA_BUNDLE: Final = "ca-bundle:"  # journal key prefix that marks a container as having the CA bundle
_COMPLAINTS_S: Final = 30.0  # the time limit for finding out which services have failed


class _PodNote(NamedTuple):
    """The journal's record of a running pod, which is stored as a list."""

    uid: str
    lease_s: float  # the duration of the pod's lease, which the agent renews to keep the pod alive
    security: str  # the value of `kubernetes_security` with which the pod was created


class KubernetesExecutor:
    """The `Executor` of the kubernetes runtime, which runs one attempt in one pod.

    The pod's name is derived from the attempt, so that it is never created twice. `site` is the Kubernetes namespace
    for the pod, and `notebook` is the attempt's part of the journal.
    """

    def __init__(
        self,
        site: AgentNamespace,
        assign: Assign,
        notebook: AttemptNotes,
        *,
        template: Manifest,
        registries: RegistryClient,
        fetch_login: FetchLogin,
        tags: TagResolver | None = None,
        store: GatewayStore | None = None,
    ) -> None:
        self._namespace = site
        self._store = store
        self._fetch_login = fetch_login
        self._assign = assign
        self._notes = notebook
        self._pod_name = specs.pod_name(assign)
        self._tags = AttemptTags(
            tags or TagResolver(NodeSource(registries, KnownDigests()), PullPolicy.MISSING),
            assign,
            notebook,
            fetch_login,
        )
        if specs.pull_policy_in(template) == "Never":  # nodes know preloaded images only by tag
            self._tags.policies = dict.fromkeys(self._tags.policies, PullPolicy.NEVER)
        self.pulls = self._tags.pulls  # reports and times the pulling of images and the start of containers
        self.provisions = Provisions()  # the CA bundle and the variables for package installers; set by the caller
        self._ca_bundle_lock = asyncio.Lock()
        pod_note = notebook.read(_POD)
        settings = site.settings
        if pod_note is not None:  # an existing pod retains the security level with which it was created
            settings = settings.model_copy(update={"kubernetes_security": _PodNote(*pod_note).security})
        self._containers = {one.name: one for one in specs.containers_of(assign.task, settings)}
        logins = PodLogins(assign, fetch_login, settings)
        self._placement = PodPlacement(site, assign, notebook, logins, template)
        self._images = PodImages(registries, logins, specs.architecture_of(site.settings, template), self._tags.pin_of)
        self._scripts: dict[str, PodScripts] = {}
        # The background tasks that kill leftover processes. An entry is None if the agent was shutting down.
        self._kill_tasks: list[asyncio.Task[None] | None] = []
        self._containers_with_directories: set[str] = set()  # containers whose directories have been created
        self._is_closed = False
        self._running_pod: RunningPod | None = None
        if pod_note is not None:
            self._attach_to_pod(used=list(self._containers))

    async def wait_for_place(self, tell: ReportWaiting | None) -> bool:
        """Create the attempt's pod, and wait until all its containers run.

        Return True, so that the task's timeout starts only now, or False if the pod was already running. `tell`
        receives problems that block the pod, while `pulls.tell` receives ordinary progress messages.
        """
        if self._running_pod is not None:
            return False
        # Every pod that this version creates has the channel. If an earlier agent process began the notes, an older
        # version may have created the pod.
        if not self._notes.is_inherited:
            self._notes.write(_CHANNEL, True)
        specs.refuse_unless_possible(self._assign, self._namespace.settings)
        # Images that a run builds but does not push reach the nodes through the scratch registry. A task must not name
        # an image there directly, since it could be another project's.
        refuse_scratch_names(self._namespace.settings, self._assign.task)
        with self.pulls.time_pull_or_start(Phase.PULL):
            await run_concurrently(*(self._tags.pin(name, auth) for name, auth in self._tags.used_images().items()))
        with self.pulls.time_pull_or_start(Phase.CONTAINER):
            state = await self._placement.place(
                tell, tell_progress=self.pulls.tell, task=self._pinned_task(), timed=self.pulls.time_pull_or_start
            )
        # For the tags that were not resolved in advance, record the digests that the node has pulled.
        for container in self._containers.values():
            digest = digest_in(as_pulled(container.image, state.containers[container.name].image_id))
            if digest and not self._tags.pin_of(container.image):
                await self._tags.note_pulled(container.image, digest)
        settings = self._namespace.settings
        pod_note = _PodNote(state.uid, settings.kubernetes_lease, settings.kubernetes_security)
        self._notes.write(_POD, list(pod_note))
        await self._notes.flush()  # otherwise a restarted agent could run the steps again in a new pod
        self._attach_to_pod()
        return True

    async def resolve_tags(self) -> None:
        """Do nothing, because tags are resolved before the pod is created."""

    async def prepare(self) -> None:
        await self.wait_for_place(tell=None)

    async def start_service(self, index: int, command: StepCommand, follow: FollowService) -> None:
        await self._write_ca_bundle(self._service_containers()[index].name)
        await self._services()[index].start(command, follow)

    def private_engine(self) -> PodEngine:
        return PodEngine(self._pod(), self._containers[ENGINE], self._images, self._notes, provisions=self.provisions)

    def gateway(self) -> AttemptGateway:
        """Create the gateway through which the attempt's own container engine pulls and pushes images."""
        assert self._store is not None, "the runtime provides it"
        can_run_unpushed_images = bool(self._namespace.settings.kubernetes_scratch_registry)
        return AttemptGateway(
            self._store,
            self._assign,
            self._notes,
            self._fetch_login,
            lambda words: EngineLink.start(self._pod(), words),
            remark=self.pulls.remark,
            unrunnable="" if can_run_unpushed_images else NO_SCRATCH_REGISTRY,
        )

    async def start(self, context: Context, command: StepCommand) -> RunningCommand:
        container = self._containers[context.id]
        running = PodSupervisor(self._pod(), container.name).command(command.key)
        if self._notes.read(_STARTED + command.key):  # it has already been started, so only attach to it
            self._containers_with_directories.add(container.name)
            return running
        command, setup_orders = await self._prepare_command(container, context, command)
        # A script or an explicit entrypoint needs no defaults from the image, which saves a request to its registry.
        needs_image_defaults = command.script is None and command.entrypoint is None
        if needs_image_defaults:
            image = await self._fetch_image_configuration(container)
        else:
            image = ImageConfiguration(digest="")  # an empty stand-in, without an entrypoint or a command
        await running.start(
            container_argv(command, image.entrypoint, image.command),
            {**command.env, **script_variables(command)},
            workdir=command.workdir,
            stdin=command.input,
            before=setup_orders,
            launch=command.launch,
        )
        self._notes.write(_STARTED + command.key, True)
        self._containers_with_directories.add(container.name)
        return running

    async def shell(self, context: Context, command: StepCommand) -> ShellLauncher:
        container = self._containers[context.id]
        command, setup_orders = await self._prepare_command(container, context, command)
        await self._pod().refuse_if_ending()
        pipes = await PodSupervisor(self._pod(), container.name).pipes_to(["shell"], b"".join(setup_orders))
        return ShellLauncher(pipes=pipes, env=command.env, workdir=command.workdir)

    async def forget_secrets(self, context: Context, command: StepCommand) -> None:
        await PodSupervisor(self._pod(), context.id).carry_out(*secret_removals(command))

    async def outputs(self, context: Context) -> Mapping[str, bytes]:
        # The argument of `small_files` only names the directory in error messages.
        return await self._file_tree(context.id, output_files.DIRECTORY).small_files(output_files.VARIABLE)

    async def variables(self, step: Step) -> Mapping[str, bytes]:
        return await self._file_tree(step.context, output_files.variables_directory(step.id)).small_files(ENV)

    async def summary(self, step: Step, bytes_max: int) -> bytes:
        tree = self._file_tree(step.context, output_files.SUMMARIES)
        return await tree.start_of_file(output_files.summary_name(step.id), bytes_max)

    async def workspace(self) -> FileTree:
        """Return an object for listing, reading and writing the files in the task's workspace.

        The files are accessed through the first step's container, which lives as long as the pod.
        """
        # Wait until the leftover processes of finished steps are killed, since they could still change the files.
        kills = [kill for kill in self._kill_tasks if kill]
        if kills:
            await asyncio.wait(kills)
        return await self._tree_as_user_of(self._assign.task.first_step(), WORKSPACE)

    async def known_user(self, step: Step) -> str | None:
        """Return the step's user if it is known without querying a registry, otherwise None."""
        settings = self._namespace.settings
        container = self._containers[step.context]
        if self._running_pod and not container.switches:  # the container has one fixed user
            user = self._running_pod.container(container.name).user
            if user:
                return str(user)
        if settings.kubernetes_security != "restricted":
            return step.user or None
        # A restricted container runs as its numeric user, or else as the agent's `kubernetes_user`.
        numbers = numbers_of(container.user or "")
        if numbers is None:
            return str(settings.kubernetes_user)
        user_id, _group_id = numbers
        return str(user_id)

    async def files_of(self, step: Step) -> FileTree:
        return await self._tree_as_user_of(step, "/")

    async def complaints(self) -> Sequence[str]:
        """Return messages that describe failed services."""
        with suppress(ExecutionError, TimeoutError):
            async with asyncio.timeout(_COMPLAINTS_S):
                messages = [await service.complaint() for service in self._services()]
                return [message for message in messages if message is not None]
        return ()

    def retire(self, context: Context) -> None:
        """Kill any processes left in a container (`context`) after its last step has finished.

        The container itself stays, because Kubernetes cannot remove one container from a pod.
        """
        task = self._assign.task
        # A container gets its directories with its first command. After an agent restart, that record may be
        # incomplete, so every container counts as used.
        may_have_run_commands = context.id in self._containers_with_directories or self._notes.is_inherited
        is_pod_about_to_be_deleted = len(task.contexts) <= 1 and not task.artifacts
        if may_have_run_commands and not is_pod_about_to_be_deleted:
            self._kill_tasks.append(self._namespace.begin(self._kill_leftovers(context.id)))

    async def kill(self) -> None:
        if self._running_pod is not None:
            await self._running_pod.kill()

    async def close(self) -> None:
        """Delete the pod if the journal says that it was created, and stop watching it."""
        if self._notes.read(CREATED) and not self._is_closed:
            await self._notes.flush()
            with translated_errors():
                await self._delete_pod()
            self._is_closed = True
        self._namespace.watch.forget(self._pod_name)

    def _pinned_task(self) -> Task:
        """Return the task as its pod will run it, with image tags replaced by the resolved digests and with the
        effective pull policies.
        """

        def pinned[Container: (Context, Service)](container: Container) -> Container:
            is_built_by_run = built_digest(container.image)
            pull = None if is_built_by_run else self._tags.policies.get(container.image)
            return replace(container, image=self._tags.pin_of(container.image) or container.image, pull=pull)

        task = self._assign.task
        return replace(task, contexts=tuple(map(pinned, task.contexts)), services=tuple(map(pinned, task.services)))

    def _attach_to_pod(self, *, used: Sequence[str] = ()) -> None:
        """Take up the pod that the journal records. `used` names the containers that may already have run commands."""
        pod_note = _PodNote(*self._notes.read(_POD))
        self._running_pod = RunningPod(
            self._namespace,
            self._pod_name,
            pod_note.uid,
            list(self._containers),
            lease_s=pod_note.lease_s,
            outlasts_agents_lease=self._assign.task.on_partition is OnPartition.CONTINUE,
            used=used,
            has_channel=bool(self._notes.read(_CHANNEL)),
        )

    def _pod(self) -> RunningPod:
        if self._running_pod is None:
            raise ExecutionError(FailureClass.LOST, "its pod never started")
        return self._running_pod

    def _service_containers(self) -> list[specs.PodContainer]:
        """Return the containers of the task's services, which are the containers that run no steps."""
        return [container for container in self._containers.values() if container.context is None]

    def _services(self) -> list[PodService]:
        containers = self._service_containers()
        return [
            PodService(self._pod(), container, service, self._images, self._notes)
            for container, service in zip(containers, self._assign.task.services, strict=True)
        ]

    async def _prepare_command(
        self, container: specs.PodContainer, context: Context, command: StepCommand
    ) -> tuple[StepCommand, list[bytes]]:
        """Return the command with its full environment, and the orders to send before starting it.

        The orders create the command's directories and files, and switch to its user.
        """
        await self._write_ca_bundle(container.name)
        orders = await self._directory_orders(container, context)
        if command.program is not None:  # a script in a language other than the shell
            scripts = PodScripts(self._pod(), context.id, self._namespace.settings, self.provisions.installer_env)
            scripts = self._scripts.setdefault(context.id, scripts)
            command, file_orders = await scripts.prepared(command, command.program)
            orders += file_orders
        orders.append(await self._switch_user_order(container, command.user))
        orders += secret_orders(command)
        command = output_files.with_directories(self._assign.task, command)
        return replace(command, env={**command.env, **secret_paths(command)}), orders

    async def _write_ca_bundle(self, container: str) -> None:
        """Write the agent's CA bundle only once, because a running command may be reading it."""
        async with self._ca_bundle_lock:
            if self.provisions.ca_bundle and not self._notes.read(_HAS_CA_BUNDLE + container):
                await PodSupervisor(self._pod(), container).carry_out(*bundle_orders(self.provisions))
                self._notes.write(_HAS_CA_BUNDLE + container, True)

    async def _directory_orders(self, container: specs.PodContainer, context: Context) -> list[bytes]:
        """Return the orders that create the directories for a container's steps.

        Return an empty list if the directories have already been created. The orders are deferred until the
        container's first command, because an earlier step in another container may need an empty workspace.
        """
        if container.name in self._containers_with_directories:
            return []
        steps = self._assign.task.steps_in(context)
        owner = ""  # if the container has a fixed user, the directories need no explicit owner
        if container.switches:  # the container can switch to each step's user
            owner = owner_of([await self._resolve_user(container, step.user) for step in steps])
        return directory_orders(self._assign.task, context, owner, own_volumes(self._assign, context))

    async def _switch_user_order(self, container: specs.PodContainer, user: str | None) -> bytes:
        """Return the order that switches to a step's user, or b"" if the container has a fixed user."""
        name = await self._resolve_user(container, user) if container.switches else ""
        return order(SupervisorOrder.USER, name) if name else b""

    async def _resolve_user(self, container: specs.PodContainer, user: str | None) -> str:
        return user or (await self._fetch_image_configuration(container)).user

    async def _fetch_image_configuration(self, container: specs.PodContainer) -> ImageConfiguration:
        return await self._images.of(container, self._pod().container(container.name).image_id)

    async def _tree_as_user_of(self, step: Step, top: str) -> FileTree:
        become = await self._switch_user_order(self._containers[step.context], step.user)
        return self._file_tree(step.context, top, become=become)

    def _file_tree(self, container: str, top: str, become: bytes = b"") -> EndpointTree:
        return EndpointTree(PodSupervisor(self._pod(), container), top=top, become=become)

    async def _kill_leftovers(self, container: str) -> None:
        with suppress(ExecutionError):  # they are killed with the pod at the latest
            kill_all = order(SupervisorOrder.SIGNAL, "KILL", "")  # "" in place of the key of one command
            await PodSupervisor(self._pod(), container).carry_out(kill_all)

    async def _delete_pod(self) -> None:
        """Delete the pod and its image pull Secrets, and wait until the pod has stopped.

        A pod is unreachable if it has not responded for its whole lease. That can also happen during the wait.
        """
        api = self._namespace.api
        pod = self._running_pod
        if pod is not None:
            pod.note_deletion()  # stops renewing its lease
        if pod is None or not pod.is_unreachable:
            await api.delete("pods", self._pod_name, grace_s=1)
        await self._placement.forget_logins()
        if pod is not None:
            await pod.wait_stopped()
            if pod.is_unreachable:  # force the deletion, because no kubelet will confirm it
                await api.delete("pods", self._pod_name, grace_s=0)
