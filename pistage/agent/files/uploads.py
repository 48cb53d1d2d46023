"""Uploads the blocks of one bundle as a pipeline: reading, hashing, asking what is missing and sending overlap.

A bundle is the files of an artifact or a cache. The masters store it as blocks, each named by its digest, so only the
blocks that they lack are sent. The last block is the "root", which lists all the others.

Each block passes through three stages, and different blocks are in different stages at the same time:

1. It is read and hashed as part of a span: a few consecutive blocks, for which memory is reserved.
2. Spans are collected into a batch. One request asks the masters which blocks of the batch they lack.
3. Those blocks are uploaded, and the memory of each span is released.

`pistage run --remote` uses this module too, so it must import nothing that needs Linux.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import aclosing, asynccontextmanager
from functools import partial
from itertools import accumulate, pairwise
from typing import Any, Final, Protocol

from pistage.agent.files.chunking import spans_of
from pistage.agent.files.window import TransferWindow
from pistage.background import run_concurrently, run_in_thread, start_in_group
from pistage.core import limits
from pistage.value import Mutable, field
from pistage.wire.bundles import FileBlock, block_of

_BATCH_BYTES: Final = 4 * limits.BLOCK_BYTES_MAX  # the masters are asked about this much data in one request

#: Yields data in chunks of the given sizes.
ReadChunks = Callable[[Sequence[int]], AsyncGenerator[bytes | bytearray]]
#: Saves blocks with their contents on the agent's disk. It is called in a thread.
KeepBlocks = Callable[[Sequence[tuple[FileBlock, bytes]]], None]


class BlockRequests(Protocol):
    """The requests with which an upload reaches the masters."""

    async def missing(self, blocks: Sequence[FileBlock]) -> set[bytes]:
        """Return the digests of the blocks that must be uploaded."""

    async def put(self, block: FileBlock, data: bytes) -> None:
        """Upload a block, and return once the masters have stored it."""


class _Span(Mutable):
    """Consecutive blocks. `contents` is filled once they are hashed, and emptied once they are stored."""

    size: int
    blocks: list[FileBlock] = field(default_factory=list)
    contents: list[tuple[FileBlock, bytes]] = field(default_factory=list)
    is_hashed: asyncio.Event = field(default_factory=asyncio.Event)


class BlockUpload:
    """One upload. Call the `add` methods inside `under_way`; when that block ends, the masters have stored everything.

    The masters are asked about as many blocks as possible at once, so a small bundle needs one such request for its
    contents, its file list and its root. `memory` limits the bytes that all of the agent's uploads hold.
    """

    def __init__(self, requests: BlockRequests, memory: TransferWindow, keep: KeepBlocks | None) -> None:
        self._requests = requests
        self._memory = memory
        self._keep = keep
        self._group = asyncio.TaskGroup()
        self._tasks: set[asyncio.Task[None]] = set()
        self._may_upload = asyncio.Event()  # set once the masters have accepted the announcement, if there is one
        self._reserved_bytes = 0
        self._batch: list[_Span] = []  # the next batch, which is still growing
        self._queried_digests: set[bytes] = set()  # the masters have been asked about these blocks
        self._digests_to_upload: set[bytes] = set()  # the masters lack these blocks, and no upload of them has started
        self._root: tuple[FileBlock, bytes] | None = None  # the root block with its data, once it has been added

    @asynccontextmanager
    async def under_way(self, announce: Callable[[], Awaitable[None]] | None = None) -> AsyncIterator[BlockUpload]:
        """Run the upload. Raises the errors of the requests.

        `announce` asks the masters for permission to upload. No block is sent before it has returned.
        """
        try:
            async with raising_first(), self._group:
                self._start_task(self._announce(announce))
                yield self
                self._flush_batch()  # the last batch also asks whether the root is missing
                await asyncio.wait(self._tasks)
        finally:
            self._release(self._reserved_bytes)
        # The root goes last, because it must not refer to blocks that are not stored.
        await self._store([] if self._root is None else [self._root])

    async def add(self, read: ReadChunks, lengths: Sequence[int]) -> tuple[FileBlock, ...]:
        """Add data as blocks of these `lengths`. Return all blocks in order, also those that the masters have."""
        lengths_by_span = spans_of(lengths)
        span_sizes = [sum(block_lengths) for block_lengths in lengths_by_span]
        spans = []
        async with aclosing(read(span_sizes)) as chunks:
            for block_lengths in lengths_by_span:
                span = await self._reserve(sum(block_lengths))
                self._start_task(_hash_span(span, await anext(chunks), block_lengths))
                spans.append(span)
                self._batch.append(span)
                if sum(waiting.size for waiting in self._batch) >= _BATCH_BYTES:
                    self._flush_batch()
            await anext(chunks, None)  # a reader may notice only at the end that a file has changed
        for span in spans:
            await span.is_hashed.wait()
        return tuple(block for span in spans for block in span.blocks)

    async def add_packed(self, pieces: Sequence[bytes]) -> tuple[FileBlock, ...]:
        """Add each of `pieces` as one block."""
        return await self.add(partial(_read_from_memory, b"".join(pieces)), [len(piece) for piece in pieces])

    async def add_root(self, packed: bytes) -> FileBlock:
        """Add the last block. It is sent after all others are stored, so it never refers to missing blocks."""
        block = await run_in_thread(block_of, packed)
        self._root = (block, packed)
        return block

    def _start_task(self, work: Coroutine[Any, Any, None]) -> None:
        task = start_in_group(self._group, work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _announce(self, announce: Callable[[], Awaitable[None]] | None) -> None:
        if announce is not None:
            await announce()
        self._may_upload.set()

    async def _reserve(self, size: int) -> _Span:
        """Wait until `size` bytes of the shared memory are free, and return an empty span that holds them."""
        # An unsent batch holds memory. If every upload kept its batch while it waited for more, none could continue.
        if self._batch and not self._memory.has_room(size):
            self._flush_batch()
        await self._memory.take(size)
        self._reserved_bytes += size
        return _Span(size=size)

    def _release(self, size: int) -> None:
        self._reserved_bytes -= size
        self._memory.release(size)

    def _flush_batch(self) -> None:
        """Start the upload of the current batch in the background, and begin a new batch."""
        root_block = None if self._root is None else self._root[0]
        self._start_task(self._upload_batch(self._batch, root_block))
        self._batch = []

    async def _upload_batch(self, spans: Sequence[_Span], root_block: FileBlock | None) -> None:
        """Upload the missing blocks of `spans`. The query also covers `root_block`, which `under_way` uploads."""
        blocks = [] if root_block is None else [root_block]
        for span in spans:
            await span.is_hashed.wait()
            blocks += span.blocks
        await self._query_missing(blocks)
        await self._may_upload.wait()
        await run_concurrently(*map(self._upload_span, spans))

    async def _query_missing(self, blocks: Sequence[FileBlock]) -> None:
        """Ask the masters which of `blocks` they lack. A block that an earlier batch has asked about is left out."""
        new_blocks = [block for block in blocks if block.digest not in self._queried_digests]
        if new_blocks:
            self._queried_digests.update(block.digest for block in new_blocks)
            self._digests_to_upload.update(await self._requests.missing(new_blocks))

    async def _upload_span(self, span: _Span) -> None:
        await self._store(span.contents)
        span.contents.clear()
        self._release(span.size)

    async def _store(self, contents: Sequence[tuple[FileBlock, bytes]]) -> None:
        """Upload the blocks that the masters lack. At the same time, pass all the blocks to `keep`, if there is one."""
        missing = {block: data for block, data in contents if block.digest in self._digests_to_upload}
        self._digests_to_upload.difference_update(block.digest for block in missing)  # each is uploaded once
        jobs = [self._requests.put(block, data) for block, data in missing.items()]
        if self._keep is not None and contents:
            jobs.append(run_in_thread(self._keep, contents))
        await run_concurrently(*jobs)


@asynccontextmanager
async def raising_first() -> AsyncIterator[None]:
    """Unwrap a task group's ExceptionGroup and raise its first error."""
    try:
        yield
    except BaseExceptionGroup as errors:
        error: BaseException = errors
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        raise error from None


async def _hash_span(span: _Span, data: bytes | bytearray, lengths: Sequence[int]) -> None:
    hashed_pieces = ((block_of(piece), piece) for piece in _split(data, lengths))  # lazy, so it runs in the thread
    await run_in_thread(span.contents.extend, hashed_pieces)
    span.blocks = [block for block, _ in span.contents]
    span.is_hashed.set()


def _split(data: bytes | bytearray, lengths: Sequence[int]) -> Iterator[bytes]:
    for begin, end in pairwise(accumulate(lengths, initial=0)):
        yield bytes(memoryview(data)[begin:end])


async def _read_from_memory(data: bytes, lengths: Sequence[int]) -> AsyncGenerator[bytes]:
    for piece in _split(data, lengths):
        yield piece
