"""Runs a client test with both network implementations: asyncio and blocking sockets."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from pistage.client.aio import AioNetwork
from pistage.client.blocking import run_blocking
from pistage.client.sockets import SocketNetwork, SocketResponse


class Threaded:
    """The CLI's blocking network, run in a thread so that masters on the test's event loop can respond."""

    def __init__(self, authorities: str = "") -> None:
        self.sockets = SocketNetwork(authorities)

    async def send(self, *asked: Any, **how: Any) -> ThreadedAnswer:
        return ThreadedAnswer(await asyncio.to_thread(run_blocking, self.sockets.send(*asked, **how)))

    async def sleep(self, seconds: float) -> None:
        await asyncio.to_thread(run_blocking, self.sockets.sleep(seconds))

    async def close(self) -> None:
        await self.sockets.close()


class ThreadedAnswer:
    def __init__(self, answer: SocketResponse) -> None:
        self.answer = answer
        self.status, self.reason = answer.status, answer.reason
        self.header, self.close = answer.header, answer.close

    async def read(self) -> bytes:
        return await asyncio.to_thread(run_blocking, self.answer.read())

    async def pieces(self) -> AsyncIterator[bytes]:
        pieces = self.answer.pieces()
        while (piece := await asyncio.to_thread(run_blocking, anext(pieces, None))) is not None:
            yield piece


@pytest.fixture(params=[AioNetwork, pytest.param(Threaded, marks=pytest.mark.real_clock("sleeps in a thread"))])
def each_network(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the test once with the asyncio network and once with the CLI's blocking network."""
    monkeypatch.setattr("pistage.client.transport.AioNetwork", request.param)


on_each_network = pytest.mark.usefixtures("each_network")
