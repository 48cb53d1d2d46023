"""Network links with a delay: TCP proxies on loopback, which need no privileges and no netem in the kernel."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial

from benches.groups import free_ports

#: A new connection costs one round trip for TCP and one for TLS 1.3, although the servers speak plain HTTP.
HANDSHAKE_ROUND_TRIPS = 2
_CHUNK_BYTES = 256 * 1024
#: When this many chunks are on their way in one direction, the link stops reading from the sender.
_CHUNKS_MAX = 1024


class Link:
    """Forwards connections to `target_port`, and delays each direction by half a round trip, at any bandwidth."""

    def __init__(self, port: int, target_port: int) -> None:
        self.port = port
        self.target_port = target_port
        self.address = f"127.0.0.1:{port}"
        self.url = f"http://{self.address}"
        self.round_trip_s = 0.0
        #: The connections that clients have opened, and the bytes that they have sent.
        self.connections = 0
        self.sent_bytes = 0

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Forward one connection until both sides have closed it, or one has reset it."""
        self.connections += 1
        with closing(writer), suppress(OSError, ExceptionGroup):
            await asyncio.sleep(HANDSHAKE_ROUND_TRIPS * self.round_trip_s)
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", self.target_port, limit=_CHUNK_BYTES)
            with closing(far_writer):
                async with asyncio.TaskGroup() as group:
                    for source, sink in ((reader, far_writer), (far_reader, writer)):
                        chunks = asyncio.Queue[tuple[float, bytes]](_CHUNKS_MAX)
                        group.create_task(self._receive(source, chunks, is_client=source is reader))
                        group.create_task(_deliver(chunks, sink))

    async def _receive(
        self, source: asyncio.StreamReader, chunks: asyncio.Queue[tuple[float, bytes]], *, is_client: bool
    ) -> None:
        """Queue each chunk with the time at which it is due. An empty chunk stands for the end."""
        with suppress(OSError):
            while chunk := await source.read(_CHUNK_BYTES):
                if is_client:
                    self.sent_bytes += len(chunk)
                await chunks.put((time.monotonic() + self.round_trip_s / 2, chunk))
        await chunks.put((time.monotonic() + self.round_trip_s / 2, b""))


class Network:
    """Runs links in a thread of their own, so that they work while a benchmark waits for a process."""

    def __init__(self) -> None:
        self._links: list[Link] = []
        self._servers: list[asyncio.Server] = []
        self._connections: set[asyncio.Task[None]] = set()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()

    def link_to(self, target_port: int) -> Link:
        """Open a link to a port of this machine. It has no delay outside `delayed`."""
        link = Link(free_ports(1)[0], target_port)
        start = asyncio.start_server(partial(self._accept, link), "127.0.0.1", link.port, limit=_CHUNK_BYTES)
        self._servers.append(asyncio.run_coroutine_threadsafe(start, self._loop).result())
        self._links.append(link)
        return link

    @contextmanager
    def delayed(self, round_trip_ms: int, *, only: Link | None = None) -> Iterator[None]:
        """Delay all links, or only one. This also applies to connections that are already open."""
        links = [only] if only else list(self._links)
        for link in links:
            link.round_trip_s = round_trip_ms / 1000
        try:
            yield
        finally:
            for link in links:
                link.round_trip_s = 0.0

    def close(self) -> None:
        asyncio.run_coroutine_threadsafe(self._close_all(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def _accept(self, link: Link, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connection = self._loop.create_task(link.serve(reader, writer))
        self._connections.add(connection)
        connection.add_done_callback(self._connections.discard)

    async def _close_all(self) -> None:
        for server in self._servers:
            server.close()
        for connection in self._connections:
            connection.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)


async def _deliver(chunks: asyncio.Queue[tuple[float, bytes]], sink: asyncio.StreamWriter) -> None:
    while True:
        due, chunk = await chunks.get()
        await asyncio.sleep(due - time.monotonic())
        if not chunk:
            sink.write_eof()
            return
        sink.write(chunk)
        await sink.drain()
