"""HTTP requests from the agent to the masters, outside the session, with failover between masters."""

from __future__ import annotations

import asyncio
import json
import logging
import math
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager, nullcontext
from typing import Final

import aiohttp
from yarl import URL

from pistage.agent.session.authentication import MasterAccess, url_at
from pistage.core import limits
from pistage.core.backoff import BackoffDelay
from pistage.errors import TRANSIENT_CODES, Code, PistageError
from pistage.wire.git import PROVIDER_OUTAGE

log = logging.getLogger(__name__)

_ANSWER_S: Final = 20.0  # a master may have to wait for an election before responding
_CONNECT_S: Final = 2.0
_PAUSE_MIN_S: Final = 0.1
_PAUSE_MAX_S: Final = 5.0
_ROUND_TRIP_SAMPLES: Final = 2  # so that one slow answer, such as a secret from Vault, does not count
_PART_BYTES: Final = 256 * limits.KIB
#: The error code for each HTTP status, for responses without a code of their own, such as a proxy's. Any other status
#: counts as transient.
_CODES: Final = {
    400: Code.INVALID,
    401: Code.UNAUTHENTICATED,
    403: Code.FORBIDDEN,
    404: Code.NOT_FOUND,
    412: Code.STALE_FENCE,
    413: Code.TOO_LARGE,
    422: Code.INVALID,
}


class MasterCalls:
    """An HTTP client that tries each master in turn until a master responds.

    Use the client as an async context manager. The callback `masters` returns the URLs of the known masters, in order
    of preference.
    """

    def __init__(self, masters: Callable[[], Sequence[URL]], access: MasterAccess) -> None:
        self._masters = masters
        self._access = access
        self._http: aiohttp.ClientSession | None = None
        self._in_flight = Counter[URL]()
        self._round_trips_s = deque[float](maxlen=_ROUND_TRIP_SAMPLES)

    @property
    def round_trip_s(self) -> float:
        """An estimate of the link's round-trip time, or 0 before the first answer."""
        return min(self._round_trips_s, default=0.0)

    async def __aenter__(self) -> MasterCalls:
        self._http = self._access.http()
        return self

    async def __aexit__(self, *_: object) -> None:
        assert self._http is not None, "must be used as a context manager"
        await self._http.close()

    async def ask(
        self,
        method: str,
        path: str,
        body: bytes | bytearray | None = None,
        *,
        wait_s: float = math.inf,
        answer_s: float = _ANSWER_S,
        outlasts_outage: bool = True,
        slot: Callable[[URL], AbstractAsyncContextManager[object]] = nullcontext,
    ) -> bytes:
        """Send a request and return the response body, retrying until a master responds.

        Raises PistageError if the request is rejected, or with the code `unavailable` if no master can serve it within
        `wait_s`. The masters are tried in rounds, with a growing pause after each round.

        A master may answer that the Git provider, such as GitHub, is down. By default, that is retried like any other
        temporary error. If `outlasts_outage` is False, that error is raised at the end of the round.

        `slot` lets the caller limit concurrency: each try runs inside `slot(master)`, and the pauses between do not.
        """
        outage: PistageError | None = None
        loop = asyncio.get_running_loop()
        deadline = loop.time() + wait_s
        backoff = BackoffDelay(_PAUSE_MIN_S, _PAUSE_MAX_S)
        failed: set[URL] = set()  # in this round
        passed_over: set[URL] = set()  # since the last try
        while True:
            master = self._next_master(failed)
            try:
                async with slot(master):
                    # The leader may have changed during the wait for a slot. Each master is passed over only once,
                    # because the callback may also prefer another master with every call, to spread the load.
                    if master not in passed_over and master != self._next_master(failed):
                        passed_over.add(master)
                        continue
                    passed_over.clear()
                    return await self._ask(master, method, path, body, answer_s)
            except (aiohttp.ClientError, OSError, TimeoutError) as error:
                reason = f"{master} does not answer: {str(error) or type(error).__name__}"
            except PistageError as refusal:
                if refusal.code not in TRANSIENT_CODES:
                    raise
                reason = refusal.message
                if refusal.details.get(PROVIDER_OUTAGE):
                    outage = refusal
            log.info("master=%s request failed: %s", master, reason)
            has_failed_before = master in failed  # possible only if the callback lists other masters each time
            failed.add(master)
            if has_failed_before or failed.issuperset(self._masters()):  # the round is over
                failed.clear()
                if outage is not None and not outlasts_outage:
                    raise outage
                if loop.time() + backoff.delay_s > deadline:
                    raise PistageError(Code.UNAVAILABLE, reason)
                await asyncio.sleep(backoff.take())

    def _next_master(self, failed: set[URL]) -> URL:
        """Return the most preferred master that has not failed. The order changes when the agent finds a new leader."""
        return min(self._masters(), key=lambda master: master in failed)  # False sorts first, and ties keep the order

    async def _ask(self, master: URL, method: str, path: str, body: bytes | bytearray | None, answer_s: float) -> bytes:
        assert self._http is not None, "must be used as a context manager"
        headers = {} if body is None else {"Content-Length": str(len(body)), "Content-Type": "application/octet-stream"}
        with self._timed(master):
            async with self._http.request(
                method,
                url_at(master, path),
                data=None if body is None else _parts(body),
                headers=headers,
                allow_redirects=False,
                timeout=aiohttp.ClientTimeout(total=answer_s, sock_connect=_CONNECT_S),
            ) as answer:
                raw = await answer.read()
        if answer.status < 300:
            return raw
        raise refusal_in(answer.status, raw)

    @contextmanager
    def _timed(self, master: URL) -> Iterator[None]:
        """Update the round-trip time with one request.

        A request that starts while others are in flight may be slowed down by them. Its duration is therefore used only
        if it is shorter than the current estimate.
        """
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        is_alone = self._in_flight[master] == 0
        self._in_flight[master] += 1
        try:
            yield
        finally:
            self._in_flight[master] -= 1
        duration_s = loop.time() - began_s
        if is_alone or duration_s < self.round_trip_s:
            self._round_trips_s.append(duration_s)


def refusal_in(status: int, raw: bytes) -> PistageError:
    """Convert an error response to a PistageError. If the body has no error code, the HTTP status determines it."""
    try:
        problem = PistageError.from_problem(json.loads(raw))
    except ValueError, AttributeError:
        problem = PistageError(Code.INTERNAL, raw[:200].decode("utf-8", "replace") or f"no reason was given ({status})")
    if problem.code is Code.INTERNAL:
        return PistageError(_CODES.get(status, Code.UNAVAILABLE), problem.message, hint=problem.hint)
    return problem


async def _parts(data: bytes | bytearray) -> AsyncIterator[bytes]:
    """Yield a request body in chunks, so that other tasks can run in between."""
    with memoryview(data) as view:
        for at in range(0, len(view), _PART_BYTES):
            yield bytes(view[at : at + _PART_BYTES])
