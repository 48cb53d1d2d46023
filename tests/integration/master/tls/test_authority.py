"""Tests of the built-in certificate authority (CA) with which masters secure their TLS connections.

The CA is derived from the cluster key, a file that all masters share. The tests use real TLS connections.
"""

import asyncio
import errno
import os
import ssl
import subprocess
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from pistage.background import running
from pistage.client.network import untrusted_certificate_error
from pistage.client.tls import MASTERS_NAME, cluster_tls_context
from pistage.errors import PistageError
from pistage.files import load_key_pair
from pistage.master.secrets.cluster_key import ClusterKey, make_key_file, replace_key
from pistage.master.tls import certificates as certificate_files
from pistage.master.tls.authority import ClusterAuthority
from pistage.master.tls.certificates import read_authorities
from tests.support.master.fakes import a_master
from tests.support.master.tls.certificates import certificates
from tests.support.master.tls.company import CompanyCertificates
from tests.support.waiting import until

KEY = ClusterKey(b"k" * 32)


async def answer(server: ssl.SSLContext, client: ssl.SSLContext, name: str = "any.example") -> bytes:
    """Connect `client` to a TLS server and return its greeting. Raise `SSLError` if the handshake fails."""

    async def greet(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"hello")
        writer.close()

    async with await asyncio.start_server(greet, "127.0.0.1", 0, ssl=server) as listening:
        port = listening.sockets[0].getsockname()[1]
        reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=client, server_hostname=name)
        try:
            return await reader.read()
        finally:
            writer.close()


def test_same_cluster_key_yields_the_same_ca_certificate() -> None:
    first, second = ClusterAuthority(KEY).certificate, ClusterAuthority(ClusterKey(b"k" * 32)).certificate
    assert first == second != ClusterAuthority(ClusterKey(b"x" * 32)).certificate
    assert len(first) < 500  # short enough for one line of a configuration file


