"""Tests of requests to a Git server whose pooled connections were dropped without notice."""

import asyncio
import ctypes
import socket
import struct
import sys
from collections.abc import AsyncIterator
from contextlib import aclosing

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from pistage.git import connections, smart_http
from pistage.git.probe import GitAnswer, probe_git
from pistage.git.tag_list import fetch_tag_list
from pistage.master.repositories.forges.http import forge_session
from pistage.master.repositories.listing import HeadLister
from pistage.wire.git import GitRemote

pytestmark = pytest.mark.real_clock("waits for the kernel")

SO_ATTACH_FILTER = 26


class DroppingServer:
    """Answers as a Git server without refs, except on the connections that `drop_connections_of` has opened."""

    def __init__(self) -> None:
        self.url = ""
        self.is_silent = False  # otherwise a request on a dropped connection is answered with a reset
        self.delay_s = 0.0
        self.dropped: set[asyncio.Transport] = set()
        self.methods: list[str] = []
        self.is_over = asyncio.Event()
        self._meeting = asyncio.Barrier(4)

    async def drop_connections_of(self, session: aiohttp.ClientSession) -> None:
        async def open_one() -> None:
            async with session.get(f"{self.url}/open") as response:
                await response.read()

        await asyncio.gather(*(open_one() for _ in range(self._meeting.parties)))

    def discard_packets(self) -> None:
        """Make the kernel discard all packets of the dropped connections, as a NAT does."""
        keep_nothing = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0))
        program = struct.pack("HP", 1, ctypes.addressof(keep_nothing))
        for transport in self.dropped:
            transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, program)

    async def answer(self, request: web.Request) -> web.Response:
        if request.path == "/open":
            await self._meeting.wait()
            self.dropped.add(request.transport)
            return web.Response()
        self.methods.append(request.method)
        await asyncio.sleep(self.delay_s)
        if request.transport in self.dropped and self.is_silent:
            await self.is_over.wait()
        elif request.transport in self.dropped or request.path == "/broken":
            request.transport.abort()
        kind = "result" if request.method == "POST" else "advertisement"
        return web.Response(body=b"0000", content_type=f"application/x-git-upload-pack-{kind}")


@pytest.fixture
async def server() -> AsyncIterator[DroppingServer]:
    dropping = DroppingServer()
    application = web.Application()
    application.router.add_route("*", "/{path:.*}", dropping.answer)
    async with TestServer(application) as serving:
        dropping.url = str(serving.make_url("")).rstrip("/")
        yield dropping
        dropping.is_over.set()


async def test_list_of_refs_outlasts_several_reset_connections(server: DroppingServer) -> None:
    async with forge_session() as session, aclosing(HeadLister(session.connector)) as lister:
        await server.drop_connections_of(session)
        assert await lister.fetch_listing(GitRemote(url=server.url)) == b"0000"


async def test_read_of_the_api_outlasts_reset_connections_and_a_write_is_sent_once(server: DroppingServer) -> None:
    async with forge_session() as session:
        await server.drop_connections_of(session)
        with pytest.raises(aiohttp.ClientConnectionError):
            await session.post(server.url, json={})
        async with session.get(server.url) as response:
            assert response.status == 200
    assert server.methods == ["POST", *["GET"] * 4]


async def test_failure_on_a_new_connection_is_raised(server: DroppingServer) -> None:
    async with forge_session() as session:
        with pytest.raises(aiohttp.ClientConnectionError):
            await session.get(f"{server.url}/broken")
    assert server.methods == ["GET"] * 2  # aiohttp repeats a request once


@pytest.mark.skipif(sys.platform != "linux", reason="needs socket filters and TCP_USER_TIMEOUT")
async def test_read_of_the_api_outlasts_lost_packets(server: DroppingServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "_UNACKNOWLEDGED_MS", 200)
    async with forge_session() as session, asyncio.timeout(60):
        await server.drop_connections_of(session)
        server.discard_packets()
        async with session.get(server.url) as response:
            assert response.status == 200
    assert server.methods == ["GET"]


@pytest.mark.parametrize("is_silent", [False, True])
async def test_probe_and_list_of_tags_outlast_dead_connections(
    server: DroppingServer, is_silent: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(smart_http, "_REUSED_S", 0.1)
    server.is_silent = is_silent
    remote = GitRemote(url=server.url)
    async with forge_session() as session:
        await server.drop_connections_of(session)
        assert await fetch_tag_list(remote, "a" * 40, with_default_branch=False, pool=session.connector) == b""
        assert await probe_git(remote, pool=session.connector) is GitAnswer.SERVES


async def test_slow_answer_on_a_new_connection_is_awaited(
    server: DroppingServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(smart_http, "_REUSED_S", 0.01)
    server.delay_s = 0.1
    async with forge_session() as session:
        assert await probe_git(GitRemote(url=server.url), pool=session.connector) is GitAnswer.SERVES
    assert server.methods == ["GET"]
