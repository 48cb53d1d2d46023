"""Tests of the shutdown of the fake servers that the test suite uses.

A connection that arrives while a server stops must be closed, or its `ResourceWarning` fails an unrelated test.
"""

import asyncio
import gc
import socket
import ssl
import warnings
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

Serve = Callable[[], AbstractAsyncContextManager[int]]


@asynccontextmanager
async def a_site(*, has_tls: bool = False) -> AsyncIterator[int]:
    runner = web.AppRunner(web.Application(), shutdown_timeout=None)  # a connection that stays open hangs the test
    await runner.setup()
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER) if has_tls else None
    await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=tls).start()
    yield runner.addresses[0][1]
    await runner.cleanup()


@asynccontextmanager
async def a_test_server() -> AsyncIterator[int]:
    async with TestServer(web.Application()) as server:
        yield server.port


@asynccontextmanager
async def a_stream_server() -> AsyncIterator[int]:
    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0) as server:
        yield server.sockets[0].getsockname()[1]


def leaks_of(serve: Serve) -> list[str]:
    """Stop a server at each stage of accepting a connection, and return the warnings."""

    async def connect_and_stop(iterations: int) -> None:
        with socket.socket() as client:
            async with serve() as port:
                client.connect(("127.0.0.1", port))
                for _ in range(iterations):
                    await asyncio.sleep(0)

    gc.collect()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for iterations in range(6):
            with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
                runner.run(connect_and_stop(iterations))
        gc.collect()
    return [str(warning.message) for warning in caught]


@pytest.mark.parametrize("serve", [a_site, partial(a_site, has_tls=True), a_test_server, a_stream_server])
def test_stopping_during_accept_leaks_no_socket(serve: Serve) -> None:
    assert leaks_of(serve) == []
