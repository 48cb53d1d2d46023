"""Serves TLS and plain HTTP on one port, so that a cluster can migrate to TLS.

The first byte of a connection identifies the protocol.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import socket
import ssl
from collections.abc import Callable
from typing import Final

from pistage.core import limits
from pistage.errors import Code, PistageError

log = logging.getLogger(__name__)

_HANDSHAKE: Final = b"\x16"  # the first byte of every TLS connection (RFC 8446, section 5.1)
_HANDSHAKE_S: Final = 10.0
_CLOSING_S: Final = 1.0
_ACCEPT_RETRY_S: Final = 0.5  # retry delay when accept fails, for example for lack of file descriptors
_WARN_EVERY_S: Final = 60.0  # limits the warnings about failed handshakes, which anyone can cause
_INCOMPATIBLE: Final = frozenset({"UNSUPPORTED_PROTOCOL", "VERSION_TOO_LOW", "NO_SHARED_CIPHER"})  # OpenSSL's reasons

ProtocolFactory = Callable[[], asyncio.BaseProtocol]


class MixedServer:
    """A server that accepts both TLS and plain HTTP connections on the same port.

    The argument `bound` is an asyncio server whose listening sockets this server takes over. `factory` creates the
    protocol object for each connection, and TLS handshakes run in the task group `group`. If `takes_plain` is false,
    plain HTTP requests get an error that explains how to use TLS.
    """

    def __init__(
        self,
        bound: asyncio.Server,
        factory: ProtocolFactory,
        tls: ssl.SSLContext,
        group: asyncio.TaskGroup,
        *,
        takes_plain: bool,
    ) -> None:
        self._factory = factory
        self._tls = tls
        self._group = group
        self._takes_plain = takes_plain
        self._loop = asyncio.get_running_loop()
        self._waiting: dict[socket.socket, asyncio.TimerHandle] = {}  # connections that have sent nothing yet
        self._handshakes: dict[asyncio.Task[None], socket.socket] = {}  # connections with a handshake in progress
        self._quiet_until = 0.0
        self.sockets = [socket.socket(fileno=os.dup(one.fileno())) for one in bound.sockets]
        bound.close()
        for listener in self.sockets:
            listener.setblocking(False)
            listener.listen(limits.CONNECTIONS_WAITING)
            self._loop.add_reader(listener, self._accept, listener)

    def close(self) -> None:
        """Stop accepting connections. Established connections stay open."""
        for listener in self.sockets:
            self._loop.remove_reader(listener)
            listener.close()
        for connection in list(self._waiting):
            self._forget(connection)
            connection.close()
        for handshake in self._handshakes:  # a client may never complete it
            handshake.cancel()

    def _accept(self, listener: socket.socket) -> None:
        for _ in range(limits.CONNECTIONS_WAITING):
            try:
                connection, _address = listener.accept()
            except BlockingIOError, InterruptedError, ConnectionAbortedError:
                return
            except OSError as error:
                log.error("cannot accept connections; will retry: %s", error.strerror)
                self._loop.remove_reader(listener)
                self._loop.call_later(_ACCEPT_RETRY_S, self._resume, listener)
                return
            connection.setblocking(False)
            self._waiting[connection] = self._loop.call_later(
                limits.REQUEST_HEADER_TIMEOUT_S, self._give_up, connection
            )
            self._loop.add_reader(connection, self._begin, connection)

    def _resume(self, listener: socket.socket) -> None:
        if listener.fileno() >= 0:  # it has not been closed meanwhile
            self._loop.add_reader(listener, self._accept, listener)

    def _give_up(self, connection: socket.socket) -> None:
        self._forget(connection)
        connection.close()

    def _forget(self, connection: socket.socket) -> None:
        self._loop.remove_reader(connection)
        self._waiting.pop(connection).cancel()

    def _begin(self, connection: socket.socket) -> None:
        """Peek at a connection's first byte, and start to serve the connection with or without TLS."""
        try:
            first = connection.recv(1, socket.MSG_PEEK)
        except BlockingIOError, InterruptedError:
            return
        except OSError:
            first = b""
        self._forget(connection)
        if not first:
            connection.close()
            return
        handshake = self._group.create_task(self._hand_over(connection, is_tls=first == _HANDSHAKE))
        self._handshakes[handshake] = connection
        handshake.add_done_callback(self._end_handshake)

    def _end_handshake(self, handshake: asyncio.Task[None]) -> None:
        connection = self._handshakes.pop(handshake)
        if handshake.cancelled():
            connection.close()

    async def _hand_over(self, connection: socket.socket, *, is_tls: bool) -> None:
        factory = self._factory if is_tls or self._takes_plain else _PlainRefusal
        timeouts = {"ssl_handshake_timeout": _HANDSHAKE_S, "ssl_shutdown_timeout": _CLOSING_S} if is_tls else {}
        try:
            await self._loop.connect_accepted_socket(factory, connection, ssl=self._tls if is_tls else None, **timeouts)
        except (OSError, TimeoutError) as error:  # includes SSLError, from a browser that distrusts the certificate
            log.debug("a connection failed before its first request: %s", error)
            if isinstance(error, ssl.SSLError) and error.reason in _INCOMPATIBLE:
                self._warn_of_handshake(error.reason)
            connection.close()

    def _warn_of_handshake(self, reason: str) -> None:
        if self._loop.time() >= self._quiet_until:
            self._quiet_until = self._loop.time() + _WARN_EVERY_S
            log.warning(
                "a TLS handshake failed (%s): clients and load balancers must offer TLS 1.3, or TLS 1.2 with ECDHE and"
                " AES-GCM or ChaCha20",
                reason,
            )


class _PlainRefusal(asyncio.Protocol):
    """Responds with an error to plain HTTP requests on a TLS-only port."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        error = PistageError(
            Code.USAGE,
            "this master accepts only TLS",
            hint="use https:// in its URL, and set tls_ca to the cluster's CA",
        )
        body = json.dumps(error.to_problem()).encode()
        head = (
            "HTTP/1.1 400 Bad Request\r\nContent-Type: application/problem+json\r\nConnection: close\r\n"
            f"Content-Length: {len(body)}\r\n\r\n"
        )
        transport.write(head.encode() + body)
        transport.close()
