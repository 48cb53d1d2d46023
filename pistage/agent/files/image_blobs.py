"""Moves the blobs of built images and layer caches between the agent's disk and the masters.

A blob is one part of an image: a layer, a configuration or a manifest. The masters store blobs in a "bundle", which is
a list of files whose contents are split into blocks. Each blob is one file, named by its digest, and shares no block
with another. A blob can therefore be downloaded alone, and a new bundle can include a stored blob without a transfer.

A bundle's labels are stored as symbolic links: the link's path is the label's name, and its target is the value.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Collection, Mapping
from functools import partial
from typing import Final

from pistage.agent.files.chunking import block_lengths, regrouped
from pistage.agent.files.transfers import FileTransfers, StoredBundle
from pistage.agent.runtimes.common.registry.documents import ImageManifest, RegistryError, read_document
from pistage.agent.runtimes.common.registry.image_files import ScopedBlobs, SendBlob
from pistage.wire.bundles import BundleEntry, FileBlock, FileKind, pack_entries

_BLOBS_MAX: Final = 10_000  # that one attempt may receive or store


class ImageBlobs:
    """The blobs that one attempt may read: those that it has received, and those of the bundles that it has opened.

    `local` is the store of blobs on the agent's disk. Other attempts share it, so this attempt may read a blob only if
    the blob is listed in `sizes`. Methods raise ExecutionError, RegistryError or OSError.
    """

    def __init__(self, transfers: FileTransfers, local: ScopedBlobs) -> None:
        self._transfers = transfers
        self.local = local
        self.sizes: dict[str, int] = {}  # keyed by digest, as are the next two
        self._blocks: dict[str, tuple[FileBlock, ...]] = {}
        self._downloads: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def open(self, bundle: str) -> dict[str, str]:
        """Make the blobs of a bundle readable, and return the labels that it was stored with."""
        root, entries = await self._transfers.read_index(bundle)
        blocks = iter(root.contents)
        for entry in (one for one in entries if one.kind is FileKind.FILE):
            # Take this blob's blocks off the shared iterator. `block_lengths` only tells how many there are.
            own = tuple(block for _, block in zip(block_lengths([entry.size]), blocks, strict=False))
            self.sizes.setdefault(entry.path, entry.size)
            self._blocks.setdefault(entry.path, own)
        return {one.path: one.target for one in entries if one.kind is FileKind.LINK}

    async def receive(self, send: SendBlob, expected: str = "") -> str:
        """Verify and add a blob, and return its digest."""
        if len(self.sizes) >= _BLOBS_MAX:
            raise RegistryError(f"the task's images have more than {_BLOBS_MAX:,} parts")
        digest = await self.local.store(send, expected)
        self.sizes[digest] = self.local.size_of(digest) or 0
        return digest

    async def put(self, content: bytes) -> None:
        await self.receive(lambda write: write(content))

    async def has(self, digest: str) -> bool:
        """Return whether the attempt knows the blob, and the blob is still on the agent's disk or on the masters."""
        return digest in self.sizes and (self.local.size_of(digest) is not None or await self._is_stored(digest))

    async def download(self, digest: str) -> None:
        """Put a blob into `local`, unless it is there."""
        if digest not in self.sizes:
            raise RegistryError(f"its part {digest} is missing")
        async with self._downloads[digest]:
            if self.local.size_of(digest) is None:
                if digest not in self._blocks:
                    raise RegistryError(f"the agent has evicted {digest}: raise its images_max")
                await self.local.store(partial(self._transfers.copy_blocks, self._blocks[digest]), digest)

    async def read(self, digest: str) -> bytes:
        """Return a manifest or a configuration."""
        await self.download(digest)
        return await self.local.read(digest)

    async def parts_of(self, digest: str) -> dict[str, int]:
        """Return the sizes of a manifest and of all that it refers to, for every platform, keyed by digest."""
        parts = {digest}
        unread_manifests = [digest]
        while unread_manifests:
            manifest = read_document(ImageManifest, "its manifest", await self.read(unread_manifests.pop()))
            platform_manifests = {child.digest for child in manifest.manifests or ()}
            unread_manifests.extend(platform_manifests - parts)
            parts.update(platform_manifests)
            blobs = (manifest.config, *(manifest.layers or ()))
            parts.update(blob.digest for blob in blobs if blob)
            if missing := parts - self.sizes.keys():
                raise RegistryError(f"its part {min(missing)} is missing")
        return {one: self.sizes[one] for one in sorted(parts)}

    async def store(self, digests: Collection[str], labels: Mapping[str, str]) -> StoredBundle:
        """Store blobs on the masters as one bundle."""
        for digest in digests:
            if not await self._is_stored(digest):
                await self.download(digest)
                read = partial(regrouped, self.local.chunks(digest))
                lengths = block_lengths([self.sizes[digest]])
                self._blocks[digest] = await self._transfers.send_blocks(read, list(lengths))
        entries = [BundleEntry(path=name, kind=FileKind.LINK, target=text) for name, text in labels.items() if text]
        entries += (BundleEntry(path=digest, size=self.sizes[digest]) for digest in digests)
        contents = tuple(block for digest in digests for block in self._blocks[digest])
        return await self._transfers.send_index(contents, list(pack_entries(entries)), files=len(entries))

    async def _is_stored(self, digest: str) -> bool:
        return digest in self._blocks and not await self._transfers.requests.missing(self._blocks[digest])
