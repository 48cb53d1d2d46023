"""The oci runtime's side of the image gateway.

The store has only unpacked layers, which cannot be served. Pulls therefore also fill the gateway's files, and built
images stay in those files, from where the store unpacks them on first use.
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
        found = await self._archives.find(parse_reference(name))
        if found is None:
            return ""
        image, _ = found
        return image.id

    @asynccontextmanager
    async def export(self, name: str, image_id: str) -> AsyncIterator[tuple[ImageContents, ImageArchive]]:
        found = await self._archives.find(parse_reference(name))  # the image and its archive
        if found is None or found[0].id != image_id:
            raise RegistryError("its archive has changed")
        yield found

    async def adopt(self, name: str, image: ImageContents, tags: Sequence[str]) -> None:
        """Do nothing, because the store finds built images itself."""
