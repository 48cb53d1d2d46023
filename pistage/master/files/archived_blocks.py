"""Artifact blocks in the archive (an object store): an extra copy that survives the loss of all masters' disks."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from hashlib import sha256

from pistage.master.consensus.replica import Replica
from pistage.master.files.block_files import DIGEST
from pistage.master.logs.archive import Archive, archive_at
from pistage.master.state.queries import cluster_queries


class ArchivedBlocks:
    """Access to the archive objects `CLUSTER/blocks/DIGEST`.

    Every method is blocking, and raises PistageError `unavailable` if the archive does not respond.
    """

    def __init__(self, archive: Archive, cluster_id: str) -> None:
        self._archive = archive
        self._directory = f"{cluster_id}/blocks"

    def get(self, digest: bytes) -> bytes | None:
        """Return the content of a block, or None if it is missing or damaged."""
        data = self._archive.get(self._name(digest))
        return data if data is not None and sha256(data).digest() == digest else None

    def has(self, digest: bytes) -> bool:
        """Return whether the archive has the block."""
        return self._archive.size(self._name(digest)) is not None

    def put(self, digest: bytes, data: bytes) -> None:
        self._archive.put_bytes(self._name(digest), data)

    def delete(self, digest: bytes) -> None:
        self._archive.delete(self._name(digest))

    def stored_s(self, digest: bytes) -> float | None:
        """Return the Unix time at which a block was stored, or None if the archive lacks it."""
        return self._archive.modified_s(self._name(digest))

    def listed(self) -> Iterator[tuple[bytes, float]]:
        """Yield the digests of all archived blocks, each with the Unix time in seconds at which it was stored."""
        found = self._archive.objects_below(self._directory)
        return ((bytes.fromhex(name), at_s) for name, at_s in found if DIGEST.fullmatch(name))

    def _name(self, digest: bytes) -> str:
        return f"{self._directory}/{digest.hex()}"


async def archived_blocks(replica: Replica, url: str) -> ArchivedBlocks:
    """Return a client for this cluster's artifact data in the archive, the object store at `url`."""
    async with replica.reader.single() as snapshot:
        cluster_id = await cluster_queries.cluster_id(snapshot)
    return ArchivedBlocks(await asyncio.to_thread(archive_at, url), cluster_id)
