"""Certificates with chosen dates, and TLS handshakes that check dates against the virtual clock."""

import ssl
import time
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

_NO_CHECK_TIME = 0x200000  # X509_V_FLAG_NO_CHECK_TIME of OpenSSL


def moved_now() -> datetime:
    return datetime.fromtimestamp(time.time(), UTC)


def check_dates_by_virtual_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make every asyncio client of this process reject a certificate or CA that is not valid at the virtual time.

    OpenSSL reads the real clock, so it keeps checking signatures and names, but not dates. Subprocesses such as Git are
    not affected, so a certificate that they meet must also be valid at the real time.
    """
    monkeypatch.setattr("pistage.master.tls.certificates._now", moved_now)
    wrap_bio, do_handshake = ssl.SSLContext.wrap_bio, ssl.SSLObject.do_handshake

    def wrap_without_dates(context: ssl.SSLContext, *arguments: Any, **options: Any) -> ssl.SSLObject:
        context.verify_flags |= _NO_CHECK_TIME
        return wrap_bio(context, *arguments, **options)

    def shake_and_check_dates(connection: ssl.SSLObject) -> None:
        do_handshake(connection)
        if connection.context.verify_mode is ssl.CERT_REQUIRED and not _is_chain_valid(connection):
            error = ssl.SSLCertVerificationError(1, "certificate verify failed: certificate has expired")
            error.verify_message = "certificate has expired"
            raise error

    monkeypatch.setattr(ssl.SSLContext, "wrap_bio", wrap_without_dates)
    monkeypatch.setattr(ssl.SSLObject, "do_handshake", shake_and_check_dates)


class DatedAuthority:
    """A private CA that is valid from `age_days` ago by the real clock until `ends`."""

    def __init__(self, name: str, ends: datetime, *, age_days: int = 1) -> None:
        self.begins = datetime.now(UTC) - timedelta(days=age_days)
        self.ends = ends
        key = ec.generate_private_key(ec.SECP256R1())
        subject = x509.Name.from_rfc4514_string(f"CN={name}")
        usage = x509.KeyUsage(
            *(False,) * 5, key_cert_sign=True, crl_sign=True, encipher_only=False, decipher_only=False
        )
        certificate = (
            x509.CertificateBuilder(subject, subject, key.public_key(), x509.random_serial_number())
            .not_valid_before(self.begins)
            .not_valid_after(ends)
            .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
            .add_extension(usage, critical=True)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
            .sign(key, hashes.SHA256())
        )
        self.pem = certificate.public_bytes(serialization.Encoding.PEM).decode()
        private = key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
        self._signer = trustme.CA.from_pem(self.pem.encode(), private)

    def issue(self, ends: datetime | None = None) -> trustme.LeafCert:
        """Issue a certificate for 127.0.0.1, which by default lasts as long as the CA."""
        return self._signer.issue_cert("127.0.0.1", not_before=self.begins, not_after=ends or self.ends)


def _is_chain_valid(connection: ssl.SSLObject) -> bool:
    """Check the dates of the server's certificate, and of the trusted CA that has signed it directly."""
    server = x509.load_der_x509_certificate(connection.getpeercert(binary_form=True))
    trusted = map(x509.load_der_x509_certificate, connection.context.get_ca_certs(binary_form=True))
    return _is_valid(server) and any(one.subject == server.issuer and _is_valid(one) for one in trusted)


def _is_valid(certificate: x509.Certificate) -> bool:
    return certificate.not_valid_before_utc <= moved_now() <= certificate.not_valid_after_utc
