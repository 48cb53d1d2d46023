"""Password hashing and verification with Argon2id (RFC 9106).

The work runs in threads with limited concurrency, and clients that guess passwords are slowed down.
"""

from __future__ import annotations

import asyncio
import base64
import os
import time
import unicodedata
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final

lazy from cryptography.exceptions import InvalidKey
lazy from cryptography.hazmat.primitives.kdf.argon2 import Argon2id

from pistage.background import fail_future, run_in_thread
from pistage.core import limits
from pistage.errors import Code, PistageError
from pistage.master.access.login_throttle import LoginThrottle, origin_of
from pistage.value import Frozen

AT_ONCE: Final = 2  # the most hashes that are computed concurrently
WAITING_MAX: Final = 64  # above this, the last request in the queue is rejected
_MEMORY_KIB: Final = 19 * 1024
_ITERATIONS: Final = 2
_SALT_BYTES: Final = 16
_HASH_BYTES: Final = 32


class _Waiter(Frozen, kw_only=False, eq=False):
    """A queued request. The lowest `rank` goes first. `turn` resolves when it may start, and fails if it is evicted."""

    origin: str
    rank: int
    turn: asyncio.Future[None]


class Passwords:
    """Hashes and verifies passwords on one master, queueing the requests fairly.

    `address` is the client's address, from `Callers.address_of`. Addresses with the fewest failed and queued attempts
    go first, so a flood of requests delays only its senders. `hash` and `check` raise PistageError `unavailable` if the
    queue is full.
    """

    def __init__(self, now_s: Callable[[], float] = time.monotonic) -> None:
        self._now_s = now_s
        self._throttle = LoginThrottle()
        self._waiting: list[_Waiter] = []  # in the order in which they will be served
        self._working = 0

    async def hash(self, password: str, address: str = "") -> str:
        """Return the hash to store for a new password. Raises PistageError `invalid` if it is too short or too long."""
        refuse_bad_password(password)
        async with self._turn(origin_of(address)):
            return await run_in_thread(hash_of, password)

    async def check(self, user: str, password: str, stored: str | None, address: str) -> bool:
        """Return whether the password matches the `stored` hash.

        If `stored` is None, do the same work and return False.

        Raises PistageError `forbidden` after too many wrong passwords for this user from this address.
        """
        origin = origin_of(address)
        self._throttle.refuse_if_slowed(user, origin, self._now_s())
        async with self._turn(origin):
            self._throttle.begin(user, origin, self._now_s())
            is_right = await run_in_thread(verify_password, password, stored)
        if is_right:
            self._throttle.note_right(user, origin)
        else:
            self._throttle.note_wrong(origin, self._now_s())
        return is_right

    @asynccontextmanager
    async def _turn(self, origin: str) -> AsyncIterator[None]:
        """Wait in the queue for one of the `AT_ONCE` slots, and hold it during the block."""
        rank = self._throttle.wrong_from(origin, self._now_s()) + sum(one.origin == origin for one in self._waiting)
        waiter = _Waiter(origin, rank, asyncio.get_running_loop().create_future())
        self._waiting = sorted([*self._waiting, waiter], key=lambda one: one.rank)
        self._give_turns()
        try:
            await asyncio.shield(waiter.turn)
            yield
        finally:
            if not waiter.turn.done():  # cancelled while queued; the shield has kept the future pending
                self._waiting.remove(waiter)
            elif waiter.turn.exception() is None:  # it was given a slot, not evicted
                self._working -= 1
                self._give_turns()

    def _give_turns(self) -> None:
        while self._waiting and self._working < AT_ONCE:
            self._working += 1
            self._waiting.pop(0).turn.set_result(None)
        if len(self._waiting) > WAITING_MAX:
            busy = PistageError(Code.UNAVAILABLE, "too many password checks are queued", hint="try again in a moment")
            fail_future(self._waiting.pop().turn, busy)


def refuse_bad_password(password: str) -> None:
    """Raise PistageError `invalid` if a new password is too short or too long."""
    least = limits.PASSWORD_CHARS_MIN
    most = limits.PASSWORD_CHARS_MAX
    if not least <= len(unicodedata.normalize("NFKC", password)) <= most:
        raise PistageError(
            Code.INVALID,
            f"a password must have {least} to {most} characters",
            hint="any characters will do; several words are easy to remember",
        )


def hash_of(password: str) -> str:
    """Return the password's hash in the PHC string format, which includes the salt and parameters.

    This call blocks. On the event loop, use `Passwords.hash`.
    """
    salt = os.urandom(_SALT_BYTES)
    argon = Argon2id(salt=salt, length=_HASH_BYTES, iterations=_ITERATIONS, lanes=1, memory_cost=_MEMORY_KIB)
    return argon.derive_phc_encoded(_bytes_of(password))


def verify_password(password: str, stored: str | None) -> bool:
    """Return whether the password matches the stored hash.

    This call blocks; on the event loop, use `Passwords.check`.
    """
    try:
        Argon2id.verify_phc_encoded(_bytes_of(password), stored or _hash_of_nothing())
    except InvalidKey:
        return False
    return bool(stored)


def _hash_of_nothing() -> str:
    """Return a dummy hash that matches no known password and takes as long to verify as a real one."""
    salt, zeros = (base64.b64encode(bytes(size)).decode().rstrip("=") for size in (_SALT_BYTES, _HASH_BYTES))
    return f"$argon2id$v=19$m={_MEMORY_KIB},t={_ITERATIONS},p=1${salt}${zeros}"


def _bytes_of(password: str) -> bytes:
    """Normalize and encode a password, because keyboards and systems encode the same letter in different ways."""
    return unicodedata.normalize("NFKC", password).encode("utf-8", "surrogatepass")
