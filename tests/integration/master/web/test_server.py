"""Tests of races in the master's HTTP server when it shuts down or closes an idle connection.

A connection or request that arrives at that moment must be closed cleanly.
"""

import asyncio
import socket
import ssl
from contextlib import suppress
from pathlib import Path

import pytest
from aiohttp import web

from pistage.config.services import MasterConfig
from pistage.core import limits
from pistage.master.secrets.cluster_key import make_key_file
from pistage.master.tls.certificates import MasterCertificates
from pistage.master.web.http import read_body
from pistage.master.web.server import PortTls, listening
from tests.support.virtual_time import CLOCK


@pytest.fixture
def certificates(tmp_path: Path) -> MasterCertificates:
    make_key_file(tmp_path / "key")
    return MasterCertificates(MasterConfig(cluster_key_file=tmp_path / "key", tls="on"), "https://127.0.0.1")


@pytest.mark.usefixtures("unpatched_accept")
@pytest.mark.parametrize("turns", range(5))
async def test_connection_made_during_shutdown_is_closed(turns: int) -> None:
    """This must hold at every stage of accepting the connection; otherwise the client would wait for a response."""
    async with listening([], (), "127.0.0.1", 0) as port:
        client = socket.create_connection(("127.0.0.1", port))
        for _ in range(turns):
            await asyncio.sleep(0)
    client.setblocking(False)
    with client:
        async with asyncio.timeout(60):
            with suppress(ConnectionResetError):  # the connection was never accepted
                assert await asyncio.get_running_loop().sock_recv(client, 1) == b""


@pytest.mark.parametrize("turns", [0, 1, 2, 3, 5, 20])
async def test_unfinished_tls_handshake_does_not_block_shutdown(
    turns: int, certificates: MasterCertificates, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pistage.master.web.mixed_server._HANDSHAKE_S", 3600.0)
    tls = PortTls(context=certificates.server, takes_plain=False)
    async with asyncio.timeout(8):
        async with listening([], (), "127.0.0.1", 0, tls) as port:
            client = socket.create_connection(("127.0.0.1", port))
            client.send(b"\x16")
            for _ in range(turns):
                await asyncio.sleep(0)
        client.setblocking(False)
        with client, suppress(ConnectionResetError):
            assert await asyncio.get_running_loop().sock_recv(client, 1) == b""


async def test_request_racing_the_idle_timeout_is_not_started(certificates: MasterCertificates) -> None:
    async def echo(request: web.Request) -> web.Response:
        begun.append(request.path)
        return web.Response(body=await read_body(request))

    begun, tls = [], PortTls(context=certificates.server, takes_plain=False)
    trusting = ssl.create_default_context()
    trusting.check_hostname, trusting.verify_mode = False, ssl.CERT_NONE
    async with listening([("POST", "/{name}", echo)], (), "127.0.0.1", 0, tls) as port, asyncio.timeout(60):
        reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=trusting)
        writer.write(b"POST /first HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\n\r\n")
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"POST /late HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\nhalf")
        CLOCK.jump(limits.REQUEST_HEADER_TIMEOUT_S)  # as after SIGSTOP
        with suppress(ConnectionError, ssl.SSLError):
            assert await reader.read() == b""
        writer.close()
    assert begun == ["/first"]
