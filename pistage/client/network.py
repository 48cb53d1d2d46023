"""The client's HTTP layer as protocols for sending requests and sleeping, and its connection errors.

There are two implementations: `aio` for programs with an event loop, and `sockets` for blocking programs.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping
from typing import Any, Final, Protocol

#: Timeout for establishing a connection.
CONNECT_S: Final = 5.0
_SET_AUTHORITY: Final = (
    "if it is the right cluster, ask its administrator for the CA certificate and pass it with --tls-ca; or set tls_ca"
    " to what `pistage cluster authority KEY_FILE` prints on a master. For a load balancer, tls_ca is the CA of its own"
    " certificate, without the cluster's; without tls_ca or a join token, SSL_CERT_FILE or the system's CAs apply"
)


class BrokenError(ConnectionError):
    """A connection failed or was interrupted. The message is the reason, and `hint` is the remedy, if one is known."""

    def __init__(self, reason: str, hint: str = "") -> None:
        super().__init__(reason)
        self.hint = hint


def untrusted_certificate_error(host: str, reason: str, advice: str = _SET_AUTHORITY) -> BrokenError:
    """Build the error that the client raises when it does not trust a master's TLS certificate.

    `advice` is the hint for the user. If the certificate has expired or is not yet valid, a hint about clocks and
    renewal is used instead.
    """
    if "expired" in reason or "not yet valid" in reason:
        advice = "compare the clocks of this machine and the master; then restart the master, or renew its tls_cert"
    elif "mismatch" in reason and f"'{host}'" in reason:
        advice = "use a host name that the certificate lists, or get your proxy's from its admin and use it as tls_ca"
    return BrokenError(f"the certificate of {host} is not trusted: {reason}", advice)


#: The exceptions that a failed or interrupted connection raises.
CONNECTION_ERRORS: Final = (BrokenError, TimeoutError)


class Response(Protocol):
    """An HTTP response whose body has not been read yet. Reading may raise one of `CONNECTION_ERRORS`."""

    status: int
    reason: str

    def header(self, name: str, default: str = "") -> str:
        """Return the value of a response header, or `default`."""

    async def read(self) -> bytes:
        """Read the whole body."""

    def pieces(self) -> AsyncIterator[bytes]:
        """Yield the body in chunks as they arrive."""

    def close(self) -> None:
        """Release the connection, whether or not the body was read."""


class HttpNetwork(Protocol):
    """The HTTP implementation that a client uses to reach the masters, with or without an event loop."""

    async def send(
        self, method: str, url: str, headers: Mapping[str, str], body: bytes | None, *, silence_s: float
    ) -> Response:
        """Send a request, and return the response once its headers have arrived.

        Raises one of `CONNECTION_ERRORS` if no response starts, or if nothing arrives for `silence_s` seconds.
        """

    async def sleep(self, seconds: float) -> None:
        """Sleep in the way that suits this implementation: blocking, or on the event loop."""

    async def aside[T](self, work: Callable[..., T], *arguments: Any) -> T:
        """Run slow work, such as a disk write, without blocking the event loop if there is one."""

    def another(self) -> HttpNetwork:
        """Return a new, independent instance of this HTTP implementation, for use by another client."""

    async def close(self) -> None:
        """Close all connections."""
