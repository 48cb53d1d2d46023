"""One WebSocket of a shell, as clients, masters and agents use it."""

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

#: For the other end to confirm that a socket is closed.
CLOSE_S: Final = 1.0


class ShellLine:
    """Receives frames of these `kinds`. Raises `lost` once the socket has ended, or has been silent for too long."""

    def __init__(
        self,
        socket: aiohttp.ClientWebSocketResponse | web.WebSocketResponse,
        kinds: type[ShellOrder | ShellAnswer],
        lost: PistageError,
    ) -> None:
        self._socket, self._kinds, self._lost = socket, kinds, lost

    async def receive(self) -> ShellFrame:
        """The next frame. PistageError `invalid` for what is none."""
        try:
            async with asyncio.timeout(limits.SHELL_SILENCE_S):
                message = await self._socket.receive()
        except (TimeoutError, OSError):
            raise self._lost from None
        if message.type is not aiohttp.WSMsgType.BINARY:
            raise self._lost
        return unpack_shell_frame(message.data, self._kinds)

    async def send(self, frame: ShellFrame) -> None:
        """Send a frame; waits while the other end reads none. That the socket has ended is told by `receive` alone.

        So the frames that came before its end are still read.
        """
        with suppress(aiohttp.ClientError, OSError):
            await self._socket.send_bytes(frame.packed())

    async def finish(self, last: ShellFrame, wait_s: float) -> None:
        """Send the last frame, and wait until the other end hangs up: to do that first could discard output."""
        with suppress(PistageError, TimeoutError):
            async with asyncio.timeout(wait_s):
                await self.send(last)
                while True:
                    await self.receive()

    async def close(self) -> None:
        """Hang up, whether or not the other end reads."""
        with suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_S):
                await self._socket.close()
