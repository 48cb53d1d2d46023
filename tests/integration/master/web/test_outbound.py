"""Outbound requests to user-supplied URLs, against local servers and a fake resolver: SSRF protection, and handling of
hostile responses.
"""

import asyncio
import gzip
import os
import ssl
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import trustme
from aiohttp import web

from pistage.core import limits
from pistage.core.notices import NoticeState
from pistage.core.ssrf import AddressRules
from pistage.master.web import outbound as module
from pistage.master.web.outbound import OutboundHttp, PostResult
from tests.support.fake_proxy import a_proxy
from tests.support.master.fake_receiver import FakeReceiver, a_receiver

LOOPBACK = AddressRules.of(["127.0.0.0/8"])
NAME = "hooks.example"


class Names:
    """A fake DNS resolver that returns `answers` in order, and then repeats the last one."""

    def __init__(self, *answers: Sequence[str]) -> None:
        self.answers = list(answers)
        self.asked: list[str] = []

    async def look_up(self, host: str) -> Sequence[str]:
        self.asked.append(host)
        return self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]


@asynccontextmanager
async def outward(
    rules: AddressRules = LOOPBACK, lookup: Callable[[str], Awaitable[Sequence[str]]] | None = None
) -> AsyncIterator[Callable[..., Awaitable[PostResult]]]:
    made = OutboundHttp(rules, lookup=lookup)

    async def post(url: str, headers: dict[str, str] | None = None) -> PostResult:
        return await made.post(url, b"{}", headers or {})

    try:
        yield post
    finally:
        await made.close()


def named(receiver: FakeReceiver, name: str = NAME) -> str:
    """Return the URL of `receiver` with the host name `name`."""
    return f"http://{name}:{receiver.url.rpartition(':')[2]}/x"


async def test_connection_uses_the_checked_address_without_resolving_again() -> None:
    names = Names(["127.0.0.1"], ["169.254.169.254"])  # a second lookup would return the forbidden address
    async with a_receiver() as receiver, outward(lookup=names.look_up) as post:
        assert (await post(named(receiver))).verdict is NoticeState.DELIVERED
        assert names.asked == [NAME]
        assert receiver.got[0].headers["Host"] == named(receiver).split("/")[2]


async def test_a_host_that_later_resolves_to_a_forbidden_address_is_refused() -> None:
    names = Names(["127.0.0.1"], ["10.0.0.1"])
    async with a_receiver() as receiver, outward(lookup=names.look_up) as post:
        assert (await post(named(receiver))).verdict is NoticeState.DELIVERED
        again = await post(named(receiver))
        assert again.verdict is NoticeState.GIVEN_UP and "a private address, which is refused" in again.reason
        assert "10.0.0.1" not in again.reason and len(receiver.got) == 1


@pytest.mark.parametrize(
    "addresses",
    [
        ["127.0.0.1", "169.254.169.254"],
        ["8.8.8.8", "10.0.0.1"],
        ["::1"],
        ["::ffff:169.254.169.254"],
        ["fe80::1%lo"],
        ["0.0.0.0"],
        ["127.0.0.1", "fd00::1"],
    ],
)
async def test_a_host_with_one_forbidden_address_is_refused(addresses: list[str]) -> None:
    async with a_receiver() as receiver, outward(lookup=Names(addresses).look_up) as post:
        tried = await post(named(receiver))
        assert (tried.verdict, tried.status) == (NoticeState.GIVEN_UP, None)
        assert "notice_allow" in tried.reason and receiver.got == []


@pytest.mark.parametrize(
    "host",
    [
        "169.254.169.254",
        "10.0.0.1",
        "[::1]",
        "[::ffff:127.0.0.1]",
        "2130706433",
        "127.1",
        "0x7f.0.0.1",
        "0177.0.0.1",
        "0",
        "[fe80::1]",
        "255.255.255.255",
    ],
)
async def test_forbidden_ip_literal_is_rejected_without_a_dns_lookup(host: str) -> None:
    names = Names(["127.0.0.1"])
    async with outward(AddressRules(), names.look_up) as post:
        tried = await post(f"http://{host}:1/")
        assert (tried.verdict, names.asked) == (NoticeState.GIVEN_UP, [])


