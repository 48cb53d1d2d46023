"""Tests of the private behavior of the aiodocker library that Pistage's Docker client relies on.

Run them before allowing a newer version of aiodocker.
"""

import asyncio
import struct
from collections.abc import AsyncIterator
from pathlib import Path

import aiodocker
import pytest

from pistage.agent.runtimes.docker.engine import aiodocker_adapter as adapter
from pistage.agent.runtimes.docker.engine import attached

UPGRADED = b"HTTP/1.1 101 UPGRADED\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n"


class PlayedEngine:
    """A fake engine on its own Unix socket that sends the responses that the test supplies."""

    def __init__(self, path: Path) -> None:
        self.docker = aiodocker.Docker(f"unix://{path}", api_version="v1.44")
        self.connections: asyncio.Queue[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = asyncio.Queue()
        self.writer: asyncio.StreamWriter | None = None

    async def answer(self, answer: bytes) -> bytes:
        """Respond to the next request and return its header."""
        self.reader, self.writer = await self.connections.get()
        head = await self.reader.readuntil(b"\r\n\r\n")
        self.writer.write(answer)
        return head


@pytest.fixture
async def engine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[PlayedEngine]:
    monkeypatch.chdir(tmp_path)  # the path of a socket must be short
    played = PlayedEngine(Path("engine.sock"))
    server = await asyncio.start_unix_server(lambda *ends: played.connections.put_nowait(ends), "engine.sock")
    async with server, played.docker:
        yield played
        assert played.writer is not None
        played.writer.close()


async def test_request_is_sent_unchanged(engine: PlayedEngine) -> None:
    async with asyncio.timeout(60), asyncio.TaskGroup() as group:
        head = group.create_task(engine.answer(b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nfirst"))
        asking = adapter.request(engine.docker, "PUT", "a/b", query={"c": "/d"}, data="body", headers={"X-E": "f"})
        async with asking as response:
            assert await response.content.readexactly(5) == b"first"
        assert await engine.reader.read() == b"body"
    assert head.result().startswith(b"PUT /v1.44/a/b?c=/d ") and b"\r\nX-E: f\r\n" in head.result()


async def test_a_refused_request_raises_with_its_status(engine: PlayedEngine) -> None:
    async with asyncio.timeout(60), asyncio.TaskGroup() as group:
        head = group.create_task(engine.answer(b"HTTP/1.1 409 Conflict\r\nContent-Length: 6\r\n\r\nin use"))
        with pytest.raises(aiodocker.DockerError) as refusal:
            async with adapter.request(engine.docker, "GET", "version", versioned=False):
                pass
    assert (refusal.value.status, refusal.value.message) == (409, "in use")
    assert head.result().startswith(b"GET /version ")


async def test_unread_stream_messages_survive_a_hang_up(engine: PlayedEngine) -> None:
    stream = adapter.attach(engine.docker, "c")
    assert adapter.transport_of(stream) is None
    async with asyncio.timeout(60):
        head, _ = await asyncio.gather(engine.answer(UPGRADED), stream.__aenter__())
        assert head.startswith(b"POST /v1.44/containers/c/attach?stream=1&stdout=1&stderr=1 ")
        transport = adapter.transport_of(stream)
        assert transport is not None and transport.get_extra_info("socket") is not None
        assert not adapter.has_messages(stream)
        assert engine.writer is not None
        engine.writer.write(b"".join(struct.pack(">BxxxL", number, 2) + b"hi" for number in (1, 2)))
        assert await stream.read_out() == adapter.Message(1, b"hi")
        assert adapter.has_messages(stream)
        adapter.hang_up(stream)
        assert await engine.reader.read() == b""
        assert await stream.read_out() == adapter.Message(2, b"hi")
    assert adapter.transport_of(stream) is None and not adapter.has_messages(stream)
    await attached.close(stream)
