"""The WebSocket connection of a debug shell, used by clients, masters and agents alike."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import aiohttp

from pistage.core import limits
from pistage.errors import PistageError
from pistage.wire.shells import ShellAnswer, ShellFrame, ShellOrder, unpack_shell_frame

if TYPE_CHECKING:
    from aiohttp import web

#: How long to wait for the peer to confirm that the WebSocket is closed.
CLOSE_S: Final = 1.0


class ShellConnection:
    """Sends and receives the messages of a debug shell over one WebSocket.

    `kinds` is the enum of the message types that the other end may send. `lost` is the error to raise once the socket
    has closed or has been silent for too long.
    """

    def __init__(
        self,
        socket: aiohttp.ClientWebSocketResponse | web.WebSocketResponse,
        kinds: type[ShellOrder | ShellAnswer],
        lost: PistageError,
    ) -> None:
        self._socket = socket
        self._kinds = kinds
        self._lost = lost

    async def receive(self) -> ShellFrame:
        """Wait for the next debug shell message on the WebSocket, and return the message.

        Raise PistageError `invalid` if the message is malformed.
        """
        try:
            async with asyncio.timeout(limits.SHELL_SILENCE_S):
                message = await self._socket.receive()
        except TimeoutError, OSError:
            raise self._lost from None
        if message.type is not aiohttp.WSMsgType.BINARY:
            raise self._lost
        return unpack_shell_frame(message.data, self._kinds)

    async def send(self, frame: ShellFrame) -> None:
        """Send one debug shell message over the WebSocket, waiting if the other end is not reading.

        A connection error is ignored here. `receive` reports the error later, after it has returned the messages that
        arrived before the socket closed.
        """
        with suppress(aiohttp.ClientError, OSError):
            await self._socket.send_bytes(frame.packed())

    async def finish(self, last: ShellFrame, wait_s: float) -> None:
        """Send a debug shell's final message, and wait up to `wait_s` seconds for the other end to disconnect.

        Closing the WebSocket from this end first could discard output that the other end has not read yet.
        """
        with suppress(PistageError, TimeoutError):
            async with asyncio.timeout(wait_s):
                await self.send(last)
                while True:
                    await self.receive()

    async def close(self) -> None:
        """Close the WebSocket, without waiting long for a peer that is not reading."""
        with suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_S):
                await self._socket.close()
