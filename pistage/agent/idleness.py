"""The setting `exit_when_idle`. The masters retire an idle agent, since only they know what its volumes are for."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from typing import Final

#: An agent without a master waits at least this long, so that an election ends none.
_ALONE_MIN_S: Final = 60.0
_CHECK_EVERY_S: Final = 1.0


def alone_max_s(limit_s: float | None) -> float:
    """How long an idle agent with this `exit_when_idle` waits for a master."""
    return math.inf if limit_s is None else max(limit_s, _ALONE_MIN_S)


class Idleness:
    """Whether the agent has had no work for `limit_s`; never, if that is None."""

    def __init__(self, limit_s: float | None, has_work: Callable[[], bool]) -> None:
        self._limit_s, self._has_work = limit_s, has_work
        self._since_s: float | None = None

    def restart(self) -> None:
        """An attempt has ended."""
        self._since_s = time.monotonic()

    def is_idle(self) -> bool:
        """For heartbeats. The time begins with the first: an agent that is slow to start must get its chance."""
        self._since_s = self._since_s or time.monotonic()
        is_due = self._limit_s is not None and time.monotonic() - self._since_s >= self._limit_s
        return is_due and not self._has_work()

    async def until_alone(self, is_needed: Callable[[], bool]) -> None:
        """Return once the agent has had no work for the limit, and was not `is_needed` either."""
        needed_at = time.monotonic()
        while time.monotonic() - needed_at < alone_max_s(self._limit_s):
            await asyncio.sleep(_CHECK_EVERY_S)
            if self._has_work() or is_needed():
                needed_at = time.monotonic()
