"""Fixtures and pytest plugins for all tests."""

import asyncio
import gc
import os
import socket
import sys
from asyncio.sslproto import SSLProtocol, SSLProtocolState
from collections.abc import Generator, Iterator
from contextlib import suppress
from typing import Any

import pytest

# Tests start hundreds of processes. Without cached bytecode, each spends half of its startup time compiling.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False
pytest.register_assert_rewrite("tests.support.agent", "tests.support.core", "tests.support.e2e", "tests.support.master")
pytest_plugins = ["tests.support.clock_plugin", "tests.support.suite.selection", "tests.support.suite.seeds"]


@pytest.fixture(autouse=True)
def modest_agents() -> Iterator[pytest.MonkeyPatch]:
    """Lower the free-space limits of in-process agents, so that they work and cache on a nearly full machine.

    Disks of up to 128 MiB are unaffected.
    """
    with pytest.MonkeyPatch.context() as patch:  # the `monkeypatch` fixture would be undone too late
        if disk_space := sys.modules.get("pistage.agent.disk_space"):
            patch.setattr(disk_space, "_MINIMUM_BYTES", 16 << 20)
            patch.setattr(disk_space, "_HEADROOM_BYTES", 64 << 20)
        yield patch


@pytest.fixture(autouse=True, scope="session")
def late_connections_are_closed() -> Iterator[None]:
    """Make every event loop close a connection whose server was closed just after accepting it.

    asyncio creates the transport one loop iteration after `accept`. If the server closes in between, the socket leaks,
    and its `ResourceWarning` fails whichever test is running at the next garbage collection. There is no public hook
    for that moment, and fake servers are started in too many ways to drain each one.
    """
    set_up = asyncio.SelectorEventLoop._accept_connection2

    async def set_up_or_close(
        loop: asyncio.AbstractEventLoop, factory: Any, accepted: socket.socket, *rest: Any, **options: Any
    ) -> None:
        servers = [one for one in rest if isinstance(one, asyncio.Server)]
        if not all(server.sockets for server in servers):
            accepted.close()
            return
        await set_up(loop, factory, accepted, *rest, **options)
        if not all(server.sockets for server in servers):  # aiohttp's shutdown would miss it, and wait for a minute
            with suppress(OSError):  # already closed
                accepted.shutdown(socket.SHUT_RDWR)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(asyncio.SelectorEventLoop, "_accept_connection2", set_up_or_close)
        yield


@pytest.fixture(autouse=True, scope="session")
def closing_tls_connections_end_with_their_loop() -> Iterator[None]:
    """Make every event loop release the TLS connections that were closed, but still wait for the peer's confirmation.

    aiohttp does not wait for that confirmation when it closes a WebSocket, such as an agent's session. If the loop ends
    first, the socket's `ResourceWarning` fails a later test. A connection that nobody has closed still warns.
    """
    close = asyncio.SelectorEventLoop.close
    closing_states = (SSLProtocolState.FLUSHING, SSLProtocolState.SHUTDOWN)

    def release_and_close(loop: Any) -> None:
        for transport in list(loop._transports.values()):
            protocol = transport.get_protocol()
            if isinstance(protocol, SSLProtocol) and protocol._state in closing_states:
                transport._call_connection_lost(None)
        close(loop)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(asyncio.SelectorEventLoop, "close", release_and_close)
        yield


@pytest.fixture(autouse=True, scope="session")
def leaked_connections_name_their_test() -> Iterator[None]:
    """Add the test that opened a connection to its `ResourceWarning`, which appears during some later test."""
    transport = asyncio.selector_events._SelectorTransport
    set_up, describe = transport.__init__, transport.__repr__

    def set_up_and_tag(self: Any, *arguments: Any, **options: Any) -> None:
        set_up(self, *arguments, **options)
        self.origin = f"{type(self.get_protocol()).__name__} of {os.environ.get('PYTEST_CURRENT_TEST')}"

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(transport, "__init__", set_up_and_tag)
        patch.setattr(transport, "__repr__", lambda self: f"{describe(self)} {getattr(self, 'origin', '')}")
        yield


@pytest.fixture
def unpatched_accept(monkeypatch: pytest.MonkeyPatch) -> None:
    """Undo `late_connections_are_closed`, to test a server that must close such connections itself."""
    monkeypatch.delattr(asyncio.SelectorEventLoop, "_accept_connection2")  # exposes the inherited method


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Pause the garbage collector while tests are collected, because nearly all new objects stay alive."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()


def pytest_collection_finish() -> None:
    """Exclude the collected tests from garbage collection, which spent a tenth of the run time scanning them."""
    gc.freeze()
    gc.set_threshold(10_000)
