"""Shares the time of the event loop fairly among readers of output; agents come first.

A reader that follows a run needs little time, but a thousand of them need it for each printed line. So readers queue
for turns. Each round of the loop grants a few, and all readers together get a limited share of the loop's time, which
shrinks to a twentieth while the process is busy with other work.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable
from typing import Final

_FREE: Final = 16  # as long as there are no more readers, none has to queue
_SHARE_MOST, _SHARE_LEAST = 0.6, 0.05
_AT_ONCE: Final = 4  # turns for each round of the loop
_CREDIT_MOST_S: Final = 0.002
_TURN_S: Final = 30e-6  # the overhead of a turn
_WINDOW_S: Final = 0.01  # over which the load of the process is measured
_CALM_S: Final = 0.3  # after which the measured load counts half

TurnQueue = deque["asyncio.Future[None]"]


class FairShare:
    """`take` a turn, work without awaiting anything, and call `done`; or use it as `async with`."""

    def __init__(
        self, clock: Callable[[], float] = time.monotonic, cpu: Callable[[], float] = time.process_time
    ) -> None:
        self._clock, self._cpu = clock, cpu
        self._queue: TurnQueue = deque()
        self._granted = 0
        self._is_scheduled = False
        self._began = 0.0
        self._credit_s, self._credit_at = _CREDIT_MOST_S, clock()
        self._busy = 0.0  # the share of one core that other work takes
        self._window_at, self._window_cpu, self._window_s = clock(), cpu(), 0.0
        self.readers = 0  # set by the caller

    @property
    def share(self) -> float:
        """The share of the loop's time that readers may use."""
        # Not all of the rest: readers would slow down the other work, which would then seem to need less.
        return max(_SHARE_LEAST, _SHARE_MOST - self._busy)

    async def take(self) -> None:
        """Wait for a turn."""
        if self.readers <= _FREE:
            await asyncio.sleep(0)
            self._granted += 1
        else:
            await self.wait_for(self.queue())
        self._began = self._clock()

    def queue(self) -> asyncio.Future[None]:
        """Enter the queue at its end; pass the result to `wait_for`."""
        place: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._queue.append(place)
        self._schedule()
        return place

    def admit(self, waiting: TurnQueue) -> None:
        """Add readers that waited for something else to the end of the queue."""
        self._queue.extend(waiting)
        self._schedule()

    async def wait_for(self, place: asyncio.Future[None]) -> None:
        """Wait for the turn that a place in the queue gives."""
        try:
            await place
        except asyncio.CancelledError:
            if place.done() and not place.cancelled():
                self._granted -= 1
                self._schedule()
            raise
        self._began = self._clock()

    def done(self, before_s: float = 0.0) -> None:
        """End the turn; `before_s` is work that was done for it before it began."""
        self._granted -= 1
        spent = self._clock() - self._began + _TURN_S + before_s
        self._began = self._clock()
        self._credit_s -= spent
        self._window_s += spent
        self._schedule()

    async def __aenter__(self) -> None:
        await self.take()

    async def __aexit__(self, *_: object) -> None:
        self.done()

    # --- below --------------------------------------------------------------------------------------------------

    def _schedule(self) -> None:
        if self._is_scheduled or self._granted > 0 or not self._queue:
            return
        self._is_scheduled = True
        self._earn()
        loop = asyncio.get_running_loop()
        if self._credit_s > 0:
            loop.call_soon(self._grant)
        else:
            loop.call_later(min(1.0, (0.001 - self._credit_s) / self.share), self._grant)

    def _grant(self) -> None:
        self._is_scheduled = False
        self._earn()
        while self._queue and self._granted < _AT_ONCE:
            place = self._queue.popleft()
            if not place.done():
                place.set_result(None)
                self._granted += 1

    def _earn(self) -> None:
        now = self._clock()
        self._credit_s = min(_CREDIT_MOST_S, self._credit_s + (now - self._credit_at) * self.share)
        self._credit_at = now
        if (window := now - self._window_at) >= _WINDOW_S:
            cpu = self._cpu()
            busy = max(0.0, cpu - self._window_cpu - self._window_s) / window
            # Agents send in bursts: make way at once when one begins, and come back slowly.
            self._busy = max(busy, self._busy * 0.5 ** (window / _CALM_S))
            self._window_at, self._window_cpu, self._window_s = now, cpu, 0.0
