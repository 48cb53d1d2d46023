"""The blocking implementation of the client's HTTP layer, used by the CLI: plain sockets and `http.client`.

Its coroutines never suspend, so no event loop is needed. See `blocking`.
"""

from __future__ import annotations

import io
import os
import queue
import selectors
import socket
import ssl
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from http.client import HTTPResponse
from typing import Any, BinaryIO, Final, cast
from urllib.parse import urlsplit

from pistage.client.network import CONNECT_S, BrokenError, untrusted_certificate_error
from pistage.client.proxies import Proxy, proxy_for
from pistage.client.responses import read_body, read_head
from pistage.client.tls import cluster_tls_context
from pistage.platforms import SIGNAL_POLL_S, describe_os_error
lazy from pistage.files import tls_trusting

#: Delay before also trying a host's next address (Happy Eyeballs, RFC 8305).
_NEXT_ADDRESS_S: Final = 0.25
_PORTS: Final = {"http": 80, "https": 443}
_BUFFER_BYTES: Final = 64 * 1024
_SENT_AT_ONCE: Final = 256 * 1024


class SocketNetwork:
    """Sends HTTP requests over reusable blocking sockets, for programs without an event loop.

    Use an instance from only one thread. The exception is the method `cut`, which any thread may call to abort the
    requests.

    The attribute `meanwhile` can be set to a function that does other work while a response is awaited. The function is
    called once, right after the next request has been sent.

    `authorities` has the CA certificates to trust (see `tls.cluster_tls_context`). If `authorities` is empty, the
    system's CAs are trusted.
    """

    def __init__(self, authorities: str = "") -> None:
        self._authorities = authorities
        self.meanwhile: Callable[[], object] | None = None
        self._idle: dict[str, _Connection] = {}
        self._in_use: set[_Connection] = set()
        self._tls: ssl.SSLContext | None = None
        self._cut_error: BaseException | None = None
        # `cut` wakes `sleep` through this queue. It is not an `Event`, whose lock Ctrl-C can corrupt.
        self._woken: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._others: list[SocketNetwork] = []

    async def send(
        self, method: str, url: str, headers: Mapping[str, str], body: bytes | None, *, silence_s: float
    ) -> SocketResponse:
        """Send a request, and return the response once its headers have arrived. See `HttpNetwork.send`."""
        parts = urlsplit(url)
        origin = f"{parts.scheme}://{parts.netloc}"
        proxy = proxy_for(url)
        # A proxy forwards plain HTTP itself, and needs the full URL. For HTTPS, `_connect` opens a tunnel instead.
        if proxy is not None and parts.scheme == "http":
            request = _request(method, url, parts.netloc, {**headers, **proxy.headers}, body)
        else:
            request = _request(method, url.removeprefix(origin) or "/", parts.netloc, headers, body)
        with self.explained():
            if (connection := self._idle.pop(origin, None)) is not None:
                try:
                    return self._ask(connection, request, silence_s)
                except ConnectionError:
                    pass  # the server closed the idle connection, which is normal
            return self._ask(self._connect(origin, proxy), request, silence_s)

    async def sleep(self, seconds: float) -> None:
        """Block for `seconds`.

        Another thread can interrupt the sleep by calling `cut`, which makes this method raise an error.
        """
        with self.explained():  # raises the error of `cut` on exit
            deadline = time.monotonic() + seconds
            while self._cut_error is None:
                left_s = deadline - time.monotonic()
                if left_s <= 0:
                    break
                with suppress(queue.Empty):
                    self._woken.get(timeout=min(left_s, SIGNAL_POLL_S))

    async def aside[T](self, work: Callable[..., T], *arguments: Any) -> T:
        """Run the blocking function `work` in the calling thread, and return its result.

        The asyncio implementation needs a separate thread for such work, but this implementation has no event loop to
        block.
        """
        return work(*arguments)

    def another(self) -> SocketNetwork:
        """Return a new `SocketNetwork` for another client, with its own connections and the same trusted CAs.

        Calling `cut` on the original object also aborts the requests of the new object.
        """
        other = SocketNetwork(self._authorities)
        self._others.append(other)
        return other

    async def close(self) -> None:
        """Close all connections."""
        for connection in [*self._idle.values(), *self._in_use]:
            connection.close()
        self._idle.clear()
        self._in_use.clear()

    def cut(self, error: BaseException) -> None:
        """Abort this client's HTTP requests. Unlike the other methods, this one may be called from any thread.

        `error` is raised in the thread that uses the client: at once if that thread is blocked, and otherwise at its
        next request or sleep.
        """
        self._cut_error = error
        self._woken.put(None)
        for connection in list(self._in_use):
            connection.wake()
        for other in self._others:
            other.cut(error)

    def release(self, connection: _Connection, *, is_reusable: bool) -> None:
        """Put an HTTP connection back into the pool once its response has been read or abandoned.

        The connection is closed instead if `is_reusable` is false, or if the pool already has a connection to the same
        server.
        """
        self._in_use.discard(connection)
        if is_reusable and connection.origin not in self._idle:
            self._idle[connection.origin] = connection
        else:
            connection.close()

    @contextmanager
    def explained(self) -> Iterator[None]:
        """Convert socket errors in the `with` block to one of `network.CONNECTION_ERRORS`.

        If the connections were aborted with `cut`, raise the error that was passed to `cut` instead.
        """
        try:
            yield
        except (BrokenError, TimeoutError) as error:
            raise self._cut_error or error from None
        except OSError as error:
            raise self._cut_error or BrokenError(describe_os_error(error)) from None
        if self._cut_error is not None:
            raise self._cut_error

    def _ask(self, connection: _Connection, request: bytes, silence_s: float) -> SocketResponse:
        self._in_use.add(connection)
        try:
            if self._cut_error is not None:  # checked after registering the connection, so that no `cut` is missed
                raise self._cut_error
            connection.send(request, silence_s)
            meanwhile, self.meanwhile = self.meanwhile, None
            if meanwhile is not None:
                meanwhile()
            return SocketResponse(self, connection, connection.read_head())
        except BaseException:
            self.release(connection, is_reusable=False)
            raise

    def _is_cut(self) -> bool:
        return self._cut_error is not None

    def _connect(self, origin: str, proxy: Proxy | None) -> _Connection:
        parts = urlsplit(origin)
        first_hop = urlsplit(origin if proxy is None else proxy.url)
        host = parts.hostname or ""
        address = (first_hop.hostname or "", first_hop.port or _PORTS[first_hop.scheme])
        if parts.scheme == "http":
            return _Connection(origin, _dial(*address, self._is_cut))
        if self._tls is None:
            self._tls = cluster_tls_context(self._authorities) if self._authorities else tls_trusting("")
        bare = _dial(*address, self._is_cut)
        try:
            if proxy is not None:
                _tunnel(bare, host, parts.port or _PORTS["https"], proxy)
            return _Connection(origin, self._tls.wrap_socket(bare, server_hostname=host))
        except ssl.SSLError as error:
            if isinstance(error, ssl.SSLCertVerificationError):
                raise untrusted_certificate_error(host, error.verify_message) from None
            raise BrokenError(f"no secure connection to {host}: {error.reason or error}") from None
        finally:
            bare.close()  # the TLS socket has taken over the descriptor


