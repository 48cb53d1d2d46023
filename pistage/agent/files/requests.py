"""The agent's HTTP requests for uploading and downloading artifacts and caches. Any master can serve them."""

from __future__ import annotations

import logging
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, nullcontext
from typing import Final

from yarl import URL

from pistage import wire
from pistage.agent.files.window import TransferWindow
from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.session.master_calls import MasterCalls
from pistage.background import run_in_thread
from pistage.core import limits
from pistage.core.plans.plan import FailureClass
from pistage.errors import Code, PistageError
from pistage.wire.block_compression import ACCEPTS_COMPRESSED, compress_block, plain_block
from pistage.wire.bundles import FileBlock
from pistage.wire.stored_files import (
    CacheRequest,
    FoundCache,
    FoundImage,
    FoundLayers,
    ImageRequest,
    LayersRequest,
    UploadRequest,
    pack_fields,
    unpack_digests,
    unpack_fields,
)

log = logging.getLogger(__name__)

#: The response timeout allows for the slowest upload rate that the masters accept, so a slow link causes no retry.
_ANSWER_S: Final = 60.0 + limits.BLOCK_BYTES_MAX / limits.BLOCK_RATE_MIN_BYTES_S
_PLAIN_S: Final = 600.0  # how long blocks are sent uncompressed after a master has rejected a compressed one
_DOWNLOAD_TRIES: Final = 3  # for a block that arrives corrupt
#: The number of concurrent requests is this rate times the round-trip time: 20 requests for a round trip of 20 ms.
#: That saturates the network. More requests would only wait in the master's memory.
_REQUESTS_PER_S: Final = 1_000
#: The lower bounds for the number of concurrent downloads (GET) and uploads (PUT).
_GETS_MIN: Final = 8
_PUTS_MIN: Final = 12
#: The upper bounds. Each request needs a connection, and `MasterCalls` opens at most 100. The other 20 remain for
#: secrets and checkouts.
_GETS_MAX: Final = 48
_PUTS_MAX: Final = 32
#: More than `_PUTS_MIN` uploads run at once only while each block is sent at least this fast. Concurrent uploads slow
#: each other down, and the masters drop a block that arrives too slowly.
_FAST_BYTES_S: Final = 4 * limits.BLOCK_RATE_MIN_BYTES_S


class RefusedFilesError(ExecutionError):
    """The masters rejected a file request for a permanent reason, such as a quota."""

    def __init__(self, reason: str, code: Code) -> None:
        super().__init__(FailureClass.FAILURE, reason)
        self.code = code