async def test_the_socket_refuses_a_forbidden_address_that_passed_the_resolver(monkeypatch: pytest.MonkeyPatch) -> None:
    async def unchecked(self: Any, host: str, port: int = 0, family: int = 0) -> list[dict[str, Any]]:
        return [{"hostname": host, "host": "127.0.0.1", "port": port, "family": family, "proto": 0, "flags": 0}]

    monkeypatch.setattr(module._CheckedResolver, "resolve", unchecked)
    async with a_receiver() as receiver, outward(AddressRules()) as post:
        assert (await post(named(receiver))).reason == "the connection to its host failed"
        assert receiver.got == []


@pytest.mark.parametrize("status", [301, 302, 303, 307, 308])
async def test_redirects_are_not_followed(status: int) -> None:
    async with a_receiver() as other:
        headers = {"Location": other.url}
        async with a_receiver(statuses=[status], headers=headers) as receiver, outward() as post:
            tried = await post(receiver.url)
            assert (tried.verdict, tried.status) == (NoticeState.GIVEN_UP, status)
            assert tried.reason == f"it answered {status}, and redirects are not followed"
            assert other.got == []


@pytest.mark.parametrize("scheme", ["http", "https"])
async def test_proxy_gets_the_checked_address_instead_of_the_name(scheme: str, monkeypatch: pytest.MonkeyPatch) -> None:
    authority, tls = trustme.CA(), ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    authority.issue_cert(NAME).configure_cert(tls)
    trusting = ssl.create_default_context(cadata=authority.cert_pem.bytes().decode())
    monkeypatch.setattr(module, "system_tls_context", lambda: trusting)
    names = Names(["127.0.0.2"], ["10.0.0.1"])
    async with a_proxy(monkeypatch) as proxy, a_receiver(tls=tls if scheme == "https" else None) as receiver:
        url = named(receiver).replace("http", scheme, 1)
        async with outward(lookup=names.look_up) as post:
            assert (await post(url)).verdict is NoticeState.DELIVERED
            assert "resolves to a private address" in (await post(url)).reason
    (head,), (got,) = proxy.heads, receiver.got
    assert "127.0.0.2:" in head.splitlines()[0] and got.headers["Host"] == url.split("/")[2]
    assert scheme == "http" or "Proxy-Authorization" not in got.headers


