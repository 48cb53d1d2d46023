"""Services: each has a container, in a network that the attempt has for them."""

from __future__ import annotations

from collections.abc import Sequence

from pistage.agent.runtimes.common.containers import LAST_WORDS_CHARS, DirectoryOwner, service_environment
from pistage.agent.runtimes.common.contract import Exit, Notebook, Sink
from pistage.agent.runtimes.common.registry.attempt_images import AttemptImages
from pistage.agent.runtimes.common.registry.documents import ImageConfiguration
from pistage.agent.runtimes.oci.command import OciCommand
from pistage.agent.runtimes.oci.container import OciContainer
from pistage.agent.runtimes.oci.containers import AttemptContainers
from pistage.agent.runtimes.oci.images.store import StoredImage
from pistage.agent.runtimes.oci.specification import ContainerWish
from pistage.agent.runtimes.supervisor.frames import SupervisorOrder, order
from pistage.agent.runtimes.supervisor.services import KEY, SupervisedService
from pistage.core.plans.plan import Service

_KILLED = 137


class OciService(SupervisedService):
    """One service, in the container `name`."""

    def __init__(
        self,
        service: Service,
        name: str,
        containers: AttemptContainers,
        images: AttemptImages[StoredImage],
        notebook: Notebook,
    ) -> None:
        super().__init__(service, name, notebook)
        self._name = name
        self._containers = containers
        self._images = images

    async def image(self) -> ImageConfiguration:
        return (await self._images.ensure(self._service.image, self._service.auth)).configuration

    async def launch(self, words: Sequence[str]) -> None:
        await self._containers.opened(self._name, self._make)
        (await self._started(KEY, words)).let_go()

    async def _make(self, container: OciContainer) -> None:
        image = await self._images.ensure(self._service.image, self._service.auth)
        await container.start(image, ContainerWish(), [(self._containers.network, (self._service.name,))])

    async def check(self, key: str, words: Sequence[str], said: Sink) -> int:
        return (await (await self._started(key, words)).ended(said)).code

    async def _started(self, key: str, words: Sequence[str]) -> OciCommand:
        image, command = await self.image(), self._containers.command(self._name, key)
        workdir, become = image.workdir or "/", self._containers.named(self._name).become(image.user)
        before = [order(SupervisorOrder.DIRECTORIES, DirectoryOwner.ROOT, workdir, *image.volumes), become]
        self._containers.note_use(self._name)
        await command.start(words, service_environment(self._service), workdir=workdir, before=before)
        return command

    async def look(self) -> tuple[Exit | None, bytes]:
        ended, said = self._containers.command(self._name, KEY).last_words(LAST_WORDS_CHARS)
        if ended is None and self._containers.is_used(self._name) and not self._containers.named(self._name).is_there:
            ended = Exit(code=_KILLED)
        return ended, said
