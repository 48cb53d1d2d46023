"""TLS for outgoing connections. Those to masters trust only the CAs in `tls_ca`, if it is set.

The masters issue their own certificates from the cluster's CA, all for the fixed name `MASTERS_NAME`. A master can
therefore be reached by any name or address.

A certificate from another CA, such as a company's CA for a load balancer, must be valid for the host in the URL.
`MASTERS_NAME` would prove nothing there: all clusters share that name, so the CA may also have issued a certificate for
it to somebody else's proxy.
"""

from __future__ import annotations

import base64
import re
import socket
import ssl
from contextlib import suppress
from functools import cache, cached_property
from typing import Any, Final

lazy from cryptography import x509

from pistage.errors import Code, PistageError
lazy from pistage.files import tls_trusting

#: The host name in every master's certificate. A master that also has other certificates uses this name (SNI) to select
#: the cluster's.
MASTERS_NAME: Final = "masters.pistage.internal"
_CLUSTER_CA: Final = re.compile(r"Pistage [0-9a-f]+")  # the common name of a cluster's CA
_BEGIN = "-----BEGIN CERTIFICATE-----"
_END = "-----END CERTIFICATE-----"


def cluster_tls_context(authorities: str) -> ssl.SSLContext:
    """Return a TLS context that trusts only servers whose certificate is signed by one of the CAs in `authorities`.

    The name for which the server's certificate must be valid depends on `authorities`:

    - If `authorities` includes a cluster's CA, the name is `MASTERS_NAME`.
    - `authorities` may consist only of "pinned" certificates. Those are not CAs, but the proxies' own certificates,
      and each lists `MASTERS_NAME`. If one of them also lists the host in the URL, the name is that host. Otherwise
      the name is `MASTERS_NAME`.
    - In all other cases, the name is the host in the URL.

    `authorities` has certificates in PEM, or in base64 separated by whitespace. Anything else raises PistageError
    `usage`.
    """
    standard = _trusting(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), authorities)  # verifies the host in the URL
    has_cluster_ca = any(map(_CLUSTER_CA.fullmatch, _common_names(standard)))
    if has_cluster_ca:
        return _context_for_cluster_ca(authorities)
    pinned_hosts = _hosts_of_pinned(_certificates(authorities))
    context = _context_for_pinned(authorities, pinned_hosts) if pinned_hosts else standard
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # companies often hand out an intermediate CA
    return context


@cache
def system_tls_context() -> ssl.SSLContext:
    """Return the shared TLS context that trusts the system's CAs, or those in SSL_CERT_FILE. Do not modify it.

    Pass it to aiohttp and urllib, whose default contexts reject some CAs (see `tls_trusting`). The CAs are loaded by
    the first TLS connection, so plain HTTP does not pay for them.
    """
    return _OnFirstUse(ssl.PROTOCOL_TLS_CLIENT)


def _context_for_cluster_ca(authorities: str) -> ssl.SSLContext:
    context = _trusting(_ToMasters(ssl.PROTOCOL_TLS_CLIENT), authorities)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    return context


def _context_for_pinned(authorities: str, hosts: frozenset[str]) -> ssl.SSLContext:
    context = _ToMasters(ssl.PROTOCOL_TLS_CLIENT)
    context.hosts = hosts
    return _trusting(context, authorities)


def _common_names(context: ssl.SSLContext) -> list[str]:
    """Return the common names of the CAs that `context` trusts."""
    names: list[str] = []
    for certificate in context.get_ca_certs():
        subject: Any = certificate["subject"]
        for attributes in subject:
            names += [value for key, value in attributes if key == "commonName"]
    return names


def _trusting(context: ssl.SSLContext, authorities: str) -> ssl.SSLContext:
    try:
        for certificate in _certificates(authorities):
            context.load_verify_locations(cadata=certificate)
    except ValueError, ssl.SSLError:
        raise PistageError(
            Code.USAGE,
            "tls_ca is not a certificate",
            hint="`pistage cluster authority` prints a cluster's CA certificate",
        ) from None
    return context


def _certificates(text: str) -> list[bytes]:
    """Decode certificates from PEM, or from base64 separated by whitespace, to DER."""
    if _BEGIN in text:
        blocks = text.split(_BEGIN)[1:]
        parts = [block.partition(_END)[0] for block in blocks]
    else:
        parts = text.split()
    return [base64.b64decode("".join(part.split()), validate=True) for part in parts]


def _hosts_of_pinned(certificates: list[bytes]) -> frozenset[str]:
    """Return all host names that the certificates list, or an empty set unless each of them lists `MASTERS_NAME`."""
    # Search the raw bytes first, which usually avoids the slow import of `cryptography`.
    if not all(MASTERS_NAME.encode() in one for one in certificates):
        return frozenset()
    hosts = []
    try:
        for one in map(x509.load_der_x509_certificate, certificates):
            # The common name counts only if the certificate has no alternative names.
            names: list[Any] = one.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
            with suppress(x509.ExtensionNotFound):
                names = list(one.extensions.get_extension_for_class(x509.SubjectAlternativeName).value)
            hosts.append({str(name.value).lower() for name in names})
    except ValueError, x509.DuplicateExtension:
        # Treat the certificates as not pinned. OpenSSL may still accept them, and then verifies the host in the URL.
        return frozenset()
    if not all(MASTERS_NAME in of_certificate for of_certificate in hosts):
        return frozenset()
    return frozenset().union(*hosts)


class _OnFirstUse(ssl.SSLContext):
    """A proxy for a TLS context with the system's CAs, which is created when the first connection needs it."""

    def wrap_socket(self, *arguments: Any, **more: Any) -> ssl.SSLSocket:
        return self._loaded.wrap_socket(*arguments, **more)

    def wrap_bio(self, *arguments: Any, **more: Any) -> ssl.SSLObject:
        return self._loaded.wrap_bio(*arguments, **more)

    @cached_property
    def _loaded(self) -> ssl.SSLContext:
        context = tls_trusting("")
        context.set_alpn_protocols(["http/1.1"])  # as in the default contexts of aiohttp and urllib
        return context


class _ToMasters(ssl.SSLContext):
    """A TLS context that verifies a master's certificate against the fixed name `MASTERS_NAME`, instead of the host in
    the URL.

    A master can therefore be reached under any name or address.
    """

    hosts: frozenset[str] = frozenset()  # these are verified under their own names

    def wrap_socket(self, sock: socket.socket, *arguments: Any, **more: Any) -> ssl.SSLSocket:
        more["server_hostname"] = self._name_for(more.get("server_hostname"))
        return super().wrap_socket(sock, *arguments, **more)

    def wrap_bio(
        self,
        incoming: ssl.MemoryBIO,
        outgoing: ssl.MemoryBIO,
        server_side: bool = False,
        server_hostname: str | bytes | None = None,
        session: ssl.SSLSession | None = None,
    ) -> ssl.SSLObject:
        return super().wrap_bio(incoming, outgoing, server_side, self._name_for(server_hostname), session)

    def _name_for(self, host: str | bytes | None) -> str:
        """Return the name to verify: `host` if `hosts` has it or its wildcard, and otherwise `MASTERS_NAME`."""
        if not isinstance(host, str):
            return MASTERS_NAME
        wildcard = f"*.{host.partition('.')[2]}"
        return host if host in self.hosts or wildcard in self.hosts else MASTERS_NAME
