"""Tests of the gateway's tunnel, with the real supervisor on this machine's loopback."""

import asyncio
import socket
import struct
from collections.abc import AsyncIterator
from random import Random

import pytest

from pistage.agent.runtimes import supervisor
from pistage.agent.runtimes.gateway.tunnel import PortTunnel
from pistage.agent.runtimes.supervisor.socket_pipes import SocketPipes
from pistage.background import running
from tests.support.ports import free_port


async def reverse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    writer.write((await reader.read())[::-1])
    writer.close()


def reversing() -> asyncio.Protocol:
    return asyncio.StreamReaderProtocol(asyncio.StreamReader(), reverse)


@pytest.fixture
async def port() -> AsyncIterator[int]:
    """Yield a port whose server returns all received bytes in reverse once the client half-closes."""
    ours, theirs = socket.socketpair()
    ours.setblocking(False)
    with ours:
        with theirs:
            process = await asyncio.create_subprocess_exec(
                supervisor.of_this_machine(), "tunnel", stdin=theirs.fileno(), stdout=theirs.fileno()
            )
        tunnel = PortTunnel(SocketPipes(ours), {(port := free_port()): reversing})
        async with running(tunnel.run()):
            assert await tunnel.listen(port)
            with socket.create_server(("127.0.0.1", 0)) as busy:
                assert not await tunnel.listen(busy.getsockname()[1])
            yield port
    assert await process.wait() == 0


async def send(port: int, sent: bytes) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(sent)
    writer.write_eof()
    return reader, writer


async def answer_of(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> bytes:
    answer = await reader.read()
    writer.close()
    await writer.wait_closed()
    return answer


async def test_more_connections_than_slots_are_relayed_completely(port: int) -> None:
    async def exchange(sent: bytes) -> bytes:
        return await answer_of(*await send(port, sent))

    sent = [Random(size).randbytes(size) for size in (*range(70), 524_288, 524_289, 3_000_000)]
    assert await asyncio.gather(*map(exchange, sent)) == [one[::-1] for one in sent]


async def test_a_client_that_does_not_read_blocks_no_other(port: int) -> None:
    large = Random(1).randbytes(20_000_000)
    reader, writer = await send(port, large)
    first = await reader.readexactly(1)
    assert await answer_of(*await send(port, b"ab")) == b"ba"
    assert first + await answer_of(reader, writer) == large[::-1]


def frame(kind: bytes, number: int, value: int) -> bytes:
    return struct.pack(">cBL", kind, number, value)


@pytest.mark.parametrize(
    "frames",
    [
        b"not a frame",
        frame(b"O", 0, 22),
        frame(b"O", 64, 80),
        frame(b"O", 0, 80) * 2,
        frame(b"D", 0, 2**31),
        frame(b"L", 1, 22),
        frame(b"O", 0, 80) + (frame(b"D", 0, 1) + b"x") * 3,
    ],
    ids=["text", "other port", "no slot", "slot in use", "huge chunk", "unasked port", "no flow control"],
)
async def test_invalid_frames_end_the_tunnel(frames: bytes) -> None:
    ours, theirs = socket.socketpair()
    ours.setblocking(False)
    with ours, theirs:
        theirs.sendall(frames)
        async with asyncio.timeout(120):
            await PortTunnel(SocketPipes(ours), {80: asyncio.Protocol}).run()
        assert theirs.send(b"x") == 1, "the container's end is still open"
