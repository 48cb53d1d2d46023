"""The links of the benchmarks carry all bytes in order, count them, and charge their round trips."""

import asyncio
import importlib
import random
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from tests.support.ports import free_port

pytestmark = pytest.mark.real_clock("the links run in a thread with its own event loop")


@pytest.fixture
def network(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "scripts")
    with closing(importlib.import_module("benches.links").Network()) as opened:
        yield opened


@pytest.fixture
async def echo_port() -> AsyncIterator[int]:
    """Start a server that answers with the whole request, once the client has finished sending."""

    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            writer.write(await reader.read())
            await writer.drain()

    port = free_port()
    async with await asyncio.start_server(echo, "127.0.0.1", port):
        yield port


async def exchange(port: int, content: bytes) -> bytes:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    with closing(writer):
        writer.write(content)
        writer.write_eof()
        return await reader.read()


async def test_a_link_carries_and_counts_only_its_own_bytes(network: Any, echo_port: int) -> None:
    used = network.link_to(echo_port)
    other = network.link_to(echo_port)
    content = random.Random(1).randbytes(3_000_000)
    with network.delayed(10):
        assert await exchange(used.port, content) == content
    assert await exchange(used.port, b"again") == b"again"
    assert (used.connections, used.sent_bytes) == (2, 3_000_005)
    assert (other.connections, other.sent_bytes) == (0, 0)


async def test_a_request_on_a_new_connection_takes_at_least_three_round_trips(network: Any, echo_port: int) -> None:
    link = network.link_to(echo_port)
    with network.delayed(30):
        started = time.monotonic()
        await exchange(link.port, b"hello")
        assert time.monotonic() - started >= 0.09


async def test_a_link_to_a_closed_port_hangs_up(network: Any) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", network.link_to(free_port()).port)
    with closing(writer):
        assert await reader.read() == b""
