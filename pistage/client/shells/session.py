"""The client side of an open debug shell: its input, output and exit code. It needs an event loop."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

import aiohttp
from yarl import URL

from pistage.background import running
from pistage.client.aio import through_proxy
from pistage.client.network import CONNECT_S
from pistage.client.proxies import proxy_for
from pistage.client.shells.connection import ShellConnection
from pistage.client.tls import cluster_tls_context, system_tls_context
from pistage.core import limits
from pistage.errors import Code, PistageError
from pistage.wire.shells import (
    DATA_BYTES_MAX,
    MESSAGE_BYTES_MAX,
    WINDOW_BYTES,
    ShellAnswer,
    ShellFrame,
    ShellOrder,
    error_in,
)

if TYPE_CHECKING:
    from pistage.api_types.shells import Shell


class ShellSession:
    """The client's handle on a debug shell or command that runs in the environment of a pipeline step.

    `about` identifies the step and the agent. As with the pipes of a subprocess, write the input and read the output
    concurrently to avoid a deadlock.
    """

    def __init__(self, line: ShellConnection, about: Shell) -> None:
        self._line = line
        self.about = about
        self.exit_code: int | None = None  # set once `output` has ended; 128 + n for signal n
        # Flow control: how much more input may be sent. Each TAKEN frame adds the bytes that the command has accepted.
        self._room_bytes = WINDOW_BYTES
        self._has_room = asyncio.Event()

    async def write(self, data: bytes) -> None:
        """Send data to the command's stdin, waiting while the command is not reading it."""
        sent = 0
        while sent < len(data):
            while not self._room_bytes:
                self._has_room.clear()
                await self._has_room.wait()
            piece = data[sent : sent + min(self._room_bytes, DATA_BYTES_MAX)]
            self._room_bytes -= len(piece)
            sent += len(piece)
            await self._line.send(ShellFrame(ShellOrder.INPUT, piece))

    async def end_input(self) -> None:
        """Close the command's stdin. This has no effect if the command has a terminal."""
        await self._line.send(ShellFrame(ShellOrder.END_OF_INPUT))

    async def resize(self, rows: int, columns: int) -> None:
        """Resize the command's terminal."""
        await self._line.send(ShellFrame(ShellOrder.RESIZE, b"%d %d" % (rows, columns)))

    async def output(self) -> AsyncGenerator[tuple[int, bytes]]:
        """Yield (stream, data) until the command exits, where stream is 1 for stdout or 2 for stderr.

        Raises PistageError if the session ends in any other way.
        """
        while self.exit_code is None:
            frame = await self._line.receive()
            match frame.kind:
                case ShellAnswer.STDOUT | ShellAnswer.STDERR:
                    yield int(frame.kind), frame.data
                case ShellAnswer.TAKEN:
                    self._room_bytes += int(frame.data)
                    self._has_room.set()
                case ShellAnswer.EXIT:
                    self.exit_code = int(frame.data)
                case ShellAnswer.ERROR:
                    raise error_in(frame)

    async def communicate(self, data: bytes = b"") -> tuple[bytes, bytes]:
        """Send `data` as the entire stdin, wait for the command to exit, and return its stdout and stderr."""

        async def feed() -> None:
            await self.write(data)
            await self.end_input()

        printed = {1: bytearray(), 2: bytearray()}
        async with running(feed()):
            async for stream, piece in self.output():
                printed[stream] += piece
        return bytes(printed[1]), bytes(printed[2])


@asynccontextmanager
async def connected(url: str, headers: Mapping[str, str], tls_ca: str, about: Shell) -> AsyncIterator[ShellSession]:
    """Open the WebSocket of a debug shell that was requested earlier, and yield its session.

    Connecting starts the shell, and leaving the `async with` block stops its processes.
    """
    connector = aiohttp.TCPConnector(ssl=cluster_tls_context(tls_ca) if tls_ca else system_tls_context())
    # Applies only to the handshake.
    timeout = aiohttp.ClientTimeout(total=limits.SHELL_SILENCE_S, sock_connect=CONNECT_S)
    master = URL(url).origin()
    async with aiohttp.ClientSession(connector=connector, middlewares=[through_proxy], timeout=timeout) as http:
        try:
            socket = await http.ws_connect(URL(url, encoded=True), headers=headers, max_msg_size=MESSAGE_BYTES_MAX)
        except (aiohttp.ClientError, OSError) as error:
            raise _not_connected(str(master), error) from None
        lost = f"the shell has ended: the connection to the master at {master} is lost"
        line = ShellConnection(socket, ShellAnswer, PistageError(Code.UNAVAILABLE, lost, hint="open a new shell"))
        async with started_session(line, about) as session:
            yield session


@asynccontextmanager
async def started_session(line: ShellConnection, about: Shell) -> AsyncIterator[ShellSession]:
    """Wait until a debug shell has started, and yield a `ShellSession` for its input and output.

    `line` is the shell's WebSocket connection, which is closed when the `async with` block exits.
    """
    try:
        async with running(_ping(line)):
            first = await line.receive()
            if first.kind is not ShellAnswer.BEGUN:
                raise error_in(first)
            yield ShellSession(line, about)
    finally:
        await line.close()


async def _ping(line: ShellConnection) -> None:
    while True:
        await asyncio.sleep(limits.SHELL_PING_S)
        await line.send(ShellFrame(ShellOrder.PING))


def _not_connected(master: str, error: Exception) -> PistageError:
    status = error.status if isinstance(error, aiohttp.WSServerHandshakeError) else 0
    reason = f"it responded with {status}" if status else str(error) or "no answer in time"
    hint = "try again; a proxy in front of the masters must forward WebSockets"
    if (proxy := proxy_for(master)) is not None:
        hint = f"a shell needs a WebSocket, and {proxy.hint}"
    code = {401: Code.UNAUTHENTICATED, 403: Code.FORBIDDEN}.get(status, Code.UNAVAILABLE)
    return PistageError(code, f"no shell could be opened through {master}: {reason}", hint=hint)
