"""Proxies that count the round trips which a piece of work needs in sequence, by the order of events and not by time.

A request that depends on an answer arrives after that answer has left. So the longest chain of requests, each of which
arrived after the previous one was answered, is never shorter than the work's critical path, on any machine.

The chain is too long if an answer leaves before an independent request has arrived. The proxies prevent that by holding
each answer. A busy machine needs a longer `hold_s`, but no value can make the count too low.
"""

from __future__ import annotations

import asyncio
import itertools
import re
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial

import aiohttp
from aiohttp import web
from multidict import CIMultiDict
from yarl import URL

from pistage import wire
from pistage.core.attempt_events import Accepted, Finished

HANDSHAKE_ROUND_TRIPS = 2  # for TCP and TLS 1.3, although the servers speak plain HTTP
_HOP_HEADERS = ("connection", "expect", "keep-alive", "transfer-encoding")
_Socket = web.WebSocketResponse | aiohttp.ClientWebSocketResponse


@dataclass(frozen=True, kw_only=True)
class Exchange:
    """A request with its answer, or one message of an agent's session. `began` and `ended` number the events."""

    link: str
    subject: str
    round_trips: float
    began: int
    ended: int


class CountedNetwork:
    """The links between some clients and servers. `exchanges` records what has passed them."""

    def __init__(self, stack: AsyncExitStack, client: aiohttp.ClientSession) -> None:
        self.hold_s = 0.0  # for each round trip
        self.exchanges: list[Exchange] = []
        self.under_way = 0
        #: The URL of the server behind each link. It may be set after the link has been opened.
        self.servers: dict[str, str] = {}
        self._stack = stack
        self._client = client
        self._events = itertools.count()
        self._connections: set[asyncio.Transport | None] = set()

    async def open_link(self, name: str) -> str:
        """Start a proxy for the server `servers[name]`, and return its URL."""
        server = web.Server(partial(self._forward, name), auto_decompress=False, access_log=None)
        runner = web.ServerRunner(server, shutdown_timeout=0.1)
        await runner.setup()
        self._stack.push_async_callback(runner.cleanup)
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        return f"http://127.0.0.1:{runner.addresses[0][1]}"

    async def _forward(self, link: str, request: web.BaseRequest) -> web.StreamResponse:
        url = URL(self.servers[link] + request.raw_path, encoded=True)
        if request.headers.get("Upgrade", "").lower() == "websocket":
            return await self._forward_session(link, request, url)
        round_trips = 1
        subject = f"{request.method} {re.sub('[0-9a-f]{32,}', '…', request.path)}"
        if request.transport not in self._connections:
            self._connections.add(request.transport)
            round_trips += HANDSHAKE_ROUND_TRIPS
            subject += ", on a new connection"
        async with self._counted(link, subject, round_trips):
            body = await request.read()
            async with self._client.request(
                request.method, url, data=body or None, headers=_end_to_end(request.headers), allow_redirects=False
            ) as answer:
                return web.Response(status=answer.status, body=await answer.read(), headers=_end_to_end(answer.headers))

    async def _forward_session(self, link: str, request: web.BaseRequest, url: URL) -> web.StreamResponse:
        headers = {name: value for name, value in _end_to_end(request.headers).items() if not name.startswith("Sec-")}
        near = web.WebSocketResponse()
        acceptances: set[int] = set()  # the numbers of the session's reports that have an `Accepted` event
        async with self._client.ws_connect(url, headers=headers) as far, asyncio.TaskGroup() as group:
            await near.prepare(request)
            group.create_task(self._relay(link, near, far, acceptances))
            group.create_task(self._relay(link, far, near, acceptances))
        return near

    async def _relay(self, link: str, source: _Socket, sink: _Socket, acceptances: set[int]) -> None:
        async for frame in source:
            message = wire.unpack_message(frame.data)
            if isinstance(message, wire.EventReport) and any(isinstance(one, Accepted) for one in message.events):
                acceptances.add(message.number)
            if _is_awaited(message, acceptances):
                async with self._counted(link, f"session: {type(message).__name__}", 0.5):
                    pass
            try:
                await sink.send_bytes(frame.data)
            except ConnectionError:
                break
        await sink.close()

    @asynccontextmanager
    async def _counted(self, link: str, subject: str, round_trips: float) -> AsyncIterator[None]:
        began = next(self._events)
        self.under_way += 1
        try:
            yield
            await asyncio.sleep(self.hold_s * round_trips)
        finally:
            self.under_way -= 1
            ended = next(self._events)
            exchange = Exchange(link=link, subject=subject, round_trips=round_trips, began=began, ended=ended)
            self.exchanges.append(exchange)


@asynccontextmanager
async def a_counted_network() -> AsyncIterator[CountedNetwork]:
    client = aiohttp.ClientSession(
        auto_decompress=False,
        connector=aiohttp.TCPConnector(force_close=True),
        cookie_jar=aiohttp.DummyCookieJar(),
        skip_auto_headers=("Accept", "Accept-Encoding", "Content-Type", "User-Agent"),
    )
    async with client, AsyncExitStack() as stack:
        yield CountedNetwork(stack, client)


def longest_chain(exchanges: Iterable[Exchange]) -> list[Exchange]:
    """Return the exchanges with the most round trips among which each began after the previous one had ended."""
    chains: list[list[Exchange]] = []
    for exchange in sorted(exchanges, key=lambda one: one.ended):
        earlier = [chain for chain in chains if chain[-1].ended < exchange.began]
        chains.append([*max(earlier, key=round_trips_of, default=[]), exchange])
    return max(chains, key=round_trips_of, default=[])


def round_trips_of(chain: Iterable[Exchange]) -> float:
    return sum(exchange.round_trips for exchange in chain)


def describe_chain(chain: list[Exchange]) -> str:
    rows = [f"{one.round_trips:4g}  {one.link:9} {one.subject}" for one in chain]
    return "\n".join([f"{round_trips_of(chain):g} round trips in sequence:", *rows])


def _end_to_end(headers: Mapping[str, str]) -> CIMultiDict[str]:
    return CIMultiDict((name, value) for name, value in headers.items() if name.lower() not in _HOP_HEADERS)


def _is_awaited(message: wire.ToMaster | wire.ToAgent, acceptances: set[int]) -> bool:
    """Return whether a run waits for a session message. It does not wait for heartbeats, progress or cleanup."""
    if isinstance(message, wire.EventReport):
        return any(isinstance(event, Accepted | Finished) for event in message.events)
    if isinstance(message, wire.Reported):
        return message.number in acceptances  # an attempt's first step waits for it
    return not isinstance(message, wire.AgentHeartbeat | wire.HeartbeatAck | wire.Release)
