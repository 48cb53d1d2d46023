"""Shares event loop time fairly among log readers, while giving agents priority.

A reader that follows a run needs little time, but a thousand readers need it for every printed line, so readers queue
for turns. Each loop iteration grants a few turns. All readers together get a limited share of the loop's time, which
shrinks to 5 % while the process is busy with other work.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable
from typing import Final

_FREE: Final = 16  # with up to this many readers, none has to queue
_SHARE_MOST = 0.6
_SHARE_LEAST = 0.05
_AT_ONCE: Final = 4  # turns granted per event loop iteration
_CREDIT_MOST_S: Final = 0.002
_TURN_S: Final = 30e-6  # the overhead of a turn
_WINDOW_S: Final = 0.01  # interval over which the process load is measured
_HALF_LIFE_S: Final = 0.3  # half-life of the measured load

TurnQueue = deque["asyncio.Future[None]"]


class FairShare:
    """A scheduler that limits how much event loop time log readers use.

    Call `take` to get a turn, work without awaiting anything, and call `done`. Or use the object with `async with`.

    The budget is a token bucket of seconds, `_credit_s`. It refills at the rate `share`, and each turn deducts the time
    that it took. Once it is used up, queued readers wait until it has refilled. With a share of 0.5, a debt of 10 ms
    delays the next turns by about 20 ms.
    """

    def __init__(
        self, clock: Callable[[], float] = time.monotonic, cpu: Callable[[], float] = time.process_time
    ) -> None:
        self._clock = clock
        self._cpu = cpu
        self._queue: TurnQueue = deque()
        self._granted = 0  # turns that were granted and are not done yet
        self._is_scheduled = False  # a call of `_grant` is pending
        self._began = 0.0  # when the current turn began
        self._credit_s = _CREDIT_MOST_S
        self._credit_at = clock()
        self._busy = 0.0  # fraction of one core used by other work
        self._window_at = clock()  # when the current window of load measurement began
        self._window_cpu = cpu()  # the CPU time of the process at that moment
        self._reading_s = 0.0  # the time that readers have used since then
        self.readers = 0  # number of active readers, set by the caller

    @property
    def share(self) -> float:
        """Return the fraction of the event loop's time that clients reading logs may currently use.

        It shrinks as other work increases.
        """
        # The load is subtracted from `_SHARE_MOST` and not from 1. If readers got all the remaining time, they would
        # slow down the other work. Its measured load would then fall, and readers would get even more.
        return max(_SHARE_LEAST, _SHARE_MOST - self._busy)

    async def take(self) -> None:
        """Wait until this log reader may use the event loop. Readers take turns, so that they do not starve other
        work.
        """
        if self.readers <= _FREE:
            await asyncio.sleep(0)
            self._granted += 1
        else:
            await self.wait_for(self.queue())
        self._began = self._clock()

    def queue(self) -> asyncio.Future[None]:
        """Queue a log reader for a turn on the event loop, and return a future to pass to `wait_for`."""
        place: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._queue.append(place)
        self._schedule()
        return place

    def admit(self, waiting: TurnQueue) -> None:
        """Queue several log readers at once. `waiting` holds the future that each has passed to `wait_for`."""
        self._queue.extend(waiting)
        self._schedule()

    async def wait_for(self, place: asyncio.Future[None]) -> None:
        """Wait until a queued log reader may use the event loop. `place` is the future that `queue` returned for it."""
        try:
            await place
        except asyncio.CancelledError:
            if place.done() and not place.cancelled():  # the turn was already granted, so give it back
                self._granted -= 1
                self._schedule()
            raise
        self._began = self._clock()

    def done(self, before_s: float = 0.0) -> None:
        """End this log reader's turn on the event loop, and deduct the time that it used from the readers' budget.

        `before_s` is additional time to deduct, for work done before the turn started.
        """
        self._granted -= 1
        spent = self._clock() - self._began + _TURN_S + before_s
        self._began = self._clock()
        self._credit_s -= spent
        self._reading_s += spent
        self._schedule()

    async def __aenter__(self) -> None:
        await self.take()

    async def __aexit__(self, *_: object) -> None:
        self.done()

    # --- internals ---

    def _schedule(self) -> None:
        """Schedule the next turns, once all granted turns are done."""
        if self._is_scheduled or self._granted > 0 or not self._queue:
            return
        self._is_scheduled = True
        self._earn()
        loop = asyncio.get_running_loop()
        if self._credit_s > 0:
            loop.call_soon(self._grant)
        else:
            refill_s = (0.001 - self._credit_s) / self.share  # until the credit is back at one millisecond
            loop.call_later(min(1.0, refill_s), self._grant)

    def _grant(self) -> None:
        self._is_scheduled = False
        self._earn()
        while self._queue and self._granted < _AT_ONCE:
            place = self._queue.popleft()
            if not place.done():
                place.set_result(None)
                self._granted += 1

    def _earn(self) -> None:
        """Refill the credit for the time that has passed, and measure the load of other work if a window has ended."""
        now = self._clock()
        self._credit_s = min(_CREDIT_MOST_S, self._credit_s + (now - self._credit_at) * self.share)
        self._credit_at = now
        window = now - self._window_at
        if window >= _WINDOW_S:
            cpu = self._cpu()
            other_work_s = cpu - self._window_cpu - self._reading_s
            busy = max(0.0, other_work_s) / window
            decayed = self._busy * 0.5 ** (window / _HALF_LIFE_S)
            # Agents send in bursts, so back off immediately when the load rises, and recover slowly.
            self._busy = max(busy, decayed)
            self._window_at = now
            self._window_cpu = cpu
            self._reading_s = 0.0
