"""Carries connections from a container's loopback ports to servers in the agent, with the supervisor's `tunnel`.

The supervisor is Pistage's helper program inside the container. All connections share its stdin and stdout as a stream
of frames. Each connection (or "link") has a number. In each direction, a connection may have only one chunk that is not
yet acknowledged, so that a slow connection does not block the others.
"""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final

from pistage.agent.runtimes.common.contract import ShellPipes
from pistage.background import running

#: A frame's header: the kind, the number of a connection, and a value.
_HEAD: Final = struct.Struct(">cBL")
_LISTEN: Final = b"L"  # the value is a port; in the response, the number is 1 for success
_OPEN: Final = b"O"  # a client has connected to the port in the value
_DATA: Final = b"D"  # the value is the size of the chunk that follows; 0 means that the client has closed
_ACK: Final = b"A"  # the peer may send the connection's next chunk
_CLOSE: Final = b"C"  # the agent frees the connection's number
_UNUSED: Final = 0  # sent as the number or value of a frame whose kind has no use for that field
_LINKS_MAX: Final = 64  # as in tunnel.c
_CHUNK_BYTES_MAX: Final = 524_288  # as in tunnel.c

#: Creates the protocol that serves one connection.
ServeConnection = Callable[[], asyncio.Protocol]


class PortTunnel:
    """The agent's end of one tunnel. `servers` has the server of each port."""

    def __init__(self, pipes: ShellPipes, servers: Mapping[int, ServeConnection]) -> None:
        self._pipes = pipes
        self._servers = servers
        self._received = bytearray()
        # One task writes, so that a cancellation cannot cut a frame. A peer that lets the queue fill up is dropped.
        self._frames: asyncio.Queue[bytes] = asyncio.Queue(4 * _LINKS_MAX)
        self._links: dict[int, _Link] = {}
        self._listening: dict[int, asyncio.Future[bool]] = {}

    async def listen(self, port: int) -> bool:
        """Open a port in the container, and return False if it is in use. `run` must be running."""
        self._listening[port] = asyncio.get_running_loop().create_future()
        self._send(_LISTEN, number=_UNUSED, value=port)
        return await asyncio.shield(self._listening[port])

    async def run(self) -> None:
        """Relay connections until the tunnel ends, or until the container violates the protocol."""
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._write_frames())
                await self._read_frames(group)
        except* EOFError, asyncio.QueueFull:
            pass

    async def _read_frames(self, group: asyncio.TaskGroup) -> None:
        while True:
            kind, number, value = _HEAD.unpack(await self._read(_HEAD.size))
            link = self._links.get(number)  # frames for a connection may still arrive after it was closed
            if kind == _OPEN and self._may_open(number, port=value):
                self._links[number] = _Link()
                group.create_task(self._relay(number, self._servers[value]))
            elif kind == _DATA and value <= _CHUNK_BYTES_MAX:
                data = await self._read(value)
                if link is not None:
                    link.chunks.put_nowait(data)
            elif kind == _ACK:
                if link is not None:
                    link.acknowledged.set()
            elif kind == _LISTEN and self._awaits_listen_response(port=value):
                has_succeeded = bool(number)
                self._listening[value].set_result(has_succeeded)
            else:
                raise EOFError  # a protocol violation ends the tunnel

    def _may_open(self, number: int, *, port: int) -> bool:
        return number not in self._links and number < _LINKS_MAX and port in self._servers

    def _awaits_listen_response(self, *, port: int) -> bool:
        return port in self._listening and not self._listening[port].done()

    async def _relay(self, number: int, serve: ServeConnection) -> None:
        """Connect one connection to its server through a socket pair, and send the server's responses as frames."""
        loop = asyncio.get_running_loop()
        link = self._links[number]
        with suppress(OSError):
            ours, theirs = socket.socketpair()
            with ours:
                ours.setblocking(False)
                await loop.connect_accepted_socket(serve, theirs)
                async with running(self._pass_requests(number, link, ours)):
                    while chunk := await loop.sock_recv(ours, _CHUNK_BYTES_MAX):
                        link.acknowledged.clear()
                        self._send(_DATA, number, len(chunk), chunk)
                        await link.acknowledged.wait()
        del self._links[number]
        self._send(_CLOSE, number, _UNUSED)

    async def _pass_requests(self, number: int, link: _Link, server: socket.socket) -> None:
        with suppress(OSError):  # the server may respond and close before it has read the whole request
            while chunk := await link.chunks.get():
                await asyncio.get_running_loop().sock_sendall(server, chunk)
                self._send(_ACK, number, _UNUSED)
            server.shutdown(socket.SHUT_WR)

    def _send(self, kind: bytes, number: int, value: int, chunk: bytes = b"") -> None:
        self._frames.put_nowait(_HEAD.pack(kind, number, value) + chunk)

    async def _write_frames(self) -> None:
        while True:
            await self._pipes.write(await self._frames.get())

    async def _read(self, count: int) -> bytes:
        while len(self._received) < count:
            if not (more := await self._pipes.read()):
                raise EOFError
            self._received += more
        taken = bytes(self._received[:count])
        del self._received[:count]
        return taken


class _Link:
    def __init__(self) -> None:
        # The client's chunks; b"" means that it has closed. A chunk that finds the queue full ends the tunnel.
        self.chunks: asyncio.Queue[bytes] = asyncio.Queue(1)
        self.acknowledged = asyncio.Event()
