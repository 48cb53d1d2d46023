"""HTTP transport for transferring artifact and cache blocks between masters."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final

import aiohttp

from pistage import wire
from pistage.errors import Code, PistageError
from pistage.master.consensus.handshake import UNREACHABLE
from pistage.master.consensus.peers import Peers
from pistage.master.web import http
from pistage.wire.stored_files import unpack_digests

BLOCKS_PATH: Final = "/raft/v1/blocks"
_CONNECT_S: Final = 1.0
_ANSWER_S: Final = 20.0  # timeout for a 4 MiB block; a slower master is treated as unavailable
_MISSING: Final = 404
_PACKED_EMPTY_LIST: Final = b"\x90"  # in MessagePack


class HttpBlockTransport:
    """A `BlockTransport` that sends HTTP requests over persistent connections."""

    def __init__(self, peers: Peers, group_id: str) -> None:
        self._peers = peers
        self._group_id = group_id

    async def put(self, node_id: str, digest: bytes, data: bytes) -> None:
        if await self._ask("PUT", node_id, f"/{digest.hex()}", data) is None:
            raise PistageError(Code.UNAVAILABLE, f"master {node_id} is too old to store files", hint="upgrade it")

    async def get(self, node_id: str, digest: bytes) -> bytes | None:
        return await self._ask("GET", node_id, f"/{digest.hex()}")

    async def held(self, node_id: str, digests: Sequence[bytes]) -> Collection[bytes]:
        packed = await self._ask("POST", node_id, "", wire.pack_value(digests))
        return unpack_digests(packed or _PACKED_EMPTY_LIST)

    async def _ask(self, method: str, node_id: str, path: str, body: bytes | None = None) -> bytes | None:
        """Send a request to another master. Return the response body, or None for status 404.

        A master responds with 404 if it lacks the block, or if it is too old to have these routes.
        """
        url = self._peers.url_of(node_id)
        if url is None:
            raise PistageError(Code.UNAVAILABLE, f"the address of master {node_id} is not known")
        headers = {} if body is None else {"Content-Length": str(len(body)), "Content-Type": "application/octet-stream"}
        try:
            async with self._peers.http.request(
                method,
                url + BLOCKS_PATH + path,
                params={"group": self._group_id},
                data=None if body is None else http.in_parts(body),
                headers=headers,
                timeout=aiohttp.ClientTimeout(total=_ANSWER_S, sock_connect=_CONNECT_S),
            ) as answer:
                content = await answer.read()
                if answer.status == _MISSING:
                    return None
                if answer.status >= 300:
                    raise http.error_in(content)
                return content
        except (*UNREACHABLE, TimeoutError) as error:
            raise PistageError(Code.UNAVAILABLE, f"{url}: {str(error) or type(error).__name__}") from None
