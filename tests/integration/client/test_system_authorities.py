"""Tests that every kind of outgoing connection accepts a CA without the key usage extension, and still verifies."""

import asyncio
import re
import ssl
import urllib.request
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import trustme
from aiohttp import web
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from pistage.agent.session.authentication import MasterAccess
from pistage.client.aio import AioNetwork
from pistage.client.network import BrokenError
from pistage.client.sockets import SocketNetwork
from pistage.client.tls import system_tls_context
from pistage.core.ssrf import AddressRules
from pistage.errors import PistageError
from pistage.files import tls_trusting
from pistage.git.connections import pooled_session
from pistage.git.smart_http import ssl_context_of
from pistage.master.web.outbound import OutboundHttp
from tests.support.paths import ROOT

type Request = Callable[[str, Path], Awaitable[object]]


@pytest.fixture(autouse=True)
def fresh_contexts() -> Iterator[None]:
    """Forget the shared contexts, because a process reads SSL_CERT_FILE only once."""
    for cached in (system_tls_context, ssl_context_of):
        cached.cache_clear()
    yield
    for cached in (system_tls_context, ssl_context_of):
        cached.cache_clear()


def a_plain_authority() -> trustme.CA:
    """Create a CA like that of `openssl req -x509`, which has no key usage extension."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string("CN=plain")
    now = datetime.now(UTC)
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), 1, now - timedelta(days=1), now + timedelta(days=1))
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return trustme.CA.from_pem(certificate.public_bytes(pem), private)


@asynccontextmanager
async def a_server(certificate: trustme.LeafCert | None) -> AsyncIterator[tuple[str, list[str]]]:
    """Serve on loopback, with TLS if there is a certificate. Yield the URL, and the methods of the requests."""
    received: list[str] = []

    async def answer(request: web.BaseRequest) -> web.Response:
        received.append(request.method)
        return web.json_response({})

    tls = None
    if certificate is not None:
        tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        certificate.configure_cert(tls)
    runner = web.ServerRunner(web.Server(answer))
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=tls).start()
        yield f"{'https' if tls else 'http'}://127.0.0.1:{runner.addresses[0][1]}/", received
    finally:
        await runner.cleanup()


async def get(session: aiohttp.ClientSession, url: str, **options: Any) -> None:
    async with session, session.get(url, **options) as response:
        await response.read()


async def send(network: AioNetwork | SocketNetwork, url: str) -> None:
    try:
        response = await network.send("GET", url, {}, None, silence_s=10)
        response.close()
    finally:
        await network.close()


async def notify(url: str) -> None:
    outbound = OutboundHttp(AddressRules.of(["127.0.0.0/8"]))
    await outbound.post(url, b"{}", {})
    await outbound.close()


def open_with_urllib(url: str) -> None:
    urllib.request.urlopen(url, timeout=10, context=system_tls_context()).close()


REQUESTS: dict[str, Request] = {
    "agent": lambda url, _: get(MasterAccess().http(), url),
    "asyncio client": lambda url, _: send(AioNetwork(), url),
    "blocking client": lambda url, _: asyncio.to_thread(asyncio.run, send(SocketNetwork(), url)),
    "git pool": lambda url, _: get(pooled_session(), url),
    "provider": lambda url, _: get(aiohttp.ClientSession(), url, ssl=ssl_context_of("")),
    "provider's own CA": lambda url, file: get(aiohttp.ClientSession(), url, ssl=ssl_context_of(file.read_text())),
    "system's CAs": lambda url, _: get(aiohttp.ClientSession(), url, ssl=tls_trusting("")),
    "notification": lambda url, _: notify(url),
    "urllib": lambda url, _: asyncio.to_thread(open_with_urllib, url),
}


@pytest.mark.parametrize("kind", REQUESTS)
async def test_plain_ca_is_accepted_but_another_ca_or_host_is_not(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority = a_plain_authority()
    file = tmp_path / "ca.pem"
    authority.cert_pem.write_to_path(file)
    monkeypatch.setenv("SSL_CERT_FILE", str(file))
    async with a_server(authority.issue_cert("127.0.0.1")) as (url, received):
        await REQUESTS[kind](url, file)
        assert len(received) == 1
    for wrong in (a_plain_authority().issue_cert("127.0.0.1"), authority.issue_cert("other.example")):
        async with a_server(wrong) as (url, received):
            with suppress(aiohttp.ClientError, OSError, PistageError, BrokenError):
                await REQUESTS[kind](url, file)
            assert received == []


async def test_system_cas_are_loaded_once_and_only_for_tls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    authority = a_plain_authority()
    file = tmp_path / "ca.pem"
    monkeypatch.setenv("SSL_CERT_FILE", str(file))
    async with a_server(None) as (url, _):
        await get(pooled_session(), url)  # loading at this point would find no file
    authority.cert_pem.write_to_path(file)
    async with a_server(authority.issue_cert("127.0.0.1")) as (url, received):
        await get(pooled_session(), url)
        file.unlink()
        await get(pooled_session(), url)
        assert len(received) == 2


def test_only_one_module_creates_default_contexts() -> None:
    creation = re.compile(r"ssl\.create_default_context\b")
    sources = (ROOT / "pistage").rglob("*.py")
    assert [file for file in sources if creation.search(file.read_text("utf-8"))] == [ROOT / "pistage/files.py"]
