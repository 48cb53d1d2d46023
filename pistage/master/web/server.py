"""The master's HTTP server, which listens on one port and enforces a timeout on request headers."""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

from aiohttp import StreamReader, hdrs, web

from pistage.core import limits
from pistage.errors import Code, PistageError
from pistage.master.web.http import Handler
from pistage.master.web.mixed_server import MixedServer
from pistage.value import Frozen

_CLOSING_S = 2.0  # grace period for active requests when the master stops

_PROXY_HEADERS = (hdrs.VIA, hdrs.FORWARDED, hdrs.X_FORWARDED_FOR, "X-Real-IP")


class PortTls(Frozen):
    """The TLS configuration of a port. If `takes_plain` is true, the port also serves plain HTTP."""

    context: ssl.SSLContext
    takes_plain: bool


@asynccontextmanager
async def listening(
    routes: Sequence[tuple[str, str, Handler]],
    middlewares: Sequence[Any],
    host: str,
    port: int,
    tls: PortTls | None = None,
) -> AsyncIterator[int]:
    """Serve `routes` at `host`:`port` for the duration of the block, and yield the bound port.

    Port 0 lets the system choose. GET handlers also handle HEAD; see `http.HeadSent`.

    With `tls`, the port is "mixed": it accepts both TLS and plain connections. Unless `tls.takes_plain`, a plain
    request gets only an error that explains how to use TLS.
    """
    app = web.Application(client_max_size=limits.REQUEST_BODY_BYTES_MAX, middlewares=[_note_request, *middlewares])
    for method, path, handler in routes:
        resource = app.router.add_resource(path)
        if method == "GET":
            resource.add_route("HEAD", handler)
        resource.add_route(method, handler)
    runner = web.AppRunner(app, shutdown_timeout=_CLOSING_S, handler_cancellation=True)
    await runner.setup()
    try:
        server = await _bound(runner, host, port, is_mixed=tls is not None)
        if tls is not None:  # `server` has only bound the port, and `MixedServer` accepts the connections
            async with asyncio.TaskGroup() as group:
                mixed = MixedServer(
                    server, lambda: _Connection(runner), tls.context, group, takes_plain=tls.takes_plain
                )
                try:
                    yield _port_in(mixed.sockets[0].getsockname())
                finally:
                    mixed.close()
        else:
            try:
                yield _port_in(server.sockets[0].getsockname())
            finally:
                await _close(server)
    finally:
        await runner.cleanup()


def _port_in(socket_address: tuple[Any, ...]) -> int:
    _host, port, *_ = socket_address
    return int(port)


async def _close(server: asyncio.Server) -> None:
    """Stop accepting connections.

    Connections that were just accepted are set up first, because asyncio would otherwise never close them.
    """
    try:
        for listener in server.sockets:
            asyncio.get_running_loop().remove_reader(listener.fileno())
        # Each `sleep(0)` lets the event loop run for one iteration.
        await asyncio.sleep(0)  # asyncio creates the transports of the accepted connections
        await asyncio.sleep(0)  # asyncio notifies their protocols
    finally:
        server.close()


async def _bound(runner: web.AppRunner, host: str, port: int, *, is_mixed: bool) -> asyncio.Server:
    try:
        return await asyncio.get_running_loop().create_server(
            lambda: _Connection(runner), host, port, backlog=limits.CONNECTIONS_WAITING, start_serving=not is_mixed
        )
    except OSError as error:
        raise PistageError(
            Code.USAGE, f"cannot listen on {host}:{port}: {_reason(error)}", hint="set --listen to a free port"
        ) from None


def _reason(error: OSError) -> str:
    """Describe why the address cannot be bound. The address, which asyncio repeats in `strerror`, is omitted."""
    if isinstance(error, socket.gaierror) or not error.errno:
        return error.strerror or str(error)
    return os.strerror(error.errno)


class _Connection(web.RequestHandler):
    """An HTTP connection that closes if a request's headers take too long to arrive.

    aiohttp has no such timeout.

    An idle connection from a reverse proxy is allowed to outlast the proxy's own idle timeout. If the server closed the
    connection first, a request that the proxy has just sent could be lost.
    """

    __slots__ = ("_body", "_has_next_header", "_is_answering", "_is_from_proxy", "_limit")

    def __init__(self, runner: web.AppRunner) -> None:
        assert runner.server is not None
        super().__init__(
            runner.server,
            loop=asyncio.get_running_loop(),
            keepalive_timeout=limits.REQUEST_PAUSE_S,
            access_log=None,  # type: ignore[arg-type]  # aiohttp's annotation omits None
        )
        self._limit: asyncio.TimerHandle | None = None  # closes the connection if the headers take too long
        self._body: StreamReader | None = None  # the body of the latest request
        self._has_next_header = False  # the next request's headers have begun to arrive, but are incomplete
        self._is_answering = False
        self._is_from_proxy = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._expect_header()

    def data_received(self, data: bytes) -> None:
        is_of_body = self._body is not None and not self._body.is_eof()
        super().data_received(data)
        if not is_of_body:
            # A blank line ends a request's headers. Without one, more of them are still to come.
            self._has_next_header = not data.endswith(b"\r\n\r\n")
            if not self._is_answering and self._limit is None:
                self._expect_header()

    def connection_lost(self, exc: BaseException | None) -> None:
        self._cancel_limit()
        super().connection_lost(exc)

    def begin(self, request: web.Request) -> None:
        """Record that all headers of a request have arrived, and cancel their timeout."""
        self._cancel_limit()
        self._is_answering = True
        self._body = request.content
        self._is_from_proxy = any(name in request.headers for name in _PROXY_HEADERS)
        if request.body_exists:  # the data received after the headers was this request's body, not the next request
            self._has_next_header = False

    def end(self) -> None:
        """Record that a request was handled, and start the timeout for the headers of the next request.

        Idle connections from a reverse proxy get no timeout.
        """
        self._is_answering = False
        if self._has_next_header or not self._is_from_proxy:
            self._expect_header()

    def _expect_header(self) -> None:
        self._limit = asyncio.get_running_loop().call_later(limits.REQUEST_HEADER_TIMEOUT_S, self.force_close)

    def _cancel_limit(self) -> None:
        if self._limit is not None:
            self._limit.cancel()
            self._limit = None


@web.middleware
async def _note_request(request: web.Request, handler: Handler) -> web.StreamResponse:
    connection = request.protocol
    assert isinstance(connection, _Connection)
    if connection.transport is None:  # the connection timed out just as the headers arrived
        # This response is never read; do not run the handler, since the body would never arrive.
        return web.Response(status=499)
    connection.begin(request)
    try:
        return await handler(request)
    finally:
        connection.end()
