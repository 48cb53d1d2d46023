"""Delays a command's output, so that a value in one stream does not overtake its `::add-mask::` line in the other.

No runtime preserves the order between stdout and stderr. A chunk therefore waits until whatever was printed before it
has had time to arrive. That time is counted in ticks during which the agent was keeping up with the output. It stands
still under back-pressure, during a flood and while the event loop is blocked, because unread output piles up then.
"""

from __future__ import annotations

import asyncio
import itertools
import math
from collections import Counter, defaultdict, deque
from collections.abc import Awaitable, Callable
from typing import Final

from pistage.core import limits
from pistage.value import Frozen

_TICK_S: Final = 0.05
_FLOOD_BYTES: Final = 32 * limits.KIB  # if this much arrives in one tick, more may be waiting
_HELD_BYTES_MAX: Final = limits.MIB  # for each stream; beyond it, the stream's oldest chunks are sent immediately
_CHUNK_OVERHEAD_BYTES: Final = 512


class OutputDelay:
    """Withholds chunks for at least `delay_s`, and then sends them in their order of arrival.

    The owner must run `release_when_due` during a command, and call `flush` at the command's end.
    """

    def __init__(self, delay_s: float) -> None:
        self._delay_ticks = math.ceil(delay_s / _TICK_S) + 1  # the current tick has already begun
        self._tick = 0
        self._received = 0  # bytes in the current tick
        self._numbers = itertools.count()
        self._held: defaultdict[int, deque[_Chunk]] = defaultdict(deque)  # by stream
        self._held_bytes: Counter[int] = Counter()
        self._has_chunks, self._sending = asyncio.Event(), asyncio.Lock()

    async def add(self, stream: int, size: int, send: Callable[[], Awaitable[None]]) -> None:
        """Queue a chunk of `size` bytes, and wait while too much of `stream` is withheld.

        If a call of `send` is cancelled, it is called again and must continue where it stopped.
        """
        chunk = _Chunk(next(self._numbers), self._tick + self._delay_ticks, stream, size + _CHUNK_OVERHEAD_BYTES, send)
        self._held[stream].append(chunk)
        self._held_bytes[stream] += chunk.cost
        self._received += size
        self._has_chunks.set()
        if self._held_bytes[stream] > _HELD_BYTES_MAX:
            async with self._sending:
                while self._held_bytes[stream] > _HELD_BYTES_MAX:
                    await self._send(self._held[stream][0])

    async def release_when_due(self) -> None:
        """Send each chunk once its delay is over, until cancelled."""
        while await self._has_chunks.wait():
            await asyncio.sleep(_TICK_S)
            if self._received < _FLOOD_BYTES and not self._sending.locked():
                self._tick += 1
            self._received = 0
            await self._release(self._tick)

    async def flush(self) -> None:
        """Send all chunks without further delay."""
        await self._release(math.inf)

    async def _release(self, tick: float) -> None:
        async with self._sending:
            while heads := [chunks[0] for chunks in self._held.values() if chunks]:
                oldest = min(heads, key=lambda chunk: chunk.number)
                if oldest.due_tick > tick:
                    return
                await self._send(oldest)
            self._has_chunks.clear()

    async def _send(self, chunk: _Chunk) -> None:
        await chunk.send()
        self._held[chunk.stream].popleft()
        self._held_bytes[chunk.stream] -= chunk.cost


class _Chunk(Frozen, kw_only=False):
    number: int
    due_tick: int
    stream: int
    cost: int  # bytes of memory
    send: Callable[[], Awaitable[None]]
