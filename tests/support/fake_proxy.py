"""A fake corporate HTTP proxy that requires a login and forwards every host to localhost."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import dataclass, field
from urllib.parse import urlsplit

import pytest

#: The credentials in the proxy variables, and the header that the proxy receives for them.
LOGIN, AUTHORIZATION = "ann:p%40ss", "Proxy-Authorization: Basic YW5uOnBAc3M="


@dataclass
class FakeProxy:
    """An HTTP proxy. `heads` records the request line and headers of each connection's first request."""

    heads: list[str] = field(default_factory=list)
    refuses: bool = False

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            head = await reader.readuntil(b"\r\n\r\n")
            self.heads.append(head.decode())
            method, target, _ = head.decode().split(" ", 2)
            if self.refuses or AUTHORIZATION not in head.decode():
                writer.write(b"HTTP/1.1 407 Who are you\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
                return
            port = urlsplit(f"//{target}" if method == "CONNECT" else target).port
            answers, asks = await asyncio.open_connection("127.0.0.1", port)
            if method == "CONNECT":
                writer.write(b"HTTP/1.0 200 Connection established\r\n\r\n")
            else:
                asks.write(head)
            await asyncio.gather(copy_stream(reader, asks), copy_stream(answers, writer))


@asynccontextmanager
async def a_proxy(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[FakeProxy]:
    """Start a proxy and set the environment variables that send all requests through it."""
    proxy = FakeProxy()
    async with asyncio.TaskGroup() as group:
        server = await asyncio.start_server(lambda *ends: group.create_task(proxy.serve(*ends)), "127.0.0.1", 0)
        for scheme in ("http", "https"):
            monkeypatch.setenv(f"{scheme}_proxy", f"http://{LOGIN}@127.0.0.1:{server.sockets[0].getsockname()[1]}")
        monkeypatch.setenv("no_proxy", "")
        with closing(server):
            yield proxy


async def copy_stream(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer), suppress(ConnectionError):
        while piece := await reader.read(65536):
            writer.write(piece)