@pytest.mark.parametrize("proxy_resolves", [True, False])
async def test_proxy_resolves_names_only_if_configured(proxy_resolves: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    made = OutboundHttp(AddressRules(), lookup=Names([]).look_up, proxy_resolves=proxy_resolves)
    async with a_proxy(monkeypatch) as proxy, a_receiver() as receiver:
        result = await made.post(named(receiver), b"{}", {})
        await made.close()
    if proxy_resolves:
        assert result.verdict is NoticeState.DELIVERED and proxy.heads[0].startswith(f"POST {named(receiver)} ")
    else:
        assert "set notice_proxy_resolves" in result.reason and not proxy.heads


async def test_proxy_that_resolves_opens_no_other_way_around_the_check(monkeypatch: pytest.MonkeyPatch) -> None:
    made = OutboundHttp(AddressRules(), lookup=Names(["127.0.0.1"]).look_up, proxy_resolves=True)
    async with a_proxy(monkeypatch) as proxy, a_receiver(statuses=[307], headers={"Location": "/y"}) as receiver:
        monkeypatch.setenv("no_proxy", "direct.example")
        for host in ("127.0.0.2", "127.1", "[::ffff:127.0.0.1]", "localhost", "a.LOCALHOST.", "direct.example"):
            assert (await made.post(named(receiver, host), b"{}", {})).verdict is NoticeState.GIVEN_UP, host
        assert not proxy.heads and not receiver.got
        assert "redirects are not followed" in (await made.post(named(receiver), b"{}", {})).reason
        await made.close()
    assert len(receiver.got) == 1


async def test_name_of_the_master_itself_is_not_sent_to_the_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    lookup = Names(["127.0.0.1"]).look_up
    async with a_proxy(monkeypatch) as proxy, a_receiver() as receiver, outward(lookup=lookup) as post:
        assert (await post(named(receiver))).verdict is NoticeState.DELIVERED
    assert not proxy.heads


async def test_proxy_failures_are_retried_and_named_without_the_password(monkeypatch: pytest.MonkeyPatch) -> None:
    async with outward() as post:
        async with a_proxy(monkeypatch) as proxy:
            proxy.refuses = True
            results = [await post("https://127.0.0.2:1/x")]
        results.append(await post("https://127.0.0.2:1/x"))
        monkeypatch.setenv("https_proxy", "socks5://ann:secret@127.0.0.1:1")
        results.append(await post("https://127.0.0.2:1/x"))
    assert {result.verdict for result in results} == {NoticeState.WAITING}
    assert [result.reason for result in results] == [
        "the proxy answered 407",
        "the connection to the proxy failed",
        "the master's HTTPS_PROXY: expected http://[USER:PASSWORD@]HOST:PORT",
    ]


async def test_connections_and_cookies_are_not_reused() -> None:
    lookup = Names(["127.0.0.1"]).look_up
    async with a_receiver(headers={"Set-Cookie": "a=b"}) as receiver, outward(lookup=lookup) as post:
        for _ in range(2):
            await post(named(receiver))  # cookies from a bare IP address would be ignored anyway
        assert len(receiver.got) == 2
        assert all("Cookie" not in got.headers and got.headers["Connection"] == "close" for got in receiver.got)


@asynccontextmanager
async def a_server(answer: bytes) -> AsyncIterator[tuple[str, list[bytes]]]:
    """Run a raw TCP server that reads once, sends `answer` and disconnects. Yield its address and the received data."""
    came: list[bytes] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        came.append(await reader.read(4096))
        writer.write(answer)
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    try:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}", came
    finally:
        server.close()
        await server.wait_closed()


@pytest.mark.parametrize(
    "answer",
    [
        b"",
        b"SSH-2.0-OpenSSH_9\r\n",
        b"HTTP/1.1 200",
        b"HTTP/1.1 20x no\r\n\r\n",
        b"\x00" * 100,
        b"HTTP/1.1 200 OK\r\nA: " + b"a" * 100_000,
        b"HTTP/1.1 200 OK\r\n" + b"A: b\r\n" * 50_000,
    ],
)
async def test_non_http_response_is_retried_without_being_quoted(answer: bytes) -> None:
    async with a_server(answer) as (place, _), outward() as post:
        tried = await post(f"http://{place}/")
        assert (tried.verdict, tried.status) == (NoticeState.WAITING, None)
        assert tried.reason == "the connection broke, or the response was not HTTP"


async def test_tls_uses_the_host_name_and_not_the_address() -> None:
    async with a_server(b"not TLS at all") as (place, came), outward(lookup=Names(["127.0.0.1"]).look_up) as post:
        tried = await post(f"https://{NAME}:{place.rpartition(':')[2]}/")
        assert NAME.encode() in came[0] and b"127.0.0.1" not in came[0]
        assert (tried.verdict, tried.reason) == (NoticeState.WAITING, "TLS verification of its host failed")


async def test_network_failures_are_retried() -> None:
    async def unknown(host: str) -> Sequence[str]:
        raise OSError("no such name: secret.internal")

    async def nothing(host: str) -> Sequence[str]:
        return []

    async with a_server(b"") as (place, _):
        pass  # the port is closed afterwards
    async with outward() as post:
        assert (await post(f"http://{place}/")).reason == "the connection to its host failed"
    for lookup in (unknown, nothing):
        async with outward(lookup=lookup) as post:
            tried = await post(f"http://{NAME}/")
            assert (tried.verdict, tried.reason) == (NoticeState.WAITING, "its host name could not be resolved")


async def test_a_silent_name_server_does_not_outlast_the_request_timeout() -> None:

    async def silent(host: str) -> Sequence[str]:
        await asyncio.Event().wait()
        return []

    async with outward(lookup=silent) as post:
        tried = await post(f"http://{NAME}/")
        assert tried.verdict is NoticeState.WAITING and tried.reason.startswith("no answer within")


