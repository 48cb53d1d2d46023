"""The cluster's certificate authority (CA), which every master derives from the cluster key to sign its own
certificate.

Certificates therefore never have to be created, copied or renewed by hand, and masters trust each other from the first
connection. The CA certificate is byte-identical on every master, because its serial number, dates and signature are
deterministic.
"""

from __future__ import annotations

from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from ipaddress import ip_address
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from pistage.client.tls import MASTERS_NAME
from pistage.master.secrets.cluster_key import ClusterKey
from pistage.master.secrets.derived_keys import signing_key

#: The lifetime of a master's certificate. It is renewed after two thirds of this time.
VALID: Final = timedelta(days=30)
_CLOCK_SKEW_MAX: Final = timedelta(hours=1)
_BEGIN = datetime(2020, 1, 1, tzinfo=UTC)
_END = datetime(2119, 12, 31, tzinfo=UTC)


class ClusterAuthority:
    """The certificate authority that is derived from one cluster key."""

    def __init__(self, key: ClusterKey) -> None:
        self._key = signing_key(key, "authority")
        public = self._key.public_key()
        self._identifier = x509.SubjectKeyIdentifier.from_public_key(public)
        name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"Pistage {key.fingerprint}")])
        # The serial number is derived from the key. `>> 1` leaves at most 127 bits, and `| 1` keeps it above zero.
        first_128_bits = int.from_bytes(sha256(self._identifier.digest).digest()[:16], "big")
        serial_number = (first_128_bits >> 1) | 1
        self._certificate = (
            x509.CertificateBuilder()
            .subject_name(name)
            .issuer_name(name)
            .public_key(public)
            .serial_number(serial_number)
            .not_valid_before(_BEGIN)
            .not_valid_after(_END)
            # A path length of 1 lets this CA cross-sign its successor; see `vouch_for`.
            .add_extension(x509.BasicConstraints(ca=True, path_length=1), critical=True)
            .add_extension(_usage(signs_certificates=True), critical=True)
            .add_extension(self._identifier, critical=False)
            .sign(self._key, hashes.SHA256(), ecdsa_deterministic=True)
        )

    @property
    def certificate(self) -> bytes:
        """Return the CA certificate in DER format."""
        return self._certificate.public_bytes(serialization.Encoding.DER)

    def sign_master(self, hosts: Iterable[str], now: datetime) -> bytes:
        """Generate a master's private key and certificate, as PEM.

        `hosts` are the names and addresses that browsers use.
        """
        key = ec.generate_private_key(ec.SECP256R1())
        names = [x509.DNSName(MASTERS_NAME), *(_name_of(host) for host in hosts)]
        certificate = (
            x509.CertificateBuilder()
            .subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "Pistage master")]))
            .issuer_name(self._certificate.subject)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - _CLOCK_SKEW_MAX)
            .not_valid_after(now + VALID)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_usage(signs_certificates=False), critical=True)
            .add_extension(x509.SubjectAlternativeName(names), critical=False)
            .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
            .add_extension(
                x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(self._identifier), critical=False
            )
            .sign(self._key, hashes.SHA256())
        )
        private = key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
        return private + certificate.public_bytes(serialization.Encoding.PEM)

    def vouch_for(self, successor: ClusterAuthority, now: datetime) -> bytes:
        """Cross-sign the `successor` CA, and return the certificate as PEM.

        Clients that trust only this CA then accept the certificates that `successor` issues.
        """
        certificate = (
            x509.CertificateBuilder()
            .subject_name(successor._certificate.subject)
            .issuer_name(self._certificate.subject)
            .public_key(successor._key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - _CLOCK_SKEW_MAX)
            .not_valid_after(now + VALID)
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(_usage(signs_certificates=True), critical=True)
            .add_extension(successor._identifier, critical=False)
            .add_extension(
                x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(self._identifier), critical=False
            )
            .sign(self._key, hashes.SHA256())
        )
        return certificate.public_bytes(serialization.Encoding.PEM)


def _name_of(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(host))
    except ValueError:
        return x509.DNSName(host.encode("idna").decode("ascii"))


def _usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        encipher_only=False,
        decipher_only=False,
    )
