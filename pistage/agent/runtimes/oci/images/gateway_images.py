"""The oci runtime's side of the image gateway.

The gateway serves the agent's images to a task's private container engine, and needs them as packed layers. The oci
runtime's own image store has only unpacked layers, so it cannot provide them. The gateway gets images in other ways:

- A pull also saves the packed layers in the gateway's files.
- A built image stays in the gateway's files. The image store unpacks it from there on first use.
- An image from an archive is exported by the class in this module.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from pistage.agent.runtimes.common.registry.archives import ImageArchive, ImageArchives
from pistage.agent.runtimes.common.registry.documents import ImageContents, RegistryError
from pistage.agent.runtimes.common.registry.references import parse_reference
from pistage.agent.runtimes.common.registry.tags import TagResolver


class ArchivedImages:
    """The `RuntimeImages` of the oci runtime, which exports the images of the setting `image_archives`."""

    def __init__(self, archives: ImageArchives, tags: TagResolver) -> None:
        self._archives = archives
        self.tags = tags

    async def find_exportable(self, name: str) -> str:
        """Return the id of the image `name`, or "" if no archive has it."""
        found = await self._archives.find(parse_reference(name))
        if found is None:
            return ""
        image, _ = found
        return image.id

    @asynccontextmanager
    async def export(self, name: str, image_id: str) -> AsyncIterator[tuple[ImageContents, ImageArchive]]:
        """Yield the image `name` and its archive. Raise RegistryError unless the image still has the id `image_id`."""
        found = await self._archives.find(parse_reference(name))
        if found is not None:
            image, archive = found
            if image.id == image_id:
                yield image, archive
                return
        raise RegistryError("its archive has changed")

    async def adopt(self, name: str, image: ImageContents, tags: Sequence[str]) -> None:
        """Do nothing, because the store finds built images itself."""
