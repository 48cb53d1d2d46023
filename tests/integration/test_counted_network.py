"""Tests of the proxies that count round trips, with clients whose critical path is known."""

import asyncio

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from tests.support.e2e.round_trips import a_counted_network, longest_chain, round_trips_of


@pytest.mark.parametrize(
    ("rounds", "round_trips"),
    [([1], 3), ([1, 1, 1], 5), ([3], 3), ([3, 3], 4), ([1, 2], 6)],
    ids=["new connection", "in sequence", "together", "kept connections", "one more connection"],
)
async def test_count_is_that_of_the_critical_path(rounds: list[int], round_trips: int) -> None:
    async def answer(request: web.BaseRequest) -> web.Response:
        return web.Response(body=await request.read())

    async def ask() -> None:
        async with client.post(url, data=b"echo") as response:
            assert await response.read() == b"echo"

    async with RawTestServer(answer) as server, a_counted_network() as network, aiohttp.ClientSession() as client:
        url = await network.open_link("echo")
        network.servers["echo"] = f"http://127.0.0.1:{server.port}"
        network.hold_s = 1.0
        for requests in rounds:
            await asyncio.gather(*(ask() for _ in range(requests)))
    assert round_trips_of(longest_chain(network.exchanges)) == round_trips
