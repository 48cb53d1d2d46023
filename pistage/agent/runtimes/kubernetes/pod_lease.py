"""The lease of a pod: until when its commands may run, and from when on they certainly do not.

The agent adds the length of the lease to a time that the pod has read from its own clock. So a renewal that is late
gives nothing more, no two clocks are compared, and the lease ends at most that long after the agent last heard it.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final

from pistage.agent.runtimes.kubernetes.api.errors import KubernetesGoneError

_RENEWALS: Final = 6  # in a lease
_RENEW_MIN_S: Final = 0.5
_RENEW_MAX_S: Final = 30.0  # proxies close connections that are silent
_DRIFT: Final = 1.1
_KILL_S: Final = 1.0


class PodLease:
    """Times are those of the event loop. The pod gets `length_s`, but never more than the agent has: `left_s`."""

    def __init__(self, length_s: float, left_s: Callable[[], float], now: Callable[[], float]) -> None:
        self._length_s, self._left_s, self._now = length_s, left_s, now
        self._is_given_up = False
        self._waits: set[asyncio.Timeout] = set()
        self.is_withheld = False  # it is renewed no more
        self.renewed_at = self.heard_at = now()
        self.over_at = self._over_after(length_s)  # an earlier agent process may have renewed it just now

    @property
    def interval_s(self) -> float:
        """How often it is renewed."""
        return max(_RENEW_MIN_S, min(_RENEW_MAX_S, self._grant_s() / _RENEWALS))

    def renew(self, clock: int, *, asked_at: float) -> int | None:
        """Until when, in tenths of a second, for a pod whose clock was this; None if it gets no more time."""
        self.heard_at = self._now()
        if self.is_withheld:
            return None
        grant_s = self._grant_s()
        self.renewed_at = max(self.renewed_at, asked_at)
        self.over_at = max(self.over_at, self._over_after(grant_s))
        return clock + math.floor(10 * grant_s)

    def _grant_s(self) -> float:
        return max(0.0, min(self._length_s, self._left_s()))

    def _over_after(self, grant_s: float) -> float:
        return self._now() + _DRIFT * grant_s + _KILL_S

    def give_up(self) -> None:
        """The pod has been silent for all of its lease: nothing waits for it any more."""
        self._is_given_up = True
        for wait in self._waits:
            if not wait.expired():
                wait.reschedule(self._now())

    @property
    def is_given_up(self) -> bool:
        """Whether `give_up` was called."""
        return self._is_given_up

    @asynccontextmanager
    async def patience(self, most_s: float) -> AsyncIterator[None]:
        """A wait for the pod; KubernetesGoneError after this long, or once it is given up."""
        try:
            async with asyncio.timeout(0 if self._is_given_up else most_s) as wait:
                self._waits.add(wait)
                try:
                    yield
                finally:
                    self._waits.discard(wait)
        except TimeoutError:
            raise KubernetesGoneError("no answer came in time") from None
