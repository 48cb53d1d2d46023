"""Trust in the masters of one cluster: connections by TLS that accept their certificates, and no others.

The masters sign their certificates themselves, with an authority of their cluster's own. Whoever connects needs its
certificate, `tls_ca`, and no names: a master may be reached by any name or address.
"""

from __future__ import annotations

import base64
import socket
import ssl
from typing import Any, Final

from pistage.errors import Code, PistageError

#: The name in the certificate of every master. A server with other certificates, too, chooses by it.
MASTERS_NAME: Final = "masters.pistage.internal"
_BEGIN, _END = "-----BEGIN CERTIFICATE-----", "-----END CERTIFICATE-----"


def trusting(authorities: str) -> ssl.SSLContext:
    """A context for connections to masters whose certificates are signed by one of these authorities.

    `authorities` are certificates in PEM, or in base64 with blanks between. PistageError `usage` for anything else.
    """
    context = _ToMasters(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    try:
        for certificate in _certificates(authorities):
            context.load_verify_locations(cadata=certificate)
    except (ValueError, ssl.SSLError):
        raise PistageError(
            Code.USAGE, "tls_ca is no certificate", hint="`pistage cluster authority` prints that of a cluster"
        ) from None
    return context


def _certificates(text: str) -> list[bytes]:
    parts = [part.partition(_END)[0] for part in text.split(_BEGIN)[1:]] if _BEGIN in text else text.split()
    return [base64.b64decode("".join(part.split()), validate=True) for part in parts]


class _ToMasters(ssl.SSLContext):
    """Asks for the certificate that masters have for each other, by whatever address they are reached."""

    def wrap_socket(self, sock: socket.socket, *arguments: Any, **more: Any) -> ssl.SSLSocket:
        more["server_hostname"] = MASTERS_NAME
        return super().wrap_socket(sock, *arguments, **more)

    def wrap_bio(
        self,
        incoming: ssl.MemoryBIO,
        outgoing: ssl.MemoryBIO,
        server_side: bool = False,
        server_hostname: str | bytes | None = None,
        session: ssl.SSLSession | None = None,
    ) -> ssl.SSLObject:
        return super().wrap_bio(incoming, outgoing, server_side, MASTERS_NAME, session)
