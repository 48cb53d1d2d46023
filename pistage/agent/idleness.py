"""Detects that the agent has no work, for the `exit_when_idle` setting.

The agent reports that it is idle, and the masters decide whether the agent may exit. Only the masters know whether runs
still need the volumes on the agent.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from typing import Final

#: A disconnected agent waits at least this long before exiting, so that a leader election does not stop it.
_ALONE_MIN_S: Final = 60.0
_CHECK_EVERY_S: Final = 1.0


def disconnected_timeout_s(limit_s: float | None) -> float:
    """Return how many seconds an idle agent that cannot reach a master waits before it exits.

    `limit_s` is the agent's `exit_when_idle` setting. With None, the agent waits forever.
    """
    return math.inf if limit_s is None else max(limit_s, _ALONE_MIN_S)


class Idleness:
    """Tracks whether the agent has had no work for `limit_s` seconds. With None, the agent is never idle."""

    def __init__(self, limit_s: float | None, has_work: Callable[[], bool]) -> None:
        self._limit_s = limit_s
        self._has_work = has_work
        self._since_s: float | None = None  # when the idle timer started; None if it has not started yet

    def restart(self) -> None:
        """Restart the idle timer after an attempt has finished."""
        self._since_s = time.monotonic()

    def is_idle(self) -> bool:
        """Return whether the agent is idle, for reporting in a heartbeat.

        The timer starts at the first call, so that an agent that starts slowly still has time to receive work.
        """
        if not self._since_s:
            self._since_s = time.monotonic()
        is_due = self._limit_s is not None and time.monotonic() - self._since_s >= self._limit_s
        return is_due and not self._has_work()

    async def until_alone(self, is_needed: Callable[[], bool]) -> None:
        """Wait until the agent has been idle for so long that it may exit without the masters' permission.

        This applies to an agent with the `exit_when_idle` setting. `disconnected_timeout_s` gives the required idle
        time. The timer restarts whenever the agent has a task or the callback `is_needed` returns True.
        """
        needed_at = time.monotonic()
        while time.monotonic() - needed_at < disconnected_timeout_s(self._limit_s):
            await asyncio.sleep(_CHECK_EVERY_S)
            if self._has_work() or is_needed():
                needed_at = time.monotonic()
