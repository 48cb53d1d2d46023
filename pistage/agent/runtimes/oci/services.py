"""Service containers in the oci runtime. They run in a network that belongs to the attempt.

A supervisor program in each container runs commands for the agent, and an "order" is an encoded request to it. `words`
is a command line, and a `key` identifies one command in a container. The service's main command has the key `KEY`.
"""

from __future__ import annotations

from collections.abc import Sequence

from pistage.agent.runtimes.common.containers import LOG_EXCERPT_CHARS, DirectoryOwner, owner_of, secret_paths
from pistage.agent.runtimes.common.contract import AttemptNotes, Exit, RunningCommand, Sink
from pistage.agent.runtimes.common.registry.attempt_images import AttemptImages
from pistage.agent.runtimes.common.registry.documents import ImageConfiguration
from pistage.agent.runtimes.common.volumes import own_volumes
from pistage.agent.runtimes.oci.best_effort import possible_resources
from pistage.agent.runtimes.oci.container import OciContainer
from pistage.agent.runtimes.oci.containers import AttemptContainers
from pistage.agent.runtimes.oci.images.store import StoredImage
from pistage.agent.runtimes.oci.machine import OciMachine
from pistage.agent.runtimes.oci.mounts import empty_volumes, mounts_of
from pistage.agent.runtimes.oci.specification import OciContainerOptions
from pistage.agent.runtimes.supervisor.command import SupervisedCommand
from pistage.agent.runtimes.supervisor.frames import SupervisorOrder, order
from pistage.agent.runtimes.supervisor.requests import link_orders, secret_orders
from pistage.agent.runtimes.supervisor.services import KEY, SupervisedService
from pistage.core.plans.plan import Service, ServicePort
from pistage.wire import Assign

_KILLED = 137  # the exit code after SIGKILL


class OciService(SupervisedService):
    """A service that runs under the supervisor in the OCI container `name`."""

    def __init__(
        self,
        service: Service,
        name: str,
        containers: AttemptContainers,
        images: AttemptImages[StoredImage],
        notebook: AttemptNotes,
        *,
        machine: OciMachine,
        assign: Assign,
    ) -> None:
        super().__init__(service, name, notebook)
        self._name = name
        self._containers = containers
        self._images = images
        self._machine = machine
        self._assign = assign

    def routes(self) -> list[tuple[ServicePort, str]]:
        """Return the service's ports, each paired with the container's IP address."""
        address = self._machine.networks.address_of(self._containers.named(self._name).id)
        return [(port, address) for port in self._service.ports]

    async def image(self) -> ImageConfiguration:
        return (await self._images.ensure(self._service.image, self._service.auth)).configuration

    async def launch(self, words: Sequence[str]) -> None:
        """Start the service's main command, unless it has already been started."""
        container = await self._containers.opened(self._name, self._make)
        if container.has_spool(KEY):  # a spool holds a command's output, and so shows that the command was started
            return
        await self._prepare_directories(container)
        command = await self._started(KEY, words, *secret_orders(self.command))
        command.let_go()  # closes the connection, while the command keeps running

    async def _prepare_directories(self, container: OciContainer) -> None:
        service = self._service
        image = await self.image()
        volumes = (*own_volumes(self._assign, service), *empty_volumes(self._machine, self._assign, service))
        # In a DIRECTORIES order, paths before "--" are created if they are missing. Those after it get the given owner.
        create_directories = order(
            SupervisorOrder.DIRECTORIES, DirectoryOwner.ROOT, image.workdir or "/", *image.volumes
        )
        give_volumes_to_user = order(
            SupervisorOrder.DIRECTORIES, owner_of([service.user or image.user]), "--", *volumes
        )
        await container.carry_out(create_directories, give_volumes_to_user, *link_orders(service))

    async def found(self) -> RunningCommand:
        """Return the main command, which `launch` has already started."""
        return self._containers.command(self._name, KEY)

    async def _make(self, container: OciContainer) -> None:
        image = await self._images.ensure(self._service.image, self._service.auth)
        with mounts_of(self._machine, self._assign, self._service) as mounts:
            resources = possible_resources(self._service.resources, self._machine)
            options = OciContainerOptions(mounts=mounts, resources=resources, shm_bytes=self._service.shm_bytes)
            await container.start(image, options, [(self._containers.network, (self._service.name,))])

    async def check(self, key: str, words: Sequence[str], said: Sink) -> int:
        """Run a health check command, write its output to `said`, and return its exit code."""
        command = await self._started(key, words)
        ended = await command.ended(said)
        return ended.code

    async def _started(self, key: str, words: Sequence[str], *orders: bytes) -> SupervisedCommand:
        """Start a command as the service's user, after the supervisor has carried out `orders`."""
        image = await self.image()
        command = self._containers.command(self._name, key)
        before = [self._containers.named(self._name).become(self._service.user or image.user), *orders]
        env = {**self.command.env, **secret_paths(self.command)}
        self._containers.note_use(self._name)
        await command.start(words, env, workdir=image.workdir or "/", before=before)
        return command

    async def look(self) -> tuple[Exit | None, bytes]:
        """Return the service's exit status, which is None while it runs, and the end of its log."""
        container = self._containers.named(self._name)
        ended, output = container.last_words(self._containers.command(self._name, KEY), LOG_EXCERPT_CHARS)
        if ended is None and self._containers.is_used(self._name) and not container.is_there:
            ended = Exit(code=_KILLED)  # the container has vanished after the start, without leaving an exit status
        return ended, output