class SocketResponse:
    """A `Response` that is read from a blocking socket."""

    def __init__(self, network: SocketNetwork, connection: _Connection, response: HTTPResponse) -> None:
        self._network = network
        self._connection = connection
        self._response = response
        self._is_read = False
        self.status = response.status
        self.reason = response.reason

    def header(self, name: str, default: str = "") -> str:
        """Return the value of a response header, or `default`."""
        return self._response.getheader(name, default).strip()

    async def read(self) -> bytes:
        """Read the whole body."""
        return b"".join([piece async for piece in self.pieces()])

    async def pieces(self) -> AsyncIterator[bytes]:
        """Yield the body in chunks as they arrive."""
        body = read_body(self._response)
        while True:
            with self._network.explained():
                piece = next(body, None)
            if piece is None:
                break
            yield piece
        self._is_read = True

    def close(self) -> None:
        """Release the connection, for reuse if the body was read completely."""
        self._network.release(self._connection, is_reusable=self._is_read and not self._response.will_close)


class _Connection:
    """A connection to one master."""

    def __init__(self, origin: str, made: socket.socket) -> None:
        self.origin = origin
        self._socket = made
        self._reader = _SocketReader(made)
        self._stream = cast(BinaryIO, io.BufferedReader(self._reader, _BUFFER_BYTES))
        self._send_error: OSError | None = None  # the error from sending the last request, if any

    def send(self, request: bytes, silence_s: float) -> None:
        self._socket.settimeout(silence_s)
        self._reader.silence_s = silence_s
        self._send_error = None
        try:
            # Send in parts so that each part gets its own timeout, because the link may be slow.
            for start in range(0, len(request), _SENT_AT_ONCE):
                self._socket.sendall(request[start : start + _SENT_AT_ONCE])
        except ConnectionError as error:  # a server may reject a body unread, and still have sent a response
            self._send_error = error

    def read_head(self) -> HTTPResponse:
        self._socket.settimeout(min(self._reader.silence_s, SIGNAL_POLL_S))  # `_SocketReader` retries until `silence_s`
        try:
            return read_head(self._stream)
        except OSError as error:
            raise self._send_error or error from None

    def wake(self) -> None:
        """Shut down the socket in order to interrupt another thread that is blocked on this connection."""
        with suppress(OSError):
            # Bypass `SSLSocket.shutdown`, which would discard the TLS state that the other thread is using.
            socket.socket.shutdown(self._socket, socket.SHUT_RDWR)

    def close(self) -> None:
        self._stream.close()
        self._socket.close()