@pytest.mark.parametrize(
    ("said", "asked_ms"),
    [
        ("7", 7_000),
        ("0", 0),
        ("999999999999", limits.NOTICE_RETRY_AFTER_MAX_MS),
        ("-1", None),
        ("soon", None),
        ("1.5", None),
        ("", None),
        ("٣", None),
        ("Wed, 21 Oct 2015 07:28:00 GMT", 0),
        ("1 Jan 9999999999999 0:0:0 GMT", None),
        ("1 Jan 2030 0:0:99999999999999", None),
        ("9" * 5_000, limits.NOTICE_RETRY_AFTER_MAX_MS),
    ],
)
async def test_retry_after_is_respected_within_bounds(said: str, asked_ms: int | None) -> None:
    async with a_receiver(statuses=[503], headers={"Retry-After": said}) as receiver, outward() as post:
        tried = await post(receiver.url)
        assert (tried.verdict, tried.status, tried.reason) == (NoticeState.WAITING, 503, "it answered 503")
        assert tried.retry_after_ms == asked_ms


async def test_retry_after_may_be_a_date() -> None:
    date = format_datetime(datetime.fromtimestamp(time.time(), UTC) + timedelta(seconds=600), usegmt=True)
    async with a_receiver(statuses=[429], headers={"Retry-After": date}) as receiver, outward() as post:
        tried = await post(receiver.url)
        assert tried.retry_after_ms is not None and 500_000 < tried.retry_after_ms <= 600_000


async def test_compressed_response_is_not_decompressed(monkeypatch: pytest.MonkeyPatch) -> None:
    bomb = gzip.compress(bytes(50 << 20))

    async def answer(request: web.Request) -> web.StreamResponse:
        return web.Response(body=bomb, headers={"Content-Encoding": "gzip"})

    pieces: list[bytes] = []
    whole = aiohttp.StreamReader.read

    async def noted(self: aiohttp.StreamReader, n: int = -1) -> bytes:
        pieces.append(await whole(self, n))
        return pieces[-1]

    async with a_receiver(answer=answer) as receiver, outward() as post:
        monkeypatch.setattr(aiohttp.StreamReader, "read", noted)
        assert (await post(receiver.url)).verdict is NoticeState.DELIVERED
        assert bomb[2:1000] in b"".join(pieces) and sum(map(len, pieces)) <= limits.NOTICE_ANSWER_BYTES_MAX + 2


#: A script that posts to each URL, resolving every name to loopback, and prints the results. It needs its own process
#: because the trusted CAs are read only once, from SSL_CERT_FILE.
POSTS = """
import asyncio, sys
from pistage.core.ssrf import AddressRules
from pistage.master.web.outbound import OutboundHttp

async def here(host):
    return ["127.0.0.1"]

async def main():
    outward = OutboundHttp(AddressRules.of(["127.0.0.0/8"]), lookup=here)
    for url in sys.argv[1:]:
        tried = await outward.post(url, b"{}", {})
        print(tried.verdict, tried.reason, sep=": ")
    await outward.close()

asyncio.run(main())
"""
UNPROVEN = "waiting: TLS verification of its host failed"


async def test_the_certificate_must_match_the_host_of_the_url(tmp_path: Path) -> None:
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "authority.pem")
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    authority.issue_cert(NAME).configure_cert(tls)
    async with a_receiver(tls=tls) as receiver:
        port = receiver.url.rpartition(":")[2]
        urls = [f"https://{host}:{port}/x" for host in (NAME, "other.example", "127.0.0.1")]

        async def told(**variables: str) -> list[str]:
            process = await asyncio.create_subprocess_exec(
                sys.executable, "-c", POSTS, *urls, env=os.environ | variables, stdout=asyncio.subprocess.PIPE
            )
            return (await process.communicate())[0].decode().splitlines()

        assert await told() == [UNPROVEN] * 3
        assert receiver.got == []
        assert await told(SSL_CERT_FILE=str(tmp_path / "authority.pem")) == ["delivered: ", UNPROVEN, UNPROVEN]
        assert len(receiver.got) == 1
