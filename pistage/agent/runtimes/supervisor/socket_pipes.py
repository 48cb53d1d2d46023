"""Carries the input and output of a debug shell over a socket."""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from typing import Final

_READ_BYTES: Final = 131_072


class SocketPipes:
    """Carries the input and output of a debug shell over a non-blocking socket. `close` closes that socket.

    `received` is output that has already been read from the socket.
    """

    def __init__(self, connection: socket.socket, received: bytes = b"") -> None:
        self._socket = connection
        self._received = received

    async def write(self, data: bytes) -> None:
        with suppress(OSError):
            await asyncio.get_running_loop().sock_sendall(self._socket, data)

    async def read(self) -> bytes:
        if received := self._received:
            self._received = b""
            return received
        await asyncio.sleep(0)  # a socket that always has data would starve other tasks
        with suppress(OSError):
            return await asyncio.get_running_loop().sock_recv(self._socket, _READ_BYTES)
        return b""

    async def close(self) -> None:
        self._socket.close()
