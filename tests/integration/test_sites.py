"""Tests of the shutdown of the fake HTTP servers that the test suite uses.

Their base class, `DrainingSite`, must close connections that arrive while it stops.
"""

import asyncio
import gc
import socket
import ssl
import warnings

import pytest
from aiohttp import web

from tests.support.draining_site import DrainingSite


@pytest.mark.parametrize("has_tls", [False, True])
@pytest.mark.parametrize("iterations", range(5))
def test_stopping_during_accept_leaks_no_socket(iterations: int, has_tls: bool) -> None:
    async def connect_and_stop() -> None:
        runner = web.AppRunner(web.Application(), shutdown_timeout=0.1)
        await runner.setup()
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER) if has_tls else None
        await DrainingSite(runner, "127.0.0.1", 0, ssl_context=tls).start()
        with socket.create_connection(runner.addresses[0]):
            for _ in range(iterations):
                await asyncio.sleep(0)
            await runner.cleanup()

    gc.collect()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
            runner.run(connect_and_stop())
        gc.collect()
    assert [str(warning.message) for warning in caught] == []
