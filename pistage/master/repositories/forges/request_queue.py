"""The request queue of one credential or GitHub App installation, which divides its rate limit by priority.

A Git provider allows a number of requests per period, such as 5,000 an hour. Two rules divide them:

- A priority stops sending when the remaining requests drop to its reserve, which is kept for more urgent priorities.
- Polls are paced so that they use only a share of the remaining requests per period. With 4,000 requests left and a
  period of an hour, polls may send 1,000 an hour, so each of their requests postpones the next poll by 3.6 seconds.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from enum import Enum, auto
from typing import Final

from pistage.errors import Code, PistageError
from pistage.value import Frozen

REQUESTS_AT_ONCE: Final = 8  # of each priority; further requests wait, within their timeout
_POLL_SHARE: Final = 0.25  # of the remaining requests, for each period of the rate limit
_POLL_BURST: Final = 0.5  # how much of a period's share polls may use at once, as they do after an election
# A poll sends a write request only to renew a GitHub App's token. GitHub allows 180 writes a minute per endpoint. No
# poll starts after 60 writes in a minute, so the total stays below 90 even with the polls that are already running.
_POLL_WRITES_A_MINUTE: Final = 60
_LONG_AGO_S: Final = -float("inf")


class RequestPriority(Enum):
    """The kinds of requests to a Git provider, most urgent first."""

    WEBHOOK = auto()  # also whatever a user or a task waits for
    STATUS = auto()
    COMMENT = auto()
    POLL = auto()


#: The share of the rate limit that each priority leaves to the more urgent ones.
_RESERVES: Final = {
    RequestPriority.WEBHOOK: 0,
    RequestPriority.STATUS: 0.02,
    RequestPriority.COMMENT: 0.05,
    RequestPriority.POLL: 0.1,
}
_REQUESTER: Final[ContextVar[Requester | None]] = ContextVar("requester", default=None)


class Requester:
    """The work on whose behalf requests are sent, such as one poll. It applies to all requests inside `acting`."""

    def __init__(self, priority: RequestPriority = RequestPriority.WEBHOOK) -> None:
        self.priority = priority
        self.slowest_s = 0.0  # the longest time that a response took
        self.answered_at_s = 0.0  # the monotonic time of the latest response
        #: Whether a request was abandoned because of `hurry`. All further requests then fail without being sent.
        self.is_cut_short = False
        self.is_redirected = False  # whether a request found its repository moved
        self._patience_s: float | None = None  # None until `hurry` sets a time limit
        self._waits: dict[asyncio.Timeout, float] = {}  # the start of each unanswered request

    @staticmethod
    def current() -> Requester:
        """Return the requester of the running task. Without one, requests have the highest priority."""
        return _REQUESTER.get() or Requester()

    @contextmanager
    def acting(self) -> Iterator[None]:
        """Attribute the requests of the block, and of the tasks that it starts, to this requester."""
        token = _REQUESTER.set(self)
        try:
            yield
        finally:
            _REQUESTER.reset(token)

    def hurry(self, patience_s: float) -> None:
        """Abandon each request, including one that is under way, once it has taken `patience_s`."""
        self._patience_s = patience_s
        for timeout, began_s in self._waits.items():
            if not timeout.expired():
                timeout.reschedule(began_s + patience_s)

    @asynccontextmanager
    async def waiting(self) -> AsyncIterator[None]:
        """Run one request in the block. Raise PistageError `unavailable` if it is abandoned."""
        now_s = asyncio.get_running_loop().time
        timeout = asyncio.timeout(self._patience_s)
        if self.is_cut_short:
            raise _abandoned()
        try:
            async with timeout:
                self._waits[timeout] = now_s()
                yield
        except TimeoutError:
            if not timeout.expired():  # the request hit a timeout of its own, not the limit from `hurry`
                raise
            self.is_cut_short = True
            raise _abandoned() from None
        else:
            self.answered_at_s = time.monotonic()
            self.slowest_s = max(self.slowest_s, now_s() - self._waits[timeout])
        finally:
            del self._waits[timeout]


class RateLimit(Frozen):
    """A rate limit as the Git provider last reported it. `reset_at_s` is monotonic."""

    limit: float
    remaining: float
    reset_at_s: float


class RequestQueue:
    """Admits the requests of one credential. Each priority has its own slots, so that none waits for a lower one.

    Set `is_unchanged_free` if neither Git requests nor 304 responses count against the rate limit, as on GitHub.
    """

    def __init__(self, monotonic_s: Callable[[], float] = time.monotonic, *, is_unchanged_free: bool = False) -> None:
        self._monotonic_s = monotonic_s
        self.is_unchanged_free = is_unchanged_free
        self.slots = {priority: asyncio.Semaphore(REQUESTS_AT_ONCE) for priority in RequestPriority}
        self._paused_until_s = dict.fromkeys(RequestPriority, 0.0)
        self._reported: RateLimit | None = None
        self._period_s = 0.0  # the longest time until a reset so far; providers do not report the period itself
        self._polls = asyncio.Semaphore(REQUESTS_AT_ONCE)
        self._next_poll_at_s = _LONG_AGO_S
        #: The times of the latest writes of polls, oldest first. The queues of one App share them. The deque is always
        #: full, so the limit per minute is reached while its first entry is less than a minute old.
        self.poll_writes_s = deque([_LONG_AGO_S] * _POLL_WRITES_A_MINUTE, maxlen=_POLL_WRITES_A_MINUTE)

    @property
    def rate_limit(self) -> RateLimit | None:
        """Return the current rate limit, or None if the provider has reported none."""
        known = self._reported
        if known is None or self._monotonic_s() < known.reset_at_s:
            return known
        # The reported period is over, so assume that a new period has begun with the full limit.
        return RateLimit(limit=known.limit, remaining=known.limit, reset_at_s=known.reset_at_s + self._period_s)

    def wait_s(self, priority: RequestPriority) -> float:
        """Return for how long requests of a priority must not be sent."""
        until_s = self._paused_until_s[priority]
        known = self.rate_limit
        if known is not None and known.remaining <= _RESERVES[priority] * known.limit:
            until_s = max(until_s, known.reset_at_s)
        return max(0.0, until_s - self._monotonic_s())

    def pause(self, priority: RequestPriority, seconds: float) -> None:
        """Pause all requests after one hit a rate limit. Comments have limits of their own, which pause only them."""
        affected = [priority] if priority is RequestPriority.COMMENT else list(RequestPriority)
        for one in affected:
            self._paused_until_s[one] = max(self._paused_until_s[one], self._monotonic_s() + seconds)

    def note_limit(self, limit: float, remaining: float, reset_in_s: float) -> None:
        """Record the rate limit that a response reported."""
        self._reported = RateLimit(limit=limit, remaining=remaining, reset_at_s=self._monotonic_s() + reset_in_s)
        self._period_s = max(self._period_s, reset_in_s)

    def count_poll_request(self) -> None:
        """Account for one request of a poll, by postponing the next poll."""
        known = self.rate_limit
        if known is None or self._are_polls_blocked():
            return
        requests_per_period = _POLL_SHARE * max(1, known.remaining)
        spacing_s = self._period_s / requests_per_period
        # After a quiet time, `_next_poll_at_s` lies in the past, and polls run without waiting until it has caught up
        # with the clock. `earliest_s` limits the size of that burst.
        earliest_s = self._monotonic_s() - _POLL_BURST * self._period_s
        self._next_poll_at_s = max(self._next_poll_at_s, earliest_s) + spacing_s

    @asynccontextmanager
    async def polling(self) -> AsyncIterator[None]:
        """Wait until the share of polls allows another one, and run it in the block. Polls start in order.

        While `wait_s` blocks the API requests of polls, polls are not paced. They then use only Git, which still finds
        pushes.
        """
        async with self._polls:
            while (left_s := self._until_write_allowed_s()) > 0:  # noqa: ASYNC110 - a known time
                await asyncio.sleep(left_s)
            if not self._are_polls_blocked():
                await asyncio.sleep(min(self._next_poll_at_s - self._monotonic_s(), self._period_s))
            if not self.is_unchanged_free:
                self.count_poll_request()  # the Git request that lists the refs also counts against the limit
            yield

    def _are_polls_blocked(self) -> bool:
        return self.wait_s(RequestPriority.POLL) > 0

    def _until_write_allowed_s(self) -> float:
        """Return how long it takes until the oldest recorded write is a minute old. The result may be negative."""
        oldest_write_s = self.poll_writes_s[0]
        return oldest_write_s + 60 - self._monotonic_s()


def _abandoned() -> PistageError:
    return PistageError(Code.UNAVAILABLE, "the Git provider's API is slower than usual")
