"""Device login (modelled on RFC 8628): `pistage login` shows a code that the user confirms in a browser.

The codes are stored only in the leader's memory.
"""

from __future__ import annotations

import hashlib
import re
import secrets
import time
from collections import Counter
from collections.abc import Callable
from typing import Final

from pistage.api_types.logins import TerminalToken
from pistage.errors import Code, PistageError
from pistage.master.access.login_throttle import origin_of
from pistage.value import Hidden, Mutable

AGE_S: Final = 600
PER_ORIGIN_MAX: Final = 20  # further requests from the same origin are rejected
CODES_MAX: Final = 1_000  # above this, the oldest code of the origin with the most codes is evicted
_LETTERS: Final = "BCDFGHJKLMNPQRSTVWXZ"  # RFC 8628, section 6.1: cannot spell words or be mistaken for digits
_HALF_CHARS: Final = 4
_SECRET_BYTES: Final = 32


class DeviceCode(Mutable):
    """A pending device login: a terminal that is waiting for its API token."""

    code: str  # shown to the user, such as BCDF-GHJK
    digest: bytes  # hash of the secret that only the terminal knows
    address: str
    origin: str  # the key under which `address` is rate limited; see `origin_of`
    project: str | None
    made_s: float
    is_taken: bool = False  # a user has confirmed the code, or is confirming it
    token: Hidden[TerminalToken | None] = None  # retained until the code expires, in case a response is lost


class DeviceCodes:
    """In-memory store of device login codes, each of which expires after ten minutes."""

    def __init__(self, now_s: Callable[[], float] = time.monotonic) -> None:
        self._now_s = now_s
        self._codes: dict[bytes, DeviceCode] = {}  # by digest, oldest first

    def add(self, address: str, project: str | None) -> tuple[DeviceCode, str]:
        """Create a device code and return it with its secret.

        Raises PistageError `conflict` if this address already has too many codes.
        """
        origin = origin_of(address)
        counts = Counter(one.origin for one in self._unexpired().values())
        if counts[origin] >= PER_ORIGIN_MAX:
            raise PistageError(
                Code.CONFLICT,
                f"your address has requested {PER_ORIGIN_MAX} codes within {AGE_S // 60} minutes",
                hint="try again later, or use `pistage login --user NAME`",
            )
        if len(self._codes) >= CODES_MAX:
            # Evict a code of the origin with the most codes. `max` returns the first such code, which is the oldest.
            evicted = max(self._codes.values(), key=lambda one: counts[one.origin])
            del self._codes[evicted.digest]
        secret = secrets.token_urlsafe(_SECRET_BYTES)
        made = DeviceCode(
            code=self._unused_code(),
            digest=_digest_of(secret),
            address=address,
            origin=origin,
            project=project,
            made_s=self._now_s(),
        )
        self._codes[made.digest] = made
        return made, secret

    def unconfirmed(self, typed: str) -> DeviceCode:
        """Return the unconfirmed code that a user typed, ignoring case and the dash.

        Raises PistageError `not_found` if there is no such code.
        """
        code = _with_dash(re.sub(r"[\s-]", "", typed).upper())
        found = next((one for one in self._unexpired().values() if one.code == code and not one.is_taken), None)
        if found is None:
            raise PistageError(
                Code.NOT_FOUND,
                "no pending login has this code",
                hint=f"a code works once, for {AGE_S // 60} minutes; `pistage login` shows a new one",
            )
        return found

    def of_secret(self, secret: str) -> DeviceCode:
        """Return the device code for a terminal's secret.

        Raises PistageError `not_found` if it has expired or is unknown.
        """
        if (found := self._unexpired().get(_digest_of(secret))) is None:
            raise PistageError(
                Code.NOT_FOUND,
                f"the code has expired: {AGE_S // 60} minutes have passed, or the leader has changed",
                hint="run `pistage login` again",
            )
        return found

    def age_s(self, code: DeviceCode) -> int:
        return int(self._now_s() - code.made_s)

    def _unexpired(self) -> dict[bytes, DeviceCode]:
        """Delete the expired codes, and return the others by digest."""
        while self._codes:
            oldest = next(iter(self._codes.values()))
            if self.age_s(oldest) < AGE_S:
                break
            del self._codes[oldest.digest]
        return self._codes

    def _unused_code(self) -> str:
        used = {one.code for one in self._codes.values()}
        while True:
            letters = "".join(secrets.choice(_LETTERS) for _ in range(2 * _HALF_CHARS))
            code = _with_dash(letters)
            if code not in used:
                return code


def _with_dash(letters: str) -> str:
    return f"{letters[:_HALF_CHARS]}-{letters[_HALF_CHARS:]}"


def _digest_of(secret: str) -> bytes:
    return hashlib.sha256(secret.encode()).digest()
