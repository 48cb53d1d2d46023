"""Delays a command's output, so that a value in one stream does not overtake its `::add-mask::` line in the other.

A step can print `::add-mask::VALUE` to have VALUE hidden in its log. Suppose that it prints this line to stdout, and
then VALUE to stderr. No runtime preserves the order between the two streams, so VALUE may arrive first. Each chunk of
output therefore waits until whatever was printed before it has had time to arrive.

That wait is measured in ticks. While the agent keeps up with the output, one tick passes every `_TICK_S` seconds. Under
back-pressure or during a flood, elapsed time proves nothing, because the line may sit in a backlog of unread output.
One tick then passes for every `_TICK_BYTES` that the agent reads.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable
from typing import Final

from pistage.background import run_concurrently
from pistage.core import limits
from pistage.value import Frozen

_TICK_S: Final = 0.05
_FLOOD_BYTES: Final = 32 * limits.KIB  # if this much arrives in one tick, more may be waiting
_TICK_BYTES: Final = 2 * limits.MIB  # counts as one tick; it is about as much as a runtime buffers for a stream
# Docker pauses a stream whenever its log driver is 1 MB behind. A stream that has printed that much may therefore be
# paused with a line still to come, so the chunks of the other stream wait at least `_BACKLOG_TICKS`.
_BACKLOG_BYTES: Final = 1_000_000
_BACKLOG_TICKS: Final = 40
# If a stream exceeds one of these limits, its oldest chunks are sent early, and its writer waits for that.
_HELD_BYTES_MAX: Final = limits.MIB
_HELD_CHUNKS_MAX: Final = 20_000


class OutputDelay:
    """Withholds chunks for at least `delay_s`, and then sends them in their order of arrival.

    There is one exception to that order. If too much of one stream is withheld, its oldest chunks are sent early.

    The caller must run `send_when_due` in a background task. That task sends all chunks, so a chunk is not lost if the
    call of `add` is cancelled. Once a send has failed, `add` and `flush` raise the error of that send.
    """

    def __init__(self, delay_s: float) -> None:
        self._delay_ticks = math.ceil(delay_s / _TICK_S) + 1  # the current tick has already begun
        self._tick = 0.0
        self._received = 0  # bytes in the current tick
        self._added = 0  # the number of chunks so far, which is also the next chunk's number
        self._flushed = 0  # chunks with a lower number are sent without delay
        self._held: defaultdict[int, deque[_Chunk]] = defaultdict(deque)  # by stream
        self._held_bytes: defaultdict[int, int] = defaultdict(int)
        self._total_bytes: defaultdict[int, int] = defaultdict(int)
        self._changed = asyncio.Event()
        self._error: Exception | None = None

    async def add(self, stream: int, size: int, send: Callable[[], Awaitable[None]]) -> None:
        """Queue a chunk of `size` bytes, and wait while too much of `stream` is withheld."""
        may_lag = any(total >= _BACKLOG_BYTES for other, total in self._total_bytes.items() if other != stream)
        ticks = max(self._delay_ticks, _BACKLOG_TICKS if may_lag else 0)
        self._held[stream].append(_Chunk(self._added, self._tick + ticks, stream, size, send))
        self._total_bytes[stream] += size
        self._held_bytes[stream] += size
        self._added += 1
        self._received += size
        self._notify()
        await self._until(lambda: not self._is_full(stream))

    async def flush(self) -> None:
        """Wait until the chunks so far have been sent, without further delay."""
        self._flushed = end = self._added
        self._notify()
        await self._until(lambda: all(chunk.number >= end for chunk in self._heads()))

    async def send_when_due(self) -> None:
        """Send each chunk once its delay is over, until cancelled or until a send fails."""
        try:
            await run_concurrently(self._count_ticks(), self._send_chunks())
        except Exception as error:  # `add` and `flush` raise it to their caller
            self._error = error
            self._notify()

    async def _count_ticks(self) -> None:
        while True:
            await self._until(self._heads)  # ticks pass only while a chunk is withheld
            await asyncio.sleep(_TICK_S)  # a blocked event loop makes the tick longer
            is_behind = self._received >= _FLOOD_BYTES or any(map(self._is_full, self._held))
            if is_behind:
                self._tick += self._received / _TICK_BYTES
            else:
                self._tick += 1
            self._received = 0
            self._notify()

    async def _send_chunks(self) -> None:
        while True:
            while (chunk := self._next_due()) is None:
                await self._changed.wait()
            await chunk.send()
            self._held[chunk.stream].popleft()
            self._held_bytes[chunk.stream] -= chunk.size
            self._notify()

    def _next_due(self) -> _Chunk | None:
        """Return the oldest chunk if it is due or was flushed. Otherwise return the first chunk of a full stream."""
        heads = self._heads()
        if not heads:
            return None
        oldest = heads[0]
        if oldest.due_tick <= self._tick or oldest.number < self._flushed:
            return oldest
        return next((chunk for chunk in heads if self._is_full(chunk.stream)), None)

    def _heads(self) -> list[_Chunk]:
        """Return the first chunk of each stream, oldest first."""
        return sorted((chunks[0] for chunks in self._held.values() if chunks), key=lambda chunk: chunk.number)

    def _is_full(self, stream: int) -> bool:
        return self._held_bytes[stream] > _HELD_BYTES_MAX or len(self._held[stream]) > _HELD_CHUNKS_MAX

    def _notify(self) -> None:
        self._changed.set()  # wakes the current waiters
        self._changed.clear()

    async def _until(self, condition: Callable[[], object]) -> None:
        while self._error is None and not condition():
            await self._changed.wait()
        if self._error is not None:
            raise self._error


class _Chunk(Frozen, kw_only=False):
    number: int
    due_tick: float
    stream: int
    size: int
    send: Callable[[], Awaitable[None]]
