"""Exponential backoff for retry and polling loops. Callers sleep and add jitter themselves."""

from __future__ import annotations


class BackoffDelay:
    """A delay that starts at `first_s` and doubles up to `max_s`."""

    def __init__(self, first_s: float, max_s: float) -> None:
        self._first_s = first_s
        self._max_s = max_s
        self.delay_s = first_s

    def take(self) -> float:
        """Return the current delay, and increase the next one."""
        delay_s = self.delay_s
        self.increase()
        return delay_s

    def increase(self) -> None:
        self.delay_s = min(2 * self.delay_s, self._max_s)

    def reset(self) -> None:
        self.delay_s = self._first_s