def test_certificate_passes_strict_openssl_verification(tmp_path: Path) -> None:
    authority = ClusterAuthority(KEY)
    (tmp_path / "ca.pem").write_text(ssl.DER_cert_to_PEM_cert(authority.certificate))
    (tmp_path / "one.pem").write_bytes(authority.sign_master(["10.0.0.1", "master.example", "::1"], datetime.now(UTC)))
    words = ["openssl", "verify", "-x509_strict", "-purpose", "sslserver", "-CAfile", "ca.pem", "one.pem"]
    checked = subprocess.run(words, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert checked.stdout == "one.pem: OK\n", checked.stderr


async def test_masters_of_one_cluster_trust_each_other_by_any_name(tmp_path: Path) -> None:
    make_key_file(tmp_path / "key")
    one, other = certificates(tmp_path / "key"), certificates(tmp_path / "key")
    assert await answer(one.server, other.to_masters) == b"hello"
    assert await answer(one.server, cluster_tls_context(read_authorities(tmp_path / "key"))) == b"hello"


async def test_a_master_of_another_cluster_is_not_trusted(tmp_path: Path) -> None:
    for name in ("ours", "theirs"):
        make_key_file(tmp_path / name)
    with pytest.raises(ssl.SSLCertVerificationError):
        await answer(certificates(tmp_path / "theirs").server, certificates(tmp_path / "ours").to_masters)


async def test_an_expired_certificate_is_not_trusted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    make_key_file(tmp_path / "key")
    ours = certificates(tmp_path / "key")
    ours.renew(datetime(2021, 1, 1, tzinfo=UTC))
    with pytest.raises(ssl.SSLCertVerificationError, match="expired"):
        await answer(ours.server, ours.to_masters)
    ours.renew(datetime.now(UTC))  # the existing server context picks up the new certificate
    assert await answer(ours.server, ours.to_masters) == b"hello"


async def test_failed_certificate_renewal_is_retried(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    make_key_file(tmp_path / "key")
    ours = certificates(tmp_path / "key")
    monkeypatch.setattr("pistage.master.tls.certificates._LOOK_S", 0.0)
    monkeypatch.setattr("pistage.master.tls.certificates._RENEWED_AFTER", timedelta(0))
    tries, has_renewed, make = [], asyncio.Event(), load_key_pair

    def load(context: ssl.SSLContext, chain: bytes, key: bytes) -> None:
        tries.append(1)
        if len(tries) == 1:
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        has_renewed.set()
        make(context, chain, key)

    monkeypatch.setattr(certificate_files, "load_key_pair", load)
    async with asyncio.timeout(60), running(ours.serve()):
        await has_renewed.wait()


async def test_masters_trust_each_other_throughout_a_key_rotation(tmp_path: Path) -> None:
    key = tmp_path / "key"
    make_key_file(key)
    before = certificates(key)
    replace_key(key)
    between = certificates(key)
    key.write_text(key.read_text().splitlines()[0])
    after = certificates(key)
    # The pairs that occur during a rolling restart.
    for one, other in ((before, between), (between, between), (between, after)):
        assert await answer(one.server, other.to_masters) == b"hello"
        assert await answer(other.server, one.to_masters) == b"hello"
    with pytest.raises(ssl.SSLCertVerificationError):
        await answer(after.server, before.to_masters)
    with pytest.raises(ssl.SSLCertVerificationError):
        await answer(before.server, after.to_masters)


async def test_browsers_get_the_configured_public_certificate(tmp_path: Path) -> None:
    make_key_file(tmp_path / "key")
    public = ClusterAuthority(ClusterKey(b"p" * 32))
    pem = public.sign_master(["ci.example.org"], datetime.now(UTC)).decode()
    end = pem.index("-----BEGIN CERTIFICATE")
    (tmp_path / "tls.key").write_text(pem[:end], encoding="utf-16")
    (tmp_path / "tls.crt").write_text(f"# für alle\n{pem[end:]}".replace("\n", "\n  "), encoding="latin-1")
    ours = certificates(tmp_path / "key", tls_cert=tmp_path / "tls.crt", tls_key=tmp_path / "tls.key")
    browser = ssl.create_default_context(cadata=public.certificate)
    assert await answer(ours.server, browser, "ci.example.org") == b"hello"
    assert await answer(ours.server, ours.to_masters) == b"hello"


async def test_old_certificate_is_served_until_the_new_one_has_its_key(tmp_path: Path) -> None:
    def replace(key: bytes, *files: str) -> None:
        public = ClusterAuthority(ClusterKey(key * 32)).sign_master(["ci.example.org"], datetime.now(UTC)).decode()
        end = public.index("-----BEGIN CERTIFICATE")
        parts = {"tls.key": public[:end], "tls.crt": public[end:]}
        for file in files:
            (tmp_path / file).write_text(parts[file])

    make_key_file(tmp_path / "key")
    replace(b"p", "tls.key", "tls.crt")
    ours = certificates(tmp_path / "key", tls_cert=tmp_path / "tls.crt", tls_key=tmp_path / "tls.key")
    browser = ssl.create_default_context(cadata=ClusterAuthority(ClusterKey(b"p" * 32)).certificate)
    replace(b"q", "tls.crt")
    with pytest.raises(PistageError, match="cannot be used"):
        ours.read_files()
    assert await answer(ours.server, browser, "ci.example.org") == b"hello"


@pytest.mark.parametrize("text", ["nothing", "/no/such/file", "TUlJ", "-----BEGIN CERTIFICATE-----\nAAAA\n"])
def test_invalid_tls_ca_is_rejected_with_a_hint(text: str) -> None:
    with pytest.raises(PistageError, match="tls_ca is not a certificate") as refused:
        cluster_tls_context(text)
    assert "pistage cluster authority" in (refused.value.hint or "")


async def test_tls_works_without_memfd_create(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "memfd_create", raising=False)
    await test_masters_of_one_cluster_trust_each_other_by_any_name(tmp_path)


async def test_company_ca_as_tls_ca_is_trusted_only_for_the_host_in_the_url(tmp_path: Path) -> None:
    company = CompanyCertificates(tmp_path)
    for authority in (company.root, company.issuer):
        client = cluster_tls_context(authority.read_text())
        assert await answer(company.server_context(), client, "localhost") == b"hello"
        with pytest.raises(ssl.SSLCertVerificationError) as refused:
            await answer(company.server_context(), client, "other.example")
        assert "host name" in untrusted_certificate_error("other.example", refused.value.verify_message).hint


@pytest.mark.parametrize("names", [f"/CN={MASTERS_NAME}", f"/CN=proxy -addext subjectAltName=DNS:{MASTERS_NAME}"])
async def test_self_signed_proxy_certificate_for_the_masters_name_works_at_any_host(tmp_path: Path, names: str) -> None:
    def a_proxy(name: str) -> ssl.SSLContext:
        line = f"openssl req -x509 -newkey ed25519 -nodes -keyout key -out {name} -subj {names}"
        subprocess.run(line.split(), cwd=tmp_path, capture_output=True, check=True)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(tmp_path / name, tmp_path / "key")
        return context

    own, other = a_proxy("own"), a_proxy("other")
    client = cluster_tls_context((tmp_path / "own").read_text())
    assert await answer(own, client, "ci.example") == b"hello"
    with pytest.raises(ssl.SSLCertVerificationError):
        await answer(other, client, "ci.example")


async def test_company_certificate_for_the_masters_name_works_only_if_it_is_pinned(tmp_path: Path) -> None:
    company = CompanyCertificates(tmp_path, f"DNS:{MASTERS_NAME},DNS:localhost,DNS:*.ci.example")
    server, requested = company.server_context(), []
    for authority in (company.root, company.chain):  # the CA may issue the same name to another cluster's proxy
        with pytest.raises(ssl.SSLCertVerificationError) as refused:
            await answer(server, cluster_tls_context(authority.read_text()), "other.example")
        assert "use it as tls_ca" in untrusted_certificate_error("other.example", refused.value.verify_message).hint
    server.sni_callback = lambda _, name, __: requested.append(name)
    for host in ("other.example", "localhost", "a.ci.example"):
        assert await answer(server, cluster_tls_context((tmp_path / "server.pem").read_text()), host) == b"hello"
    assert requested == [MASTERS_NAME, "localhost", "a.ci.example"]


async def test_tls_ca_that_includes_the_clusters_ca_still_requires_a_master(tmp_path: Path) -> None:
    make_key_file(tmp_path / "key")
    company, master = CompanyCertificates(tmp_path), certificates(tmp_path / "key")
    own = "".join(company.root.read_text().splitlines()[1:-1])
    both = cluster_tls_context(f"{own} {master.authority}")
    assert await answer(master.server, both) == b"hello"
    assert both.minimum_version is ssl.TLSVersion.TLSv1_3
    with pytest.raises(ssl.SSLCertVerificationError) as refused:
        await answer(company.server_context(), both, "localhost")
    assert "without the cluster's" in untrusted_certificate_error("localhost", refused.value.verify_message).hint


async def test_master_accepts_tls_1_2_and_logs_why_it_refuses_weaker_clients(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    authority = ClusterAuthority(make_key_file(tmp_path / "key")).certificate
    modern, weak = (ssl.create_default_context(cadata=authority) for _ in range(2))
    modern.maximum_version = weak.maximum_version = ssl.TLSVersion.TLSv1_2
    weak.set_ciphers("ECDHE-ECDSA-AES128-SHA256")
    async with a_master(tmp_path / "m", tls="on", cluster_key_file=tmp_path / "key") as api:
        for _ in range(2):
            with pytest.raises(OSError):
                await api.call("GET", "/livez", ssl=weak)
        assert await api.call("GET", "/livez", ssl=modern) == (200, "ok\n")
        await until(lambda: "must offer TLS 1.3, or TLS 1.2 with ECDHE" in caplog.text)
    assert caplog.text.count("a TLS handshake failed (NO_SHARED_CIPHER)") == 1
