"""Streaming HTTP responses that go no faster than the client reads.

Only a small amount of data is buffered for each client, and dead clients are detected.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import MutableMapping
from contextlib import suppress
from typing import Final

from aiohttp import web
from aiohttp.http import StreamWriter

from pistage import platforms
from pistage.core import limits
from pistage.master.logs.reading.fair_share import FairShare
from pistage.master.web import http

SLICE_BYTES: Final = 16 * limits.KIB  # small, because there may be thousands of concurrent responses
_ENCODE_S: Final = 8e-9  # estimated time to encode one byte of JSON or text
_EVENTS: Final = "text/event-stream"


class SlicedResponse:
    """A streaming HTTP response that is sent a few kilobytes at a time.

    Call `begin`, then any of the write methods, then `end`.

    `begin` is optional. Without it, the headers are sent with the first bytes, so an error before then can still become
    an error response.

    `turns`, if given, is a scheduler that makes concurrent responses take turns sending. Every method raises
    ConnectionError once the client has disconnected.
    """

    def __init__(self, request: web.Request, content_type: str, turns: FairShare | None = None) -> None:
        self._request = request
        self._turns = turns
        self._is_events = content_type == _EVENTS
        headers = {"Cache-Control": "no-store", "X-Accel-Buffering": "no", "X-Content-Type-Options": "nosniff"}
        self._response = web.StreamResponse(headers=headers)
        self._response.content_type = content_type
        if content_type != "application/octet-stream":
            self._response.charset = "utf-8"
        self._buffer: list[bytes] = []
        self._buffer_bytes = 0

    @property
    def headers(self) -> MutableMapping[str, str]:
        """Return the response headers, which can be changed until `begin` sends them."""
        return self._response.headers

    @property
    def has_begun(self) -> bool:
        """Return whether the headers have been sent."""
        return self._response.prepared

    async def begin(self) -> None:
        """Send the response headers."""
        if self._request.transport is not None:
            _configure_socket(self._request.transport, is_one_of_many=self._is_events)
        await http.begin(self._request, self._response)

    async def send(self, data: bytes) -> None:
        """Send `data` to the client now, after any buffered bytes, and wait until the client can accept more."""
        await self.flush()
        if data:
            await self._write_in_turn(data)
        del data  # free the memory while waiting for a slow client
        await self.drain()

    async def write(self, data: bytes) -> None:
        """Send up to 64 KiB without waiting for the client. Call `drain` before the next write."""
        if not self.has_begun:
            await self.begin()
        writer = self._request.writer
        assert isinstance(writer, StreamWriter)
        await writer.write(data, drain=False)

    async def drain(self) -> None:
        """Wait until the client can accept more data."""
        if self.has_begun:
            await self._request.writer.drain()

    async def _write_in_turn(self, data: bytes, *, encoding_s: float = 0.0) -> None:
        """Wait for this response's turn, and write `data`.

        The scheduler limits the time that log readers use on the event loop, but can measure only the turn itself.
        `encoding_s` is the estimated time that was spent before the turn to encode buffered data.
        """
        if self._turns is None:
            return await self.write(data)
        await self._turns.take()
        try:
            await self.write(data)
        finally:
            self._turns.done(encoding_s)

    async def add(self, text: str) -> None:
        """Append text to the response.

        It is buffered, and sent once the buffer reaches `SLICE_BYTES` or `flush` is called.
        """
        await self.add_bytes(text.encode("utf-8", "replace"))

    async def add_bytes(self, data: bytes) -> None:
        """Append bytes to the response. They are buffered, and sent once the buffer reaches `SLICE_BYTES`."""
        self._buffer.append(data)
        self._buffer_bytes += len(data)
        if self._buffer_bytes >= SLICE_BYTES:
            await self.flush()

    async def flush(self) -> None:
        """Send the buffered data."""
        if self._buffer:
            data = b"".join(self._buffer)
            self._buffer.clear()
            self._buffer_bytes = 0
            await self._write_in_turn(data, encoding_s=len(data) * _ENCODE_S)
            del data
            await self.drain()

    async def event(self, event_id: str, kind: str, data: str) -> None:
        """Add a server-sent event. `data` must be a single line."""
        id_line = f"id: {event_id}\n" if event_id else ""
        await self.add(f"{id_line}event: {kind}\ndata: {data}\n\n")

    async def end_events(self) -> None:
        """Add the final `end` event to a stream of server-sent events.

        If the client reconnects afterwards, it gets a 204 response (`http.no_more_events`), which stops it from trying
        again.
        """
        await self.event(str(http.LAST_EVENT), "end", "{}")

    async def end(self) -> web.StreamResponse:
        """Flush the buffer and finish the response."""
        await self.flush()
        if not self.has_begun:
            await self.begin()
        await self._response.write_eof()
        return self._response

    async def wait(self, news: asyncio.Event) -> None:
        """Send any buffered data, then wait until the asyncio event `news` signals that there is more to send.

        The wait times out after the heartbeat interval. On a timeout, a response that consists of server-sent events
        sends a comment line, so that the connection stays open.
        """
        await self.flush()
        try:
            async with asyncio.timeout(limits.SSE_HEARTBEAT_S):
                await news.wait()
        except TimeoutError:
            if self._is_events:
                await self.send(b": still here\n\n")


def _configure_socket(transport: asyncio.Transport, *, is_one_of_many: bool) -> None:
    """Enable TCP keepalive to detect a dead client, and limit the buffers for a slow one.

    `is_one_of_many` selects smaller buffers. It is for event streams, of which thousands may be open at once.
    """
    transport.set_write_buffer_limits(high=SLICE_BYTES // 4 if is_one_of_many else SLICE_BYTES)
    connection = transport.get_extra_info("socket")
    if connection is None or connection.family not in {socket.AF_INET, socket.AF_INET6}:
        return
    silent_s = limits.READER_SILENT_S
    with suppress(OSError):  # macOS rejects options once the client has reset the connection
        platforms.set_tcp_options(
            connection, KEEPIDLE=silent_s // 4, KEEPINTVL=silent_s // 4, USER_TIMEOUT=silent_s * 1000
        )
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        if is_one_of_many:  # otherwise the kernel may buffer megabytes per client
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4 * SLICE_BYTES)
