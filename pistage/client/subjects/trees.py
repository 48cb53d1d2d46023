"""Client methods that upload a working tree for a remote run."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, cast

from pistage.client.calls import API, Calls, needs_masters
from pistage.client.transport import Request

if TYPE_CHECKING:
    from contextlib import AbstractContextManager

    from pistage.api_types.trees import UploadLimit


class TreeCalls(Calls):
    """The `Client` methods that upload the blocks of a working tree. They need the role `editor`."""

    async def fetch_tree_limit(self) -> UploadLimit:
        """Fetch how large a working tree may be."""
        with needs_remote_runs():
            return cast("UploadLimit", await self._get("/trees/limit"))

    async def find_missing_blocks(self, blocks: Iterable[tuple[str, int]]) -> list[str]:
        """Return the digests of the blocks that you must upload. A block is its hexadecimal SHA-256 and its length."""
        asked = [{"digest": digest, "length": length} for digest, length in blocks]
        with needs_remote_runs():
            return list((await self._post("/trees/blocks/missing", {"blocks": asked}))["missing"])

    async def put_block(self, digest: str, data: bytes) -> None:
        """Upload a block, plain or compressed with zstd. `digest` is the hexadecimal SHA-256 of its plain content."""
        headers = {"Content-Type": "application/octet-stream"}
        request = Request(method="PUT", path=f"{API}/trees/blocks/{digest}", headers=headers, body=data, is_slow=True)
        with needs_remote_runs():
            await self._transport.fetch_text(request)


def needs_remote_runs() -> AbstractContextManager[None]:
    """Return a context manager that raises PistageError `usage` if the masters are too old for remote runs."""
    return needs_masters("0.8.0", "remote runs", "working_tree.remote", "working_tree.remote.ancestors")
