"""Persistent HTTP connections to Git servers and providers, which a NAT or a load balancer may drop without notice."""

from __future__ import annotations

import socket
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from typing import Final

import aiohttp

from pistage import platforms
from pistage.client.aio import through_proxy
from pistage.client.tls import system_tls_context

_IDLE_S: Final = 65.0  # how long an unused connection stays open
_KEEPALIVE_S: Final = 5  # TCP keepalive preserves a NAT's entry, and finds a dead connection before a request does
_UNACKNOWLEDGED_MS = 8_000  # TCP_USER_TIMEOUT, which leaves a request the time to use another connection

_IS_REUSED: Final = ContextVar[bool]("is_reused")


def connection_pool() -> aiohttp.TCPConnector:
    """Create a pool of persistent connections to Git servers. It has no limit, so a slow server blocks no other."""
    return aiohttp.TCPConnector(
        ssl=system_tls_context(), limit=0, keepalive_timeout=_IDLE_S, socket_factory=_new_socket
    )


def pooled_session(
    pool: aiohttp.BaseConnector | None = None,
    *,
    headers: Mapping[str, str] | None = None,
    on_reuse: Callable[[], None] | None = None,
) -> aiohttp.ClientSession:
    """Create a session without cookies that uses the connections of `pool`, or else its own.

    If a reused connection breaks before the response, a GET request is sent again. `on_reuse` is called when a request
    takes a connection that was already open.
    """

    async def note_reuse(*_: object) -> None:
        _IS_REUSED.set(True)
        if on_reuse is not None:
            on_reuse()

    tracing = aiohttp.TraceConfig()
    tracing.on_connection_reuseconn.append(note_reuse)
    return aiohttp.ClientSession(
        connector=pool or connection_pool(),
        connector_owner=pool is None,
        headers=headers,
        cookie_jar=aiohttp.DummyCookieJar(),
        middlewares=[through_proxy, _retry_on_dead_connections],
        trace_configs=[tracing],
    )


def _new_socket(address: aiohttp.AddrInfoType) -> socket.socket:
    family, kind, protocol, _, _ = address
    made = socket.socket(family, kind, protocol)
    made.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    platforms.set_tcp_options(made, KEEPIDLE=_KEEPALIVE_S, KEEPINTVL=1, USER_TIMEOUT=_UNACKNOWLEDGED_MS)
    return made


async def _retry_on_dead_connections(
    request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    """Repeat a GET request until it has an answer or fails on a new connection.

    aiohttp repeats it only once, and on the pool's next connection, which has usually died with the first.
    """
    while True:
        _IS_REUSED.set(False)
        try:
            return await send(request)
        except aiohttp.ClientOSError, aiohttp.ServerDisconnectedError:
            if request.method != "GET" or not _IS_REUSED.get():
                raise
