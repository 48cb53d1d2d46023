"""Copies artifact blocks to the archive, and deletes archived blocks that no artifact references.

The masters retain their own copies. Caches are not archived, because they can be rebuilt.
"""

from __future__ import annotations

import asyncio
import logging
import time
from typing import Final

from pistage.errors import Code, PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.files.archived_blocks import ArchivedBlocks, archived_blocks
from pistage.master.files.store import BlockStore
from pistage.master.state.queries import file_queries
from pistage.master.state.queries.restore_queries import unconfirmed_restore
from pistage.wire.bundles import unpack_root

log = logging.getLogger(__name__)

_EVERY_S: Final = 60.0
_COMPARE_EVERY_S: Final = 3_600.0  # object stores charge for listing


class BlockArchiver:
    """Copies artifact data to the archive (an object store), and deletes data there that no artifact needs.

    Run `lead` while this master is the leader.

    Uploaded data stays in the archive for at least `kept_s` seconds.
    """

    def __init__(self, replica: Replica, blocks: BlockStore, *, url: str, kept_s: float) -> None:
        self._replica, self._blocks, self._url, self._kept_s = replica, blocks, url, kept_s
        self._there: dict[bytes, float] = {}  # blocks known to be in the archive, with their upload times

    async def lead(self) -> None:
        """Copy new artifacts to the archive (an object store) every minute, until cancelled.

        Once an hour, the whole archive is checked: missing data is uploaded, and old unreferenced data is deleted.
        """
        compare_at_s, last_error = 0.0, ""
        while self._url:
            try:
                if time.monotonic() >= compare_at_s:
                    await self.compare()
                    compare_at_s = time.monotonic() + _COMPARE_EVERY_S
                else:
                    await self.store_new()
                last_error = ""
            except PistageError as refusal:
                if str(refusal) != last_error:
                    log.warning("archiving of artifacts failed; will retry: %s", refusal)
                last_error = str(refusal)
            await asyncio.sleep(_EVERY_S)

    async def store_new(self) -> None:
        """Upload the artifacts that are not in the archive yet.

        An artifact counts as archived once its root block, which lists its other blocks, is there. That block is
        therefore always uploaded last.
        """
        archive = await archived_blocks(self._replica, self._url)
        async for bundle, artifact in file_queries.bundles(self._replica.reader):
            if artifact is not None and bytes.fromhex(bundle) not in self._there:
                await self._store(archive, bytes.fromhex(bundle))

    async def compare(self) -> None:
        """Synchronize the archive (an object store) with the cluster's current artifacts.

        Artifact data that the archive lacks is uploaded. Old archived data that no artifact references is deleted.
        """
        archive = await archived_blocks(self._replica, self._url)
        self._there = await asyncio.to_thread(archive.listed)
        unnamed = {digest for digest, at_s in self._there.items() if at_s < time.time() - self._kept_s}
        is_known = True  # whether the block list of every artifact could be read
        async for bundle, artifact in file_queries.bundles(self._replica.reader):
            if artifact is not None:
                named = await self._store(archive, bytes.fromhex(bundle))
                unnamed.difference_update(named)
                is_known = is_known and bool(named)
        if unnamed and is_known and not await unconfirmed_restore(self._replica.reader):
            for digest in unnamed:
                del self._there[digest]
                await asyncio.to_thread(archive.delete, digest)
            log.info("deleted %d unreferenced blocks from the archive", len(unnamed))

    async def _store(self, archive: ArchivedBlocks, bundle: bytes) -> list[bytes]:
        """Copy one artifact to the archive, uploading only the data blocks that are not there yet.

        `bundle` is the digest of the artifact's root block, which lists the others. Returns the digests of all its
        blocks, or an empty list if the root block is lost.
        """
        digests: list[bytes] = []
        try:
            root = unpack_root(await self._blocks.get(bundle))
            digests = [*(block.digest for block in (*root.contents, *root.entries)), bundle]
            for digest in digests:
                if digest not in self._there:
                    await asyncio.to_thread(archive.put, digest, await self._blocks.get(digest))
                    self._there[digest] = time.time()
        except PistageError as error:
            if error.code not in {Code.NOT_FOUND, Code.INVALID}:  # the sweeper reports lost blocks
                raise
        return digests
