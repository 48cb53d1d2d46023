"""Keeps connections to registries open between tag checks, and replaces those that are old or have failed."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from typing import Final

import aiohttp

from pistage.agent.runtimes.common.registry.documents import RegistryError
from pistage.background import fail_future, finish_even_if_cancelled, running, wait_at_most
from pistage.value import Frozen

type _Request[T] = Callable[[aiohttp.ClientSession], Awaitable[T]]

#: How long a connection is used, however busy it is. After a DNS change, the old server may still report old digests.
LIFETIME_S: Final = 300.0
_HEAD_START_S: Final = 0.5
_IDLE_SESSIONS_MAX: Final = 32  # beyond this, the least recently used one is closed
#: A load balancer may send these on an old connection only, for example if its backend was replaced.
_CONNECTION_STATUSES: Final = frozenset(
    {
        HTTPStatus.REQUEST_TIMEOUT,
        HTTPStatus.MISDIRECTED_REQUEST,
        HTTPStatus.BAD_GATEWAY,
        HTTPStatus.SERVICE_UNAVAILABLE,
        HTTPStatus.GATEWAY_TIMEOUT,
    }
)


class KeptConnections:
    """A pool of HTTP sessions, each of which serves one tag check at a time. Call `close` when done.

    A session holds the connections to one registry and its token service, but no credentials. `open_session` creates
    one.
    """

    def __init__(self, open_session: Callable[[], aiohttp.ClientSession]) -> None:
        self._open_session = open_session
        self._idle: dict[aiohttp.ClientSession, _SessionFacts] = {}  # least recently used first
        self._busy: set[aiohttp.ClientSession] = set()

    async def send[T](self, origin: str, ask: Callable[[aiohttp.ClientSession], Awaitable[T]]) -> T:
        """Call `ask` with a session for the registry at `origin`, and return its result, which must not be None.

        A NAT or firewall may drop an idle connection without telling either end. So if a kept session fails or is
        slow, `ask` is called again with a new session. The answer that arrives first is returned.
        """
        await self._close_expired()
        idle_sessions = self._idle_for(origin)
        if not idle_sessions:
            return await self._use_new(origin, ask)
        return await hedged(lambda: self._try_idle(origin, ask), lambda: self._replace_idle(idle_sessions, origin, ask))

    async def close(self) -> None:
        """Close all connections."""
        await self._close(*self._idle, *self._busy)

    def _idle_for(self, origin: str) -> list[aiohttp.ClientSession]:
        return [session for session, facts in self._idle.items() if facts.origin == origin]

    async def _try_idle[T](self, origin: str, ask: _Request[T]) -> T | None:
        """Call `ask` with the most recently used session. Return None if a new connection should be tried."""
        idle_sessions = self._idle_for(origin)
        if not idle_sessions:  # a concurrent check has taken the last one
            return await self._use_new(origin, ask)
        newest = idle_sessions[-1]
        try:
            return await self._use(newest, self._idle.pop(newest), ask)
        except RegistryError as error:
            if _may_be_connection_fault(error):
                return None
            raise

    async def _replace_idle[T](self, sessions: list[aiohttp.ClientSession], origin: str, ask: _Request[T]) -> T:
        """Close those of `sessions` that are still idle, and call `ask` with a new session.

        They have been idle for longer than the session that has failed or is slow, so they are probably broken too.
        """
        await self._close(*(session for session in sessions if session in self._idle))
        return await self._use_new(origin, ask)

    async def _use_new[T](self, origin: str, ask: _Request[T]) -> T:
        return await self._use(self._open_session(), _SessionFacts(origin=origin, opened_s=time.monotonic()), ask)

    async def _use[T](self, session: aiohttp.ClientSession, facts: _SessionFacts, ask: _Request[T]) -> T:
        """Call `ask` with `session`, and keep the session only if the registry has answered."""
        self._busy.add(session)
        has_answered = False
        try:
            answer = await ask(session)
            has_answered = True
        except RegistryError as error:
            has_answered = not _may_be_connection_fault(error)
            raise
        finally:
            self._busy.discard(session)
            if has_answered and not session.closed:
                self._idle[session] = facts
                surplus = list(self._idle)[:-_IDLE_SESSIONS_MAX]
                await self._close(*surplus)
            else:
                await session.close()
        return answer

    async def _close_expired(self) -> None:
        oldest_s = time.monotonic() - LIFETIME_S
        await self._close(*(session for session, facts in self._idle.items() if facts.opened_s <= oldest_s))

    async def _close(self, *sessions: aiohttp.ClientSession) -> None:
        for session in sessions:
            self._idle.pop(session, None)
        if sessions:
            await finish_even_if_cancelled(asyncio.gather(*(session.close() for session in sessions)))


async def hedged[T](quick: Callable[[], Awaitable[T | None]], sure: Callable[[], Awaitable[T]]) -> T:
    """Make a hedged request: call `quick`, and also `sure` once `quick` has given up or has taken half a second.

    `quick` returns None to give up. Otherwise the call that ends first decides the outcome: its result is returned or
    its error is raised, and the other call is cancelled.
    """
    outcome: asyncio.Future[T] = asyncio.get_running_loop().create_future()
    has_given_up = asyncio.Event()

    async def run_for_outcome(call: Callable[[], Awaitable[T | None]]) -> None:
        try:
            result = await call()
        except Exception as error:
            fail_future(outcome, error)
            return
        if result is None:
            has_given_up.set()
        elif not outcome.done():
            outcome.set_result(result)

    async def run_sure_after_head_start() -> None:
        await wait_at_most(has_given_up, _HEAD_START_S)
        await run_for_outcome(sure)

    async with running(run_for_outcome(quick), run_sure_after_head_start()):
        return await outcome


def _may_be_connection_fault(error: RegistryError) -> bool:
    """Return whether a new connection may avoid `error`."""
    has_http_status = bool(error.status)
    return not has_http_status or error.status in _CONNECTION_STATUSES


class _SessionFacts(Frozen):
    """The registry that a session serves, and the monotonic time at which the session was opened."""

    origin: str
    opened_s: float