class FileRequests:
    """HTTP client for uploading and downloading artifacts and caches, which the masters store as content-addressed
    blocks.

    Its methods raise RefusedFilesError if a request is rejected, and ExecutionError if no master responds within
    `wait_s` seconds.
    """

    def __init__(self, calls: MasterCalls, *, wait_s: float) -> None:
        self._calls = calls
        self._wait_s = wait_s
        self._plain_until = 0.0  # monotonic seconds
        # A window limits the number of concurrent requests. Each master has its own window for downloads, so that
        # requests that hang on a frozen master do not delay the requests to the next master.
        self._gets = defaultdict[URL, TransferWindow](lambda: TransferWindow(_GETS_MIN))
        self._puts = TransferWindow(_PUTS_MIN)

    async def announce(self, upload: UploadRequest) -> None:
        """Ask the masters for permission to upload an artifact or a cache.

        Raises RefusedFilesError with the reason if it is denied.
        """
        await self._ask("POST", "uploads", pack_fields(upload))

    async def missing(self, blocks: Sequence[FileBlock]) -> set[bytes]:
        """Ask the masters which of these `blocks` of artifact or cache data they lack, and return the digests of those
        that must be uploaded.
        """
        answer = await self._ask("POST", "blocks/missing", wire.pack_value([block.digest for block in blocks]))
        return set(unpack_digests(answer))

    async def put(self, block: FileBlock, data: bytes) -> None:
        """Upload one block of artifact or cache data. On return, the masters have stored the block durably.

        The block is sent compressed. An older master rejects that form as damaged, and then gets the plain one.
        """
        async with self._puts.holding(1):
            began_s = time.monotonic()
            await self._put(f"blocks/{block.name}", data)
            elapsed_s = time.monotonic() - began_s
            is_fast = len(data) >= _FAST_BYTES_S * elapsed_s
            self._puts.resize(self._requests_to_fill_link(_PUTS_MIN, _PUTS_MAX) if is_fast else _PUTS_MIN)

    async def _put(self, path: str, data: bytes) -> None:
        may_compress = time.monotonic() >= self._plain_until
        compressed = await run_in_thread(compress_block, data) if may_compress else data
        if compressed is not data:  # `compress_block` returns `data` itself if compression does not pay
            try:
                await self._ask("PUT", path, compressed)
                return
            except RefusedFilesError as refusal:
                if refusal.code is not Code.INVALID:
                    raise
                self._plain_until = time.monotonic() + _PLAIN_S
        await self._ask("PUT", path, data)

    async def get(self, name: str) -> bytes:
        """Download one block of artifact or cache data from the masters, and verify it against `name`, its digest in
        hex.
        """
        for _ in range(_DOWNLOAD_TRIES):
            data = await self._find("GET", f"blocks/{name}?{ACCEPTS_COMPRESSED}=1")
            if data is None:
                raise ExecutionError(FailureClass.FAILURE, "no master has these files any more")
            if (plain := await run_in_thread(plain_block, bytes.fromhex(name), data)) is not None:
                return plain
            log.warning("block=%s was corrupt when downloaded", name)
        raise ExecutionError(FailureClass.LOST, "files downloaded from the masters were damaged")

    async def cache(self, wanted: CacheRequest) -> FoundCache | None:
        """Find the cache to restore for a step. Return None on a miss."""
        answer = await self._find("POST", "caches/find", pack_fields(wanted))
        return None if answer is None else unpack_fields(FoundCache, answer)

    async def image(self, wanted: ImageRequest) -> FoundImage:
        """Find a built image that the attempt may use."""
        return unpack_fields(FoundImage, await self._ask("POST", "images/find", pack_fields(wanted)))

    async def layers(self, wanted: LayersRequest) -> FoundLayers:
        """Find the layer cache of a build."""
        return unpack_fields(FoundLayers, await self._ask("POST", "layers/find", pack_fields(wanted)))

    def _requests_to_fill_link(self, least: int, most: int) -> int:
        return max(least, min(most, round(self._calls.round_trip_s * _REQUESTS_PER_S)))

    @asynccontextmanager
    async def _download_slot(self, master: URL) -> AsyncIterator[None]:
        window = self._gets[master]
        async with window.holding(1):
            yield
            window.resize(self._requests_to_fill_link(_GETS_MIN, _GETS_MAX))

    async def _find(self, method: str, path: str, body: bytes | None = None) -> bytes | None:
        """Request artifact or cache data from the masters. Return the response body, or None if not found."""
        try:
            return await self._ask(method, path, body)
        except RefusedFilesError as refusal:
            if refusal.code is Code.NOT_FOUND:
                return None
            raise

    async def _ask(self, method: str, path: str, body: bytes | bytearray | None = None) -> bytes:
        slot = self._download_slot if method == "GET" else nullcontext
        try:
            return await self._calls.ask(
                method, f"/agent/v1/{path}", body, wait_s=self._wait_s, answer_s=_ANSWER_S, slot=slot
            )
        except PistageError as refusal:
            if refusal.code is not Code.UNAVAILABLE:
                raise RefusedFilesError(refusal.message, refusal.code) from None
            # A failed download marks the attempt as lost, because a retry on another agent may succeed. A failed upload
            # fails the attempt, because it would fail on another agent too.
            is_download = method == "GET" or path == "images/find"
            failure = FailureClass.LOST if is_download else FailureClass.FAILURE
            reason = f"no master responded to a file transfer for {self._wait_s:g} s: {refusal.message}"
            raise ExecutionError(failure, reason) from None
