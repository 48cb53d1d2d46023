"""Compares the clocks of machines by round trips, and agrees on the time that they use.

A clock is described by its *base*: the time it showed when this machine was started. The base is constant while both
clocks run, and changes when one of them is set. All times are milliseconds, wall clock times UTC.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from pistage.core import limits
from pistage.value import Frozen

#: How long a reading is valid. If a master is down, its clock may be set without notice.
READING_MS: Final = 3_600_000
_FRESH_MS: Final = 60_000
#: How long a clock that was set must stay unchanged before it is trusted, if there is no majority to ask.
SETTLING_MS: Final = 10_000
#: How long a base must have been in use before anything is deleted because of it.
_SURE_AFTER_MS: Final = 3_600_000
#: How long after the start of a machine its clock may still be wrong, until NTP sets it.
STARTING_MS: Final = 120_000


class Reading(Frozen, kw_only=False):
    """The base of another clock, measured by a round trip at `at_ms`, with an error of at most `error_ms`."""

    base_ms: int
    error_ms: int
    at_ms: int


def measure(sent_ms: int, heard_ms: int, answered_ms: int, received_ms: int) -> Reading:
    """Measure another clock by a request that was sent and answered at these times since this machine's start.

    `heard_ms` and `answered_ms` are when the other machine received the request and answered it, by the measured clock.
    """
    on_the_way = max(0, (received_ms - sent_ms) - (answered_ms - heard_ms))
    base_ms = (heard_ms + answered_ms - sent_ms - received_ms) // 2
    return Reading(base_ms, on_the_way // 2 + 1, received_ms)


def preferred_reading(known: Reading | None, new: Reading) -> Reading:
    """The better of two readings: the more exact one, unless it is old or the clock was set since."""
    if known is None or new.at_ms - known.at_ms > _FRESH_MS:
        return new
    was_set = abs(new.base_ms - known.base_ms) > new.error_ms + known.error_ms
    return new if was_set or new.error_ms <= known.error_ms else known


class ClockAgreement:
    """Chooses the base that a machine uses: its own, unless a majority of the clocks it knows disagrees.

    Without a majority, a clock that was set is trusted once it has stayed unchanged for a while. `held` is the base in
    use before, if the machine has not been restarted since.
    """

    def __init__(self, held: int | None = None) -> None:
        self._held = held
        self._set_to: tuple[int, int] | None = None  # a base that is not trusted yet, and since when it was seen
        self._is_by_majority = False

    def look(self, own: int, others: Collection[int], now_ms: int, *, witness: int | None = None) -> int:
        """The base to use now, `now_ms` after the machine's start.

        `witness` decides at first if two clocks differ and there is no third one.
        """
        clocks = sorted((own, *others))
        middles = clocks[(len(clocks) - 1) // 2], clocks[len(clocks) // 2]
        held = next(base for base in (self._held, witness, own) if base is not None)
        wanted = min(middles, key=lambda base: abs(base - held))
        if abs(wanted - own) <= limits.CLOCK_OFF_MS:
            wanted = own
        self._is_by_majority = len(clocks) > 2 and middles[1] - middles[0] <= limits.CLOCK_OFF_MS
        if self._held is None or self._is_by_majority or abs(wanted - self._held) <= limits.CLOCK_OFF_MS:
            self._held, self._set_to = wanted, None
        elif self._set_to is None or abs(wanted - self._set_to[0]) > limits.CLOCK_OFF_MS:
            self._set_to = wanted, now_ms
        elif now_ms - self._set_to[1] >= SETTLING_MS:
            self._held, self._set_to = wanted, None
        return self._held

    def is_sure(self, now_ms: int) -> bool:
        """Whether the last result is certain enough to declare an earlier time wrong."""
        return self._is_by_majority or (self._set_to is None and now_ms > STARTING_MS)


class ConservativeBase:
    """A base for irreversible decisions: it follows a clock that jumps ahead only after an hour.

    So times computed with it have certainly passed.
    """

    def __init__(self, base_ms: int) -> None:
        self.base_ms = base_ms
        self._ahead_since: int | None = None

    def follow(self, base_ms: int, now_ms: int) -> None:
        """Report the base in use, `now_ms` after the machine's start."""
        is_ahead = base_ms > self.base_ms + limits.CLOCK_OFF_MS
        if is_ahead and self._ahead_since is None:
            self._ahead_since = now_ms
        if not is_ahead or now_ms - (self._ahead_since or 0) >= _SURE_AFTER_MS:
            self.base_ms, self._ahead_since = base_ms, None
