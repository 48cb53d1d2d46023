"""Clock skew detection: measures other machines' clocks by round trips, and chooses which clock to trust.

A clock is described by its *base*: the time that it showed when this machine booted. The base is constant while both
clocks run normally, and changes when one of them is set. All times are in milliseconds, and wall clock times are UTC.

For example, if a peer's clock shows 12:10 when this machine has been up for ten minutes, its base is 12:00. If that
clock is then set an hour ahead, its base becomes 13:00.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from pistage.core import limits
from pistage.value import Frozen

#: How long a reading stays valid. While a master is down, its clock may be changed without the others noticing.
READING_MS: Final = 3_600_000
_FRESH_MS: Final = 60_000
#: How long a clock that jumped must be stable before it is trusted, if there is no majority to compare it with.
SETTLING_MS: Final = 10_000
#: How long a clock that jumped forward must stay ahead before its time is trusted for deleting data.
_FORWARD_JUMP_DELAY_MS: Final = 3_600_000
#: How long after boot a machine's clock may still be wrong because NTP has not set it yet.
STARTING_MS: Final = 120_000


class ClockReading(Frozen, kw_only=False):
    """A measurement of another machine's clock, taken at the local time `at_ms`.

    The clock is expressed as `base_ms`: the time that it showed when this machine booted. The measurement is accurate
    to within `error_ms`.
    """

    base_ms: int
    error_ms: int
    at_ms: int


def measure(sent_ms: int, heard_ms: int, answered_ms: int, received_ms: int) -> ClockReading:
    """Estimate another machine's clock from the timestamps of one request and its response.

    `sent_ms` and `received_ms` are local times since boot. `heard_ms` and `answered_ms` are the times at which the
    other machine received the request and responded, by its own clock.
    """
    # As in NTP, assume that the request and the response took equally long. The midpoint of the two remote times and
    # the midpoint of the two local times are then the same moment, and their difference is the base.
    base_ms = (heard_ms + answered_ms - sent_ms - received_ms) // 2
    network_ms = max(0, (received_ms - sent_ms) - (answered_ms - heard_ms))
    error_ms = network_ms // 2 + 1  # the extra millisecond covers rounding
    return ClockReading(base_ms, error_ms, received_ms)


def preferred_reading(known: ClockReading | None, new: ClockReading) -> ClockReading:
    """Return the better of two measurements of another machine's clock: the earlier `known`, or `new`.

    The more precise measurement normally wins. `new` always wins if `known` is too old, or if the clock was changed
    between the two measurements.
    """
    if known is None or new.at_ms - known.at_ms > _FRESH_MS:
        return new
    was_set = abs(new.base_ms - known.base_ms) > new.error_ms + known.error_ms
    return new if was_set or new.error_ms <= known.error_ms else known


class _Jump(Frozen):
    """The new base of a clock that jumped and is not trusted yet, and the time since boot when it was first seen."""

    base_ms: int
    seen_ms: int


class ClockAgreement:
    """Chooses the clock to trust: this machine's own, unless most of the known machines show another time.

    Without a majority, a clock that jumped is trusted only after it has been stable for `SETTLING_MS`.

    Each clock is given as the time that it showed when this machine booted. The argument `held` restores an earlier
    choice of clock, and is valid only if the machine has not rebooted since that choice.
    """

    def __init__(self, held: int | None = None) -> None:
        self._trusted_base_ms = held
        self._unsettled_jump: _Jump | None = None
        self._is_by_majority = False

    def look(self, own: int, others: Collection[int], now_ms: int, *, witness: int | None = None) -> int:
        """Choose and return the clock to trust: this machine's (`own`) or another machine's (`others`).

        Each clock is given as the time that it showed when this machine booted. `now_ms` is the time since that boot.

        `witness` is an extra clock that only breaks ties. If the first call has just two clocks and they differ, the
        clock that is closer to `witness` wins.
        """
        clocks = sorted((own, *others))
        # An even number of clocks has two medians. The one nearer to the earlier choice wins.
        low_median = clocks[(len(clocks) - 1) // 2]
        high_median = clocks[len(clocks) // 2]
        tie_breaker = next(base for base in (self._trusted_base_ms, witness, own) if base is not None)
        median = min(low_median, high_median, key=lambda base: abs(base - tie_breaker))
        candidate = own if _agree(median, own) else median
        self._is_by_majority = len(clocks) > 2 and _agree(high_median, low_median)
        return self._trust_unless_jumped(candidate, now_ms)

    def _trust_unless_jumped(self, base_ms: int, now_ms: int) -> int:
        """Return the base to trust: `base_ms`, unless it is a recent jump that no majority confirms."""
        if self._trusted_base_ms is None or self._is_by_majority or _agree(base_ms, self._trusted_base_ms):
            return self._trust(base_ms)
        jump = self._unsettled_jump
        if jump is None or not _agree(base_ms, jump.base_ms):
            self._unsettled_jump = _Jump(base_ms=base_ms, seen_ms=now_ms)
            return self._trusted_base_ms
        has_settled = now_ms - jump.seen_ms >= SETTLING_MS
        return self._trust(base_ms) if has_settled else self._trusted_base_ms

    def _trust(self, base_ms: int) -> int:
        self._trusted_base_ms = base_ms
        self._unsettled_jump = None
        return base_ms

    def is_sure(self, now_ms: int) -> bool:
        """Return whether the chosen clock is reliable enough to be used for correcting timestamps.

        A clock is reliable if a majority of the known clocks agrees with it. Without a majority, the clock must not
        have jumped recently, and this machine must not have booted recently.
        """
        return self._is_by_majority or (self._unsettled_jump is None and now_ms > STARTING_MS)


class ConservativeBase:
    """A boot time for this machine that lags behind forward clock jumps, so that nothing is deleted early.

    Callers add the time since boot to `base_ms` to get the current time for irreversible actions. If the clock jumps
    forward, `base_ms` follows only after an hour. The computed time has therefore certainly passed.
    """

    def __init__(self, base_ms: int) -> None:
        self.base_ms = base_ms
        self._ahead_since: int | None = None

    def follow(self, base_ms: int, now_ms: int) -> None:
        """Update the boot time estimate to `base_ms`, the boot time according to the current clock.

        If the clock has jumped forward, the update is delayed by an hour. `now_ms`, the time since boot, measures this
        delay.
        """
        is_ahead = base_ms > self.base_ms + limits.CLOCK_OFF_MS
        if is_ahead:
            if self._ahead_since is None:
                self._ahead_since = now_ms
            if now_ms - self._ahead_since < _FORWARD_JUMP_DELAY_MS:
                return
        self.base_ms = base_ms
        self._ahead_since = None


def _agree(base_ms: int, other_base_ms: int) -> bool:
    """Return whether two clocks are close enough to count as showing the same time."""
    return abs(base_ms - other_base_ms) <= limits.CLOCK_OFF_MS
