"""Writes files into a container through the supervisor (attend.c, unpack.c), on every container runtime."""

from __future__ import annotations

import asyncio
import struct
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.common.file_trees import ContentChunk
from pistage.agent.runtimes.supervisor.frames import SupervisorOrder, order
from pistage.background import run_concurrently, run_in_thread
from pistage.core import limits
from pistage.core.plans.plan import FailureClass
from pistage.wire.bundles import BundleEntry, FileKind

# The supervisor confirms each batch of requests, so these two bound both the memory and the wait for a response.
_BATCH_BYTES: Final = 4 * limits.MIB
_BATCH_PARTS: Final = 6_000
_PING_S: Final = 60.0  # the supervisor exits after five minutes without a request (IDLE_TENTHS in attend.c)
_HEAD: Final = struct.Struct(">cI").pack  # encodes a frame's header from its type letter and payload length
_FILE: Final = SupervisorOrder.FILE.encode()
_APPEND: Final = SupervisorOrder.APPEND.encode()
_MODE: Final = SupervisorOrder.MODE.encode()
# An empty batch has two uses, which never meet: the first is only queued, and the second is only sent.
_END_OF_BATCHES: Final = b""  # queued after the last batch
_KEEP_ALIVE: Final = b""  # shows the supervisor that the agent is still there


async def write_files(
    carry_out: Callable[[bytes], Awaitable[None]],
    entries: Sequence[BundleEntry],
    contents: AsyncIterator[ContentChunk],
    *,
    top: str,
    before: bytes,
) -> None:
    """Create `entries` below the absolute path `top`, with the concatenated `contents`.

    `carry_out` sends encoded requests to the supervisor and waits until they are executed. `before` is sent first: it
    is the request that selects the user who will own the files. A thread encodes the next batch while the supervisor
    writes the current one.
    """
    encoder = _Encoder(entries, top, before)
    batches: asyncio.Queue[bytes] = asyncio.Queue(1)  # the encoder waits while it is full

    async def encode() -> None:
        while True:
            chunks = await _next_chunks(contents, encoder)
            batch = await run_in_thread(encoder.next_batch, chunks)
            if not batch:
                break
            await batches.put(batch)
        async for chunk in contents:  # lets the source run its final checks
            assert not chunk, "there are more contents than files"
        await batches.put(_END_OF_BATCHES)

    async def send() -> None:
        while True:
            try:
                async with asyncio.timeout(_PING_S):
                    batch = await batches.get()
                    if batch == _END_OF_BATCHES:
                        return
            except TimeoutError:  # the download is slow
                batch = _KEEP_ALIVE
            await carry_out(batch)

    await run_concurrently(encode(), send())


async def _next_chunks(contents: AsyncIterator[ContentChunk], encoder: _Encoder) -> list[bytes | bytearray]:
    """Read enough of `contents` for the encoder's next batch."""
    chunks: list[bytes | bytearray] = []
    size = encoder.unused_bytes
    while size < _BATCH_BYTES and (chunk := await anext(contents, None)) is not None:
        chunks.append(await run_in_thread(chunk.read_bytes) if isinstance(chunk, Path) else chunk)
        size += len(chunks[-1])
    return chunks


class _Encoder:
    """Encodes files as batches of requests.

    A file becomes a FILE request, APPEND requests with its contents, and a MODE request. These are formatted directly
    and not with `order`, which is slower. `_encode` is a generator that pauses at the end of each batch, and
    `next_batch` resumes it. `unused_bytes` counts the contents that were received but are not encoded yet.
    """

    def __init__(self, entries: Sequence[BundleEntry], top: str, before: bytes) -> None:
        self.unused_bytes = 0
        self._chunks: deque[memoryview] = deque()
        self._parts: list[bytes | memoryview] = [before]  # the current batch; `before` opens the first one
        self._progress = self._encode(entries, top)

    def next_batch(self, chunks: Sequence[bytes | bytearray]) -> bytes:
        """Take more contents, and return the next requests, or nothing after the last one."""
        for chunk in chunks:
            for at in range(0, len(chunk), _BATCH_BYTES):
                self._chunks.append(memoryview(chunk)[at : at + _BATCH_BYTES])
        self.unused_bytes += sum(map(len, chunks))
        next(self._progress, None)
        batch = b"".join(self._parts)
        self._parts.clear()
        return batch

    def _encode(self, entries: Sequence[BundleEntry], top: str) -> Iterator[None]:
        """Append requests to the batch. Pause whenever it is full or the contents run out."""
        parts = self._parts
        for entry in entries:
            if entry.kind is FileKind.FILE:
                yield from self._encode_file(entry, top)
            elif entry.kind is FileKind.DIRECTORY:
                parts.append(order(SupervisorOrder.DIRECTORY, f"{top}/{entry.path}"))
            else:
                parts.append(order(SupervisorOrder.LINK, f"{top}/{entry.path}", entry.target, *_time_of(entry)))
            if len(parts) >= _BATCH_PARTS:
                yield
        assert not self.unused_bytes, "there are more contents than files"
        # Directories come last, innermost first: they may be read-only, and writes change their times.
        for entry in reversed(entries):
            if entry.kind is FileKind.DIRECTORY:
                parts.append(order(SupervisorOrder.MODE, f"{top}/{entry.path}", entry.mode, *_time_of(entry)))
                if len(parts) >= _BATCH_PARTS:
                    yield

    def _encode_file(self, entry: BundleEntry, top: str) -> Iterator[None]:
        """Append the requests that write one regular file. Pause whenever the contents run out."""
        parts = self._parts
        path = f"{top}/{entry.path}\0".encode("utf-8", "surrogateescape")
        if path.count(0) > 1:  # more NUL bytes than the one that ends the path
            raise ExecutionError(FailureClass.FAILURE, "a path has a zero byte")
        parts.append(_HEAD(_FILE, len(path)) + path)
        left = entry.size
        while left:
            if not self._chunks:
                yield
                assert self._chunks, "a file has no contents"
            piece = self._chunks.popleft()
            if len(piece) > left:  # the rest of this chunk belongs to the following files
                self._chunks.appendleft(piece[left:])
                piece = piece[:left]
            size = len(piece)
            parts += (_HEAD(_APPEND, size), piece)
            left -= size
            self.unused_bytes -= size
        mode = b"%b%d\0%d\0%d\0" % (path, entry.mode, *_time_of(entry))  # PATH MODE SECONDS NANOSECONDS
        parts.append(_HEAD(_MODE, len(mode)) + mode)


def _time_of(entry: BundleEntry) -> tuple[int, int]:
    """Return the modification time as seconds and nanoseconds. A time before 1970 becomes 0."""
    return divmod(entry.mtime_ns, 1_000_000_000) if entry.mtime_ns > 0 else (0, 0)
