"""Codes that `pistage login` shows and a person confirms in a browser (after RFC 8628), in the leader's memory."""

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
PER_ORIGIN_MAX: Final = 20  # more are refused
CODES_MAX: Final = 1_000  # beyond that, the oldest code of the origin with the most ends
_LETTERS: Final = "BCDFGHJKLMNPQRSTVWXZ"  # RFC 8628, section 6.1: no words, and nothing that looks like a digit
_HALF_CHARS: Final = 4
_SECRET_BYTES: Final = 32


class DeviceCode(Mutable):
    """A terminal that waits for a token."""

    code: str  # for the person, such as BCDF-GHJK
    digest: bytes  # of the secret that the terminal alone has
    address: str
    origin: str
    project: str | None
    made_s: float
    is_taken: bool = False  # somebody has confirmed it, or does so now
    token: Hidden[TerminalToken | None] = None  # stays until the end: an answer may get lost


class DeviceCodes:
    """The codes of the last ten minutes."""

    def __init__(self, now_s: Callable[[], float] = time.monotonic) -> None:
        self._now_s = now_s
        self._codes: dict[bytes, DeviceCode] = {}  # by digest, oldest first

    def add(self, address: str, project: str | None) -> tuple[DeviceCode, str]:
        """A new code, and its secret. PistageError `conflict` if this address has too many."""
        origin = origin_of(address)
        counts = Counter(one.origin for one in self._current().values())
        if counts[origin] >= PER_ORIGIN_MAX:
            raise PistageError(
                Code.CONFLICT,
                f"your address has asked for {PER_ORIGIN_MAX} codes within {AGE_S // 60} minutes",
                hint="try again later, or use `pistage login --user NAME`",
            )
        if len(self._codes) >= CODES_MAX:
            del self._codes[max(self._codes.values(), key=lambda one: counts[one.origin]).digest]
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
        """The code that a person typed, in any case, with or without its dash. PistageError `not_found`."""
        code = _spelt(re.sub(r"[\s-]", "", typed).upper())
        found = next((one for one in self._current().values() if one.code == code and not one.is_taken), None)
        if found is None:
            raise PistageError(
                Code.NOT_FOUND,
                "no terminal waits with this code",
                hint=f"a code works once, for {AGE_S // 60} minutes; `pistage login` shows a new one",
            )
        return found

    def of_secret(self, secret: str) -> DeviceCode:
        """The code of the terminal with this secret. PistageError `not_found`."""
        if (found := self._current().get(_digest_of(secret))) is None:
            raise PistageError(
                Code.NOT_FOUND,
                f"the code has expired: {AGE_S // 60} minutes have passed, or the leader has changed",
                hint="run `pistage login` again",
            )
        return found

    def age_s(self, code: DeviceCode) -> int:
        return int(self._now_s() - code.made_s)

    def _current(self) -> dict[bytes, DeviceCode]:
        while (oldest := next(iter(self._codes.values()), None)) and self.age_s(oldest) >= AGE_S:
            del self._codes[oldest.digest]
        return self._codes

    def _unused_code(self) -> str:
        used = {one.code for one in self._codes.values()}
        while (code := _spelt("".join(secrets.choice(_LETTERS) for _ in range(2 * _HALF_CHARS)))) in used:
            pass
        return code


def _spelt(letters: str) -> str:
    return f"{letters[:_HALF_CHARS]}-{letters[_HALF_CHARS:]}"


def _digest_of(secret: str) -> bytes:
    return hashlib.sha256(secret.encode()).digest()
