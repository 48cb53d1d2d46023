"""The dates of supplied certificates, and the renewal of a master's own certificate when the clock moves."""

import asyncio
import ssl
import time
from datetime import timedelta
from pathlib import Path

import pytest

from pistage.background import running
from pistage.master.secrets.cluster_key import make_key_file
from pistage.master.tls.certificates import MasterCertificates
from pistage.master.tls.lifetimes import expiring_authority, lifetime_of_chain
from tests.support.master.tls.certificates import certificates
from tests.support.virtual_time import CLOCK
from tests.support.year.certificates import DatedAuthority, check_dates_by_virtual_clock, moved_now


def an_authority(name: str, days: int) -> DatedAuthority:
    return DatedAuthority(name, moved_now() + timedelta(days=days))


async def connect(master: MasterCertificates) -> None:
    async with await asyncio.start_server(lambda _, out: out.close(), "127.0.0.1", 0, ssl=master.server) as server:
        _, writer = await asyncio.open_connection(*server.sockets[0].getsockname(), ssl=master.to_masters)
        writer.close()


@pytest.mark.parametrize(
    ("bundle", "day", "expected"),
    [
        ([("A", 100)], 85, None),
        ([("A", 100)], 87, "CN=A"),
        ([("A", 100)], 500, "CN=A"),
        ([("B", 900), ("A", 100)], 87, "CN=A"),
        ([("B", 900), ("A", 100)], 101, None),
        ([("A", 900), ("A", 100)], 87, None),
        ([("B", 200), ("A", 100)], 500, "CN=B"),
    ],
)
def test_a_bundle_is_reported_by_the_authority_that_matters(
    bundle: list[tuple[str, int]], day: int, expected: str | None
) -> None:
    unreadable = "# a comment\n-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"
    pem = unreadable + "".join(an_authority(*one).pem for one in bundle)
    found = expiring_authority(pem, round(1000 * (time.time() + day * 86_400)))
    assert (found and found.subject) == expected


def test_a_chain_ends_with_its_first_expiry() -> None:
    issuer = an_authority("Issuer", 50)
    server = issuer.issue(moved_now() + timedelta(days=90))
    lifetime = lifetime_of_chain(server.private_key_and_cert_chain_pem.bytes() + issuer.pem.encode())
    assert lifetime.ends_at == 1000 * int(issuer.ends.timestamp())
    assert lifetime_of_chain(b"no certificate") is None


async def test_a_master_certificate_expires_unless_it_is_renewed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    check_dates_by_virtual_clock(monkeypatch)
    make_key_file(tmp_path / "key")
    renewed, neglected = certificates(tmp_path / "key"), certificates(tmp_path / "key")
    async with running(renewed.serve()):
        for _ in range(15):
            CLOCK.jump(9 * 86_400)
            await connect(renewed)  # perhaps before the master has noticed the time
            CLOCK.jump(60)
            await asyncio.sleep(1)
    with pytest.raises(ssl.SSLCertVerificationError, match="expired"):
        await connect(neglected)


async def test_a_certificate_from_the_future_is_replaced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    check_dates_by_virtual_clock(monkeypatch)
    make_key_file(tmp_path / "key")
    master = certificates(tmp_path / "key")
    master.renew(moved_now() + timedelta(days=365))
    with pytest.raises(ssl.SSLCertVerificationError):
        await connect(master)
    async with running(master.serve()):
        await asyncio.sleep(61)
        await connect(master)
