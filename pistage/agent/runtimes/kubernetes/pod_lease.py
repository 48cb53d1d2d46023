"""The pod lease, which limits how long a pod's commands can run after the pod loses contact with the agent.

To renew the lease, the agent takes a time that the pod read from its own clock, adds the lease duration, and sends the
result back as the new expiry. A delayed renewal therefore grants no extra time, and no two clocks are compared. The
lease expires at most one lease duration after the agent last heard from the pod.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final

from pistage.agent.runtimes.kubernetes.api.errors import KubernetesGoneError

_TENTHS_PER_S: Final = 10
_RENEWALS: Final = 6  # renewals per lease duration
_RENEW_MIN_S: Final = 0.5
_RENEW_MAX_S: Final = 30.0  # proxies close idle connections
_DRIFT: Final = 1.1  # allows for a pod's clock that runs 10% slower than the agent's
_KILL_S: Final = 1.0  # the time that a pod gets to kill its commands after the expiry


class PodLease:
    """Tracks a pod's lease: the time for which its commands may continue to run without contact with the agent.

    Each renewal grants `length_s` seconds, but never more than `left_s` returns, which is the time left on the agent's
    own lease from the masters. All times are on the event loop's clock.

    A renewal has three steps: the agent asks for the pod's clock, the pod reports it, and the agent sends a new expiry.

    - `renewed_at` is when the last successful renewal began, which is when the agent asked.
    - `heard_at` is when the pod last reported its clock.
    - `over_at` is when the pod's commands have certainly stopped, unless the lease is renewed.
    """

    def __init__(self, length_s: float, left_s: Callable[[], float], now: Callable[[], float]) -> None:
        self._length_s = length_s
        self._left_s = left_s
        self._now = now
        self._is_given_up = False
        self._waits: set[asyncio.Timeout] = set()
        self.is_withheld = False  # whether renewals have stopped
        self.renewed_at = self.heard_at = now()
        self.over_at = self._over_after(length_s)  # the lease may have been renewed just before an agent restart

    @property
    def interval_s(self) -> float:
        """Return the time between lease renewals."""
        return max(_RENEW_MIN_S, min(_RENEW_MAX_S, self._grant_s() / _RENEWALS))

    def renew(self, clock: int, *, asked_at: float) -> int | None:
        """Renew the pod's lease, and return the new expiry time for the caller to send to the pod.

        The pod's commands may run until that time. `clock` is the current time as the pod reported it. `clock` and the
        result are both in tenths of a second on the pod's clock. Return None if the agent has stopped renewing the
        lease.
        """
        self.heard_at = self._now()
        if self.is_withheld:
            return None
        grant_s = self._grant_s()
        self.renewed_at = max(self.renewed_at, asked_at)
        self.over_at = max(self.over_at, self._over_after(grant_s))
        return clock + math.floor(_TENTHS_PER_S * grant_s)

    def _grant_s(self) -> float:
        return max(0.0, min(self._length_s, self._left_s()))

    def _over_after(self, grant_s: float) -> float:
        return self._now() + _DRIFT * grant_s + _KILL_S

    def give_up(self) -> None:
        """Treat the pod as unreachable, and make all pending waits for its responses time out at once.

        Call this when the pod has not responded for the whole duration of its lease.
        """
        self._is_given_up = True
        for wait in self._waits:
            if not wait.expired():
                wait.reschedule(self._now())

    @property
    def is_given_up(self) -> bool:
        """Return whether the agent has declared the pod unreachable, by calling `give_up`.

        Any wait for a response from the pod then fails at once.
        """
        return self._is_given_up

    @asynccontextmanager
    async def patience(self, most_s: float) -> AsyncIterator[asyncio.Timeout]:
        """Limit the `async with` block, which waits for a response from the pod, to `most_s` seconds.

        Raise `KubernetesGoneError` when the time is up, or as soon as the agent abandons the pod with `give_up`.
        """
        try:
            async with asyncio.timeout(0 if self._is_given_up else most_s) as wait:
                self._waits.add(wait)
                try:
                    yield wait
                finally:
                    self._waits.discard(wait)
        except TimeoutError:
            raise KubernetesGoneError("timed out waiting for a response") from None
