"""Saves and loads the engine's images for the image gateway.

The gateway is the agent's HTTP server through which a task's private engine, which runs its builds, pulls and pushes.
"""

from __future__ import annotations

import json
import tarfile
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial

from pistage.agent.runtimes.common.registry.archives import ImageArchive
from pistage.agent.runtimes.common.registry.documents import ImageContents, RegistryError
from pistage.agent.runtimes.common.registry.image_files import ImageFiles
from pistage.agent.runtimes.common.registry.tags import TagResolver
from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.failures import translated_errors
from pistage.agent.runtimes.docker.pulled_images import OwnImages
from pistage.background import run_in_thread
from pistage.core.plans.builds import built_owner


class GatewayImages:
    """The `RuntimeImages` of the docker runtime."""

    def __init__(self, engine: Engine, own: OwnImages, tags: TagResolver, files: ImageFiles) -> None:
        self._engine = engine
        self._own = own
        self.tags = tags
        self._files = files

    async def find_exportable(self, name: str) -> str:
        """Return the id of the engine's image `name`, or "" if the engine does not have it."""
        with translated_errors():
            image_id = str((await self._engine.image(name) or {}).get("Id", ""))
        self._own.note_use(image_id)
        return image_id

    @asynccontextmanager
    async def export(self, name: str, image_id: str) -> AsyncIterator[tuple[ImageContents, ImageArchive]]:
        with self._files.draft() as draft:
            with translated_errors():
                await self._files.download(draft, partial(self._engine.save_image, image_id))
            archive = await run_in_thread(ImageArchive, draft)
            if (image := await archive.contents(None, self._files.platform())) is None:
                raise RegistryError("the engine saved an empty archive")
            yield image, archive

    async def adopt(self, name: str, image: ImageContents, tags: Sequence[str]) -> None:
        """Load a built image into the engine as `name`, unless it is already there, and give it `tags`."""
        with translated_errors():
            if not await self.find_exportable(name):
                await self._engine.load_image(self._archive(name, image))
                if not (image_id := await self.find_exportable(name)):
                    raise RegistryError("the engine did not load it")
                self._own.note_pull(name, image_id)
            for tag in tags:
                await self._engine.tag_image(name, tag)

    async def _archive(self, name: str, image: ImageContents) -> AsyncIterator[bytes]:
        """Yield a tar archive of `image` for `docker load`.

        The manifest is written here, so that loading the archive can only create the image name `name`.
        """
        blobs = self._files.built_by(built_owner(name))
        digests = (image.id, *(layer.digest for layer in image.layers))  # the id is the digest of the configuration
        members = {one: one.partition(":")[2] for one in digests}  # a blob's file name is its digest without "sha256:"
        layers = [members[layer.digest] for layer in image.layers]
        manifest = json.dumps([{"Config": members[image.id], "RepoTags": [name], "Layers": layers}]).encode()
        yield _header("manifest.json", len(manifest)) + manifest + _padding(len(manifest))
        for digest, member in members.items():
            size = blobs.size_of(digest) or 0
            yield _header(member, size)
            async for chunk in blobs.chunks(digest):
                yield chunk
            yield _padding(size)
        yield bytes(2 * tarfile.BLOCKSIZE)  # two empty blocks end a tar archive


def _header(name: str, size: int) -> bytes:
    member = tarfile.TarInfo(name)
    member.size = size
    return member.tobuf()


def _padding(size: int) -> bytes:
    """Return the zeros that fill up the last tar block of a file with `size` bytes."""
    return bytes(-size % tarfile.BLOCKSIZE)