class _SocketReader(io.RawIOBase):
    """Reads from a socket that has a short timeout, so that Ctrl-C is noticed. Times out after `silence_s`."""

    def __init__(self, made: socket.socket) -> None:
        self._socket = made
        self.silence_s = 0.0

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        deadline = time.monotonic() + self.silence_s
        while True:
            try:
                return self._socket.recv_into(buffer)
            except TimeoutError as error:
                if error.errno or time.monotonic() >= deadline:  # with an errno, the connection itself is lost
                    raise


def _dial(host: str, port: int, is_cut: Callable[[], bool]) -> socket.socket:
    """Open a TCP connection to `host`, trying all of its IP addresses and using the first that accepts.

    The connection attempts start a moment apart and may overlap. The callback `is_cut` reports whether the request was
    aborted, and the attempts stop soon after it returns True.
    """
    # Passing the name as bytes avoids the IDNA codec, which is slow to import.
    name = host.encode("ascii") if host.isascii() else host
    try:
        addresses = socket.getaddrinfo(name, port, type=socket.SOCK_STREAM)
    except socket.gaierror:
        raise BrokenError(f"the name {host} is not known") from None
    deadline = time.monotonic() + CONNECT_S
    failure: OSError = TimeoutError()  # replaced by the error of the latest address that fails
    selector = selectors.DefaultSelector()
    connecting: dict[int, socket.socket] = {}  # the attempts in progress, by file descriptor
    try:
        while addresses or connecting:
            if addresses:
                family, kind, protocol, _, address = addresses.pop(0)
                candidate = socket.socket(family, kind, protocol)
                connecting[candidate.fileno()] = candidate
                if (error := _start_connecting(candidate, address)) is not None:
                    failure = error
                    connecting.pop(candidate.fileno()).close()
                    continue
                selector.register(candidate, selectors.EVENT_WRITE)
            left_s = deadline - time.monotonic()
            if left_s <= 0 or is_cut():
                break
            # A socket becomes writable when its attempt has ended, whether it succeeded or failed.
            for key, _ in selector.select(min(left_s, _NEXT_ADDRESS_S)):
                selector.unregister(key.fd)
                ended = connecting.pop(key.fd)
                errno = ended.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
                if errno == 0:
                    ended.settimeout(CONNECT_S)  # for the TLS handshake
                    return ended
                failure = OSError(errno, os.strerror(errno))
                ended.close()
        raise failure
    finally:
        selector.close()
        for unused in connecting.values():
            unused.close()


def _start_connecting(candidate: socket.socket, address: Any) -> OSError | None:
    """Start to connect without blocking. Return the error if the attempt has already failed."""
    candidate.setblocking(False)
    try:
        with suppress(BlockingIOError):  # it means that the attempt is in progress
            candidate.connect(address)
    except OSError as error:
        return error
    return None


def _tunnel(bare: socket.socket, host: str, port: int, proxy: Proxy) -> None:
    """Open a tunnel through an HTTP proxy with CONNECT (RFC 9110, section 9.3.6)."""
    target = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    bare.sendall(_request("CONNECT", target, target, proxy.headers, None))
    with bare.makefile("rb") as stream:  # buffering cannot read too far: in TLS the client sends first
        head = read_head(cast(BinaryIO, stream))
    if head.status >= 300:
        raise BrokenError(f"the proxy answered {head.status} {head.reason}")


def _request(method: str, target: str, host: str, headers: Mapping[str, str], body: bytes | None) -> bytes:
    """Encode an HTTP/1.1 request. Any `USER:PASSWORD@` in `host` is left out of the Host header."""
    fields = {"Host": host.rpartition("@")[2], "Accept": "*/*", "Accept-Encoding": "identity", **headers}
    if body is not None or method not in {"GET", "DELETE", "CONNECT"}:
        fields["Content-Length"] = str(len(body or b""))
    lines = [f"{method} {target} HTTP/1.1", *(f"{name}: {value}" for name, value in fields.items())]
    return "\r\n".join([*lines, "", ""]).encode("utf-8") + (body or b"")
