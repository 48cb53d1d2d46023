"""Flow control for transfers: limits the bytes or the requests that are under way."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager


class TransferWindow:
    """A semaphore of `size` units, of which a caller takes any number. Callers are served in order.

    A caller who needs more than `size` units is served when no others are taken.
    """

    def __init__(self, size: int) -> None:
        self._size = size
        self._taken = 0
        self._waiting: deque[tuple[int, asyncio.Future[None]]] = deque()

    def has_room(self, amount: int) -> bool:
        """Return whether `take` would return without waiting."""
        return not self._waiting and self._fits(amount)

    async def take(self, amount: int) -> None:
        """Wait until `amount` units are free, and take them. The caller must release them."""
        if self.has_room(amount):
            self._taken += amount
            return
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append((amount, turn))
        try:
            await turn
        except asyncio.CancelledError:
            # The units may have been granted just before the cancellation. Even if not, the next caller may fit now.
            self.release(0 if turn.cancelled() else amount)
            raise

    def release(self, amount: int) -> None:
        self._taken -= amount
        self._admit()

    def resize(self, size: int) -> None:
        """Change the size. Units that are taken stay taken."""
        self._size = size
        self._admit()

    @asynccontextmanager
    async def holding(self, amount: int) -> AsyncIterator[None]:
        await self.take(amount)
        try:
            yield
        finally:
            self.release(amount)

    def _fits(self, amount: int) -> bool:
        return self._taken == 0 or self._taken + amount <= self._size

    def _admit(self) -> None:
        while self._waiting:
            amount, turn = self._waiting[0]
            if not turn.cancelled():
                if not self._fits(amount):
                    return
                self._taken += amount
                turn.set_result(None)
            self._waiting.popleft()
