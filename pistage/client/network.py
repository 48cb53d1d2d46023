"""Interfaces between the client and its surroundings: sending requests and sleeping, and how a connection fails.

There are two implementations: `aio` for programs with an event loop, and `sockets` for blocking ones.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping
from typing import Any, Final, Protocol, TypeVar

T = TypeVar("T")
#: Timeout for establishing a connection.
CONNECT_S: Final = 5.0
_SET_AUTHORITY: Final = (
    "if it is the right cluster, ask its administrator for the CA certificate and pass it with --tls-ca; or set tls_ca"
    " to what `pistage cluster authority KEY_FILE` prints on a master"
)


class BrokenError(ConnectionError):
    """A connection that failed or broke off; the text is the reason, and `hint` says what to do if that is known."""

    def __init__(self, reason: str, hint: str = "") -> None:
        super().__init__(reason)
        self.hint = hint


def untrusted(host: str, reason: str, advice: str = _SET_AUTHORITY) -> BrokenError:
    """The error for a master whose certificate is not accepted. `advice` is for one of an unknown authority."""
    if "expired" in reason or "not yet valid" in reason:
        advice = "compare the clocks here and there; then start the master again, or renew its tls_cert"
    return BrokenError(f"the certificate of {host} is not trusted: {reason}", advice)


#: The errors of a broken connection.
BROKEN: Final = (BrokenError, TimeoutError)


class Response(Protocol):
    """The head of a response with its unread body; reading may raise one of `BROKEN`."""

    status: int
    reason: str

    def header(self, name: str, default: str = "") -> str:
        """A header field."""

    async def read(self) -> bytes:
        """Read the whole body."""

    def pieces(self) -> AsyncIterator[bytes]:
        """The body in pieces, as they arrive."""

    def close(self) -> None:
        """Release the connection, whether or not the body was read."""


class HttpNetwork(Protocol):
    """A way to reach masters."""

    async def send(
        self, method: str, url: str, headers: Mapping[str, str], body: bytes | None, *, silence_s: float
    ) -> Response:
        """Send a request; one of `BROKEN` if no response begins or nothing arrives for `silence_s`."""

    async def sleep(self, seconds: float) -> None:
        """Sleep."""

    async def aside(self, work: Callable[..., T], *arguments: Any) -> T:
        """Run slow work, such as writing to a disk, without blocking others."""

    def another(self) -> HttpNetwork:
        """A network of the same kind for another client."""

    async def close(self) -> None:
        """Close all connections."""
