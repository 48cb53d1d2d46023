"""Tests of what the suite counts as a leaked TLS connection when an event loop ends."""

import asyncio
import gc
import socket
import ssl
import warnings
from concurrent.futures import ThreadPoolExecutor

import pytest
import trustme


@pytest.mark.parametrize("is_closed", [True, False])
def test_tls_connection_to_a_silent_peer_leaks_only_if_nobody_closed_it(is_closed: bool) -> None:
    authority = trustme.CA()
    server_tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(server_tls)
    client_tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    authority.configure_trust(client_tls)

    async def connect(port: int) -> None:
        transport, _ = await asyncio.get_running_loop().create_connection(
            asyncio.Protocol, "127.0.0.1", port, ssl=client_tls
        )
        if is_closed:
            transport.close()

    gc.collect()  # so that no leak of an earlier test is recorded below
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        ThreadPoolExecutor() as threads,
        warnings.catch_warnings(record=True, action="always", category=ResourceWarning) as leaks,
    ):
        listener.settimeout(60)
        peer = threads.submit(lambda: server_tls.wrap_socket(listener.accept()[0], server_side=True))
        asyncio.run(connect(listener.getsockname()[1]))
        peer.result().close()
        gc.collect()
    assert bool(leaks) != is_closed, [str(leak.message) for leak in leaks]
