"""Rate limit for password logins: counts failed attempts and computes how long the next attempt must wait.

The module reads no clock. Callers pass times in monotonic seconds.
"""

from __future__ import annotations

import ipaddress
import math
from typing import Final, NamedTuple

from pistage.errors import Code, PistageError

FREE_TRIES: Final = 5
WAIT_MAX_S: Final = 900.0
KEPT_S: Final = 6 * 3600.0  # how long a counter is retained after the last wrong password
# Maximum number of counters. Above it, the oldest are evicted, but never before their wait has expired.
KEPT_MAX: Final = 10_000
# Counters are keyed by (user name, origin). The key (_ANY_USER, origin) holds the origin's total for all user names.
_ANY_USER: Final = None
_IPV6_BITS: Final = 64  # one machine can use every address of a /64 network


class _Count(NamedTuple):
    """The number of wrong passwords, and the time of the last one."""

    wrong: int
    at_s: float

    def left_s(self, now_s: float) -> int:
        """Return the seconds until the next attempt is allowed; zero or less if it is allowed already."""
        if self.wrong < FREE_TRIES:
            return 0
        doublings = min(self.wrong - FREE_TRIES, 30)  # the cap keeps the power from overflowing
        wait_s = min(2.0**doublings, WAIT_MAX_S)
        return math.ceil(self.at_s + wait_s - now_s)


class LoginThrottle:
    """Counters of failed logins by user name and origin, used to slow down password guessing.

    Unknown user names are counted like existing ones. Only the pair of name and origin is throttled, because a limit on
    either one alone would let anyone lock out other users.
    """

    def __init__(self) -> None:
        self._counts: dict[tuple[str | None, str], _Count] = {}  # oldest first
        # Counters that were evicted while their wait was still running. Password checks are slow, which bounds their
        # number.
        self._waiting: dict[tuple[str | None, str], _Count] = {}

    def __len__(self) -> int:
        return len(self._counts) + len(self._waiting)

    def refuse_if_slowed(self, user: str, origin: str, now_s: float) -> None:
        """Raise PistageError `forbidden` if this login attempt is too early.

        The wait doubles with each wrong password.
        """
        left_s = self._count_of(user, origin, now_s).left_s(now_s)
        if left_s > 0:
            raise PistageError(
                Code.FORBIDDEN,
                "too many wrong passwords for this name from your address",
                hint=f"try again in {left_s} s",
                details={"retry_after_s": left_s},
            )

    def begin(self, user: str, origin: str, now_s: float) -> None:
        """Register the start of a login attempt, and count it as failed in advance.

        Counting in advance stops parallel password guesses from bypassing the rate limit. Call `note_right` if the
        password turns out to be correct. Raises PistageError `forbidden` if the attempt comes too soon after earlier
        failures.
        """
        self.refuse_if_slowed(user, origin, now_s)
        self._add(user, origin, now_s)

    def note_right(self, user: str, origin: str) -> None:
        """Reset the counter of this name and origin after a correct password."""
        self._forget(user, origin)

    def note_wrong(self, origin: str, now_s: float) -> None:
        """Add a wrong password to the origin's total. `begin` has already counted it for the user name."""
        self._add(_ANY_USER, origin, now_s)

    def wrong_from(self, origin: str, now_s: float) -> int:
        """Return the number of recent wrong passwords from this origin, for all user names together."""
        return self._count_of(_ANY_USER, origin, now_s).wrong

    def _count_of(self, user: str | None, origin: str, now_s: float) -> _Count:
        count = self._counts.get((user, origin)) or self._waiting.get((user, origin))
        return count if count is not None and now_s < count.at_s + KEPT_S else _Count(0, now_s)

    def _add(self, user: str | None, origin: str, now_s: float) -> None:
        wrong = self._count_of(user, origin, now_s).wrong + 1
        self._forget(user, origin)
        self._counts[user, origin] = _Count(wrong, now_s)
        if len(self._counts) > KEPT_MAX:
            self._evict_oldest(now_s)
        self._drop_finished_waits(now_s)

    def _evict_oldest(self, now_s: float) -> None:
        """Remove the oldest counter. If its wait is still running, keep it in `_waiting`."""
        oldest = next(iter(self._counts))
        count = self._counts.pop(oldest)
        if count.left_s(now_s) > 0:
            self._waiting[oldest] = count

    def _drop_finished_waits(self, now_s: float) -> None:
        """Drop evicted counters, oldest first, and stop at the first one whose wait is still running."""
        while self._waiting:
            first = next(iter(self._waiting))
            if self._waiting[first].left_s(now_s) > 0:
                break
            del self._waiting[first]

    def _forget(self, user: str | None, origin: str) -> None:
        self._counts.pop((user, origin), None)
        self._waiting.pop((user, origin), None)


def origin_of(address: str) -> str:
    """Return the key under which a client address is rate limited: the IPv4 address, or the /64 network for IPv6."""
    try:
        parsed = ipaddress.IPv6Address(address)
    except ValueError:
        return address
    return str(parsed.ipv4_mapped or ipaddress.IPv6Network((int(parsed), _IPV6_BITS), strict=False))
