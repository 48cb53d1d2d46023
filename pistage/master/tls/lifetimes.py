"""Reads when the certificates that an operator supplies expire."""

from __future__ import annotations

import ssl
from contextlib import suppress
from datetime import datetime
from typing import Final

from cryptography import x509

from pistage.core.lifetimes import Lifetime
from pistage.core.values.pem import certificates_in
from pistage.value import Frozen

_END: Final = "-----END CERTIFICATE-----"


class DatedCertificate(Frozen):
    """A certificate's subject, such as `CN=Shop CA`, and its lifetime."""

    subject: str
    lifetime: Lifetime


def lifetime_of_chain(pem: bytes) -> Lifetime | None:
    """Return the lifetime of the certificate in a server's chain that expires first, or None if none is readable."""
    first = min(_read(pem), key=_end_of, default=None)
    return None if first is None else first.lifetime


def expiring_authority(pem: str, now: int) -> DatedCertificate | None:
    """Return the certificate in a bundle of trusted CAs that needs a warning at the time `now`, or None.

    A certificate is ignored if the bundle also has its renewal, which is a later certificate with the same subject.
    Expired certificates are ignored as long as any certificate is still valid, because a company's bundle often keeps
    its former CAs.
    """
    by_subject = {one.subject: one for one in sorted(_read(pem), key=_end_of)}  # the last to expire wins
    newest = sorted(by_subject.values(), key=_end_of)
    valid = [one for one in newest if one.lifetime.ends_at > now]
    counted = valid or newest[-1:]  # if all have expired, the one that expired last
    return next((one for one in counted if one.lifetime.needs_warning(now)), None)


def _read(pem: str | bytes) -> list[DatedCertificate]:
    found = []
    for block in certificates_in(pem).split(_END):
        with suppress(ValueError, x509.InvalidVersion):  # OpenSSL accepts some certificates that this parser rejects
            certificate = x509.load_der_x509_certificate(ssl.PEM_cert_to_DER_cert(block.strip() + _END))
            lifetime = Lifetime(
                begins_at=_ms_of(certificate.not_valid_before_utc), ends_at=_ms_of(certificate.not_valid_after_utc)
            )
            found.append(DatedCertificate(subject=certificate.subject.rfc4514_string(), lifetime=lifetime))
    return found


def _end_of(certificate: DatedCertificate) -> int:
    return certificate.lifetime.ends_at


def _ms_of(moment: datetime) -> int:
    return round(1000 * moment.timestamp())
