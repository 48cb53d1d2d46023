"""Tests of the CLI's socket-based network layer against raw servers: addresses, certificates, connection reuse and
threads.
"""

import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
import trustme

from pistage.client import Client
from pistage.client.blocking import run_blocking
from pistage.client.sockets import SocketNetwork
from pistage.client.workers import SendResult, Workers
from pistage.errors import PistageError

Serve = Callable[..., int]


@pytest.fixture
def serve() -> Iterator[Serve]:
    """Yield a function that starts a server and returns its port.

    On each connection, the server sends the given responses in order, one per request, and then closes it.
    """
    with ExitStack() as stack:

        def start(*answers: bytes, context: ssl.SSLContext | None = None, host: str = "127.0.0.1") -> int:
            family = socket.AF_INET6 if ":" in host else socket.AF_INET
            listener = stack.enter_context(socket.create_server((host, 0), family=family))

            def answer() -> None:
                while True:
                    try:
                        taken, _ = listener.accept()
                    except OSError:  # the test is over
                        return
                    with suppress(OSError), taken if context is None else context.wrap_socket(taken, True) as made:
                        for one in answers:
                            if made.recv(65536):
                                made.sendall(one)

            thread = threading.Thread(target=answer, daemon=True)
            thread.start()
            stack.callback(thread.join, 5)
            stack.callback(listener.shutdown, socket.SHUT_RDWR)
            return int(listener.getsockname()[1])

        yield start


def answer(body: str) -> bytes:
    return f"HTTP/1.1 200 OK\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()


def client_of(url: str, **given: float) -> Client:
    return Client([url], network=SocketNetwork(), first_patience_s=given.get("first_patience_s", 0.0))


def fetched(client: Client, times: int = 1) -> list[dict[str, object]]:
    async def fetch() -> list[dict[str, object]]:
        async with client:
            return [await client.fetch_cluster() for _ in range(times)]

    return run_blocking(fetch())


def test_connection_is_reused_until_the_server_closes_it(serve: Serve) -> None:
    port = serve(answer('{"place": 1}'), answer('{"place": 2}'))
    said = fetched(client_of(f"http://127.0.0.1:{port}"), times=5)
    assert [one["place"] for one in said] == [1, 2, 1, 2, 1]


def test_unresponsive_address_does_not_delay_the_connection(serve: Serve, monkeypatch: pytest.MonkeyPatch) -> None:
    """The name also resolves to an address that drops packets and to an address where nothing listens."""
    port = serve(answer("{}"))
    found = socket.getaddrinfo("127.0.0.1", port, type=socket.SOCK_STREAM)
    with socket.create_server(("127.0.0.1", 0), backlog=0) as full, ExitStack() as stack:
        silent = full.getsockname()
        for _ in range(3):  # fill the accept queue, so that the next connection gets no response
            waiting = stack.enter_context(socket.socket())
            waiting.setblocking(False)
            waiting.connect_ex(silent)
        with socket.socket() as bound:
            bound.bind(("127.0.0.1", 0))
            others = [(*found[0][:4], address) for address in (bound.getsockname(), silent)]
            monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: [*others, *found])
            monkeypatch.setattr("pistage.client.sockets.CONNECT_S", 240.0)
            begun = time.monotonic()
            assert fetched(client_of(f"http://masters.test:{port}")) == [{}]
    assert time.monotonic() - begun < 200.0, "less than one connection may take"


def test_a_certificate_is_checked(serve: Serve, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    authority, context = trustme.CA(), ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    authority.issue_cert("localhost").configure_cert(context)
    port = serve(answer('{"node": "a"}'), context=context)
    with pytest.raises(PistageError, match=r"the certificate of localhost is not trusted: .*certificate"):
        fetched(client_of(f"https://localhost:{port}"))
    authority.cert_pem.write_to_path(str(tmp_path / "ca.pem"))
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
    assert fetched(client_of(f"https://localhost:{port}")) == [{"node": "a"}]


def test_connection_failure_states_its_cause(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        with pytest.raises(PistageError, match="connection refused"):
            fetched(client_of(f"http://127.0.0.1:{bound.getsockname()[1]}"))

    def unknown(*_: object, **__: object) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "not known")

    monkeypatch.setattr(socket, "getaddrinfo", unknown)
    with pytest.raises(PistageError, match=r"the name masters\.test is not known"):
        fetched(client_of("http://masters.test"))


def test_blocked_workers_stop_when_their_with_block_exits(serve: Serve) -> None:
    """One worker waits for a response, one sleeps, and one sends more results than are consumed."""
    port = serve(b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n{")
    before = threading.active_count()

    async def ask(client: Client, _: SendResult) -> None:
        await client.fetch_cluster()

    async def sleep(client: Client, _: SendResult) -> None:
        await client.pause(600)

    async def tell(_: Client, tell: SendResult) -> None:
        while True:
            tell("more")

    async def work() -> None:
        async with client_of(f"http://127.0.0.1:{port}") as client:
            with Workers(client) as workers:
                workers.start(ask)
                workers.start(sleep)
                for told in workers.told_until(workers.start(tell)):
                    assert told == "more"
                    break

    run_blocking(work())
    assert threading.active_count() <= before
