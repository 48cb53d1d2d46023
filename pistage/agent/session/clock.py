"""Clock correction: the agent uses the masters' time if this machine's clock is too far off."""

from __future__ import annotations

import logging

from pistage.core import limits
from pistage.core.clocks import ClockReading, measure, preferred_reading
from pistage.wire import clock

log = logging.getLogger(__name__)


class AgentClock:
    """Estimates this machine's clock offset from the timestamps in the masters' responses.

    Clocks are compared by their "base": the time at which this machine booted, according to that clock.
    """

    def __init__(self) -> None:
        self._reading: ClockReading | None = None
        self._is_warned = False

    def observe(self, sent_s: float, received_ms: int | None, answered_ms: int | None) -> None:
        """Update the estimate of how far this machine's clock differs from the masters' clock, using one request and
        its response.

        `sent_s` is this machine's uptime when it sent the request. `received_ms` and `answered_ms` are the master's
        times of receipt and response. Older masters omit them, and the call then does nothing.
        """
        if received_ms is None or answered_ms is None:
            return
        new = measure(round(sent_s * 1000), received_ms, answered_ms, clock.boottime_ms())
        self._reading = preferred_reading(self._reading, new)
        is_off = abs(self.offset_ms or 0) > limits.CLOCK_OFF_MS + self._reading.error_ms
        clock.follow(self._reading.base_ms if is_off else clock.own_base_ms())
        if is_off and not self._is_warned:
            log.warning(
                "the clock of this machine is %.1f s off, so the masters' time is reported; synchronise it by NTP",
                (self.offset_ms or 0) / 1000,
            )
        self._is_warned = is_off

    def close(self) -> None:
        """Stop correcting this process's timestamps to the masters' time, and use the machine's own clock again."""
        clock.follow(None)

    @property
    def offset_ms(self) -> int | None:
        """Return how far this machine's clock is ahead of the masters' time, or None if that is not known yet."""
        return None if self._reading is None else clock.own_base_ms() - self._reading.base_ms
