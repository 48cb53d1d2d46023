"""Copies images between a runtime's own store and the files that the gateway serves.

The gateway is the agent's HTTP server that acts as a registry for an attempt's private container engine.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Any, Final, Protocol
from weakref import WeakValueDictionary

from pistage.agent.runtimes.common.registry.archives import ImageArchive
from pistage.agent.runtimes.common.registry.client import RegistryClient
from pistage.agent.runtimes.common.registry.documents import (
    MANIFEST_TYPES,
    ImageContents,
    ImagePlatform,
    RegistryError,
    read_document,
    resolve_manifest,
)
from pistage.agent.runtimes.common.registry.image_files import ImageFiles, ScopedBlobs, SendBlob, WriteChunk
from pistage.agent.runtimes.common.registry.known_digests import KnownDigests
from pistage.agent.runtimes.common.registry.tags import TagResolver
from pistage.config.services import AgentConfig
from pistage.core.plans.builds import built_digest, built_owner
from pistage.value import asdict

INDEX_TYPE, MANIFEST_TYPE = MANIFEST_TYPES[:2]
_COMPRESSIONS: Final = {b"\x1f\x8b\x08": "+gzip", b"\x28\xb5\x2f": "+zstd"}  # by the first bytes of a layer
_MAGIC_BYTES: Final = 3  # the length of those keys


class RuntimeImages(Protocol):
    """A runtime's own image store. Methods raise ExecutionError, RegistryError or OSError."""

    tags: TagResolver

    async def find_exportable(self, name: str) -> str:
        """Return the id of the image `name` if `export` can provide it, or else ""."""

    def export(self, name: str, image_id: str) -> AbstractAsyncContextManager[tuple[ImageContents, ImageArchive]]:
        """Provide an image as a part of an archive."""

    async def adopt(self, name: str, image: ImageContents, tags: Sequence[str]) -> None:
        """Make a built image, whose blobs are in `ImageFiles.built_by`, available under `name` and `tags`."""


class GatewayStore:
    """What the gateways of all attempts share. Methods raise like those of `RuntimeImages`.

    `registries` must cache its downloads in `files`.
    """

    def __init__(
        self, settings: AgentConfig, own: RuntimeImages, files: ImageFiles, registries: RegistryClient
    ) -> None:
        self.settings = settings
        self.own = own
        self.files = files
        self.registries = registries
        #: The digest of each tag in its registry, and of the manifest that was written for each exported image.
        self.digests = KnownDigests(settings.data_dir / "gateway_digests.json")
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    def lock_of(self, key: str) -> asyncio.Lock:
        """Return the lock that keeps concurrent attempts from copying the same content twice."""
        return self._locks.setdefault(key, asyncio.Lock())

    async def export(self, name: str, image_id: str, blobs: ScopedBlobs) -> bytes:
        """Copy an image from the runtime's store into `blobs` unless it is there, and return an index that lists it.

        The result is an index, not a plain manifest, because an engine checks the platform only for an index's entries.
        """
        key = f"{blobs.origin} {image_id}"
        async with self.lock_of(key):
            digest = self.digests.get(key)
            image = await blobs.find_image(digest) if digest else None
            if not digest or image is None:
                async with self.own.export(name, image_id) as (image, archive):
                    digest = await _convert(image, archive, blobs)
                    self.digests.put(key, digest)
        platform = asdict(read_document(ImagePlatform, "its configuration", await blobs.read(image.id)))
        non_empty_fields = {field: value for field, value in platform.items() if value}
        entry = {**_descriptor(MANIFEST_TYPE, digest, blobs), "platform": non_empty_fields}
        return _document(INDEX_TYPE, manifests=[entry])

    async def adopt(self, name: str, tags: Sequence[str] = ()) -> None:
        """Give the runtime a built image whose blobs are on the agent. Raises RegistryError if it cannot run it."""
        digest = built_digest(name)
        blobs = self.files.built_by(built_owner(name))
        # The result is not needed. The call raises an error if the image is not built for this machine's platform.
        await resolve_manifest(await blobs.read(digest), self.files.platform(), blobs.read)
        async with self.lock_of(name):
            if (image := await blobs.find_image(digest)) is None:
                raise RegistryError("it is damaged, or larger than the agent's images_max")
            await self.own.adopt(name, image, tags)


async def _convert(image: ImageContents, archive: ImageArchive, blobs: ScopedBlobs) -> str:
    """Store an archived image in the form that a registry serves, and return the digest of its manifest."""
    layers = [await _store_layer(partial(archive.send, layer), blobs) for layer in image.layers]
    await blobs.put(archive.configurations[image.id])
    configuration = _descriptor("application/vnd.oci.image.config.v1+json", image.id, blobs)
    return await blobs.put(_document(MANIFEST_TYPE, config=configuration, layers=layers))


async def _store_layer(send: SendBlob, blobs: ScopedBlobs) -> dict[str, Any]:
    """Store the layer that `send` writes, and return its descriptor. The first three bytes reveal its compression."""
    first_bytes = bytearray()

    async def send_and_keep_first_bytes(write: WriteChunk) -> None:
        async def pass_on(chunk: bytes) -> None:
            missing_count = _MAGIC_BYTES - len(first_bytes)
            first_bytes.extend(chunk[:missing_count])
            await write(chunk)

        await send(pass_on)

    digest = await blobs.store(send_and_keep_first_bytes)
    compression = _COMPRESSIONS.get(bytes(first_bytes), "")
    return _descriptor(f"application/vnd.oci.image.layer.v1.tar{compression}", digest, blobs)


def _descriptor(media_type: str, digest: str, blobs: ScopedBlobs) -> dict[str, Any]:
    return {"mediaType": media_type, "digest": digest, "size": blobs.size_of(digest)}


def _document(media_type: str, **fields: object) -> bytes:
    return json.dumps({"schemaVersion": 2, "mediaType": media_type, **fields}).encode()
