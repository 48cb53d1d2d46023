"""Upload receipts, which prove that an agent or a user has uploaded a block.

Knowing a digest proves nothing, because the digest of a short file can be guessed. The masters therefore store a
receipt for each block that somebody with limited rights uploads. A receipt is itself a block, so every master can find
it, and it is garbage collected like any unreferenced block.
"""

from __future__ import annotations

import hmac
from collections.abc import Collection

from pistage.errors import Code, PistageError
from pistage.master.files.store import BlockStore
from pistage.wire.bundles import block_of


class UploadReceipts:
    """Stores and finds receipts. A `holder` identifies the uploader, and a `subject` the block.

    A receipt is an HMAC, so it cannot be forged without the cluster token.
    """

    def __init__(self, blocks: BlockStore, token: str | None) -> None:
        self._blocks = blocks
        self._key = (token or "").encode("utf-8", "surrogateescape")

    async def issue(self, holder: str, subject: bytes) -> None:
        """Store a receipt. Raises the same errors as `BlockStore.put`."""
        receipt = self._receipt(holder, subject)
        await self._blocks.put(block_of(receipt).digest, receipt)

    async def issued(self, holder: str, subjects: Collection[bytes]) -> set[bytes]:
        """Return the subjects whose receipts are on enough masters, and postpone the removal of those receipts."""
        digests = await self._blocks.run(self._digests, holder, subjects)
        missing = set(await self._blocks.missing(digests.values()))
        return {subject for subject, digest in digests.items() if digest not in missing}

    async def has_all(self, holder: str, subjects: Collection[bytes]) -> bool:
        """Return whether every subject has a receipt. One copy is enough, so a master may be down.

        Raises PistageError `unavailable` if a master that may have a receipt does not respond.
        """
        digests = await self._blocks.run(self._digests, holder, subjects)
        try:
            # `missing` lists the receipts with too few copies. `get` raises `not_found` only if one has no copy at all.
            for digest in await self._blocks.missing(digests.values()):
                await self._blocks.get(digest)
        except PistageError as refusal:
            if refusal.code is not Code.NOT_FOUND:
                raise
            return False
        return True

    def _receipt(self, holder: str, subject: bytes) -> bytes:
        return hmac.digest(self._key, b"pistage receipt " + holder.encode() + subject, "sha256")

    def _digests(self, holder: str, subjects: Collection[bytes]) -> dict[bytes, bytes]:
        """Map each subject to the digest of the block that is its receipt."""
        return {subject: block_of(self._receipt(holder, subject)).digest for subject in subjects}
