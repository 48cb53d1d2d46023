"""Addresses under which a browser may read the files of one artifact for some hours, and nothing else.

A page of an artifact may be anybody's. So a browser shows it as a page without an origin, which has no login, and its
links to the other files of the artifact cannot have one either: their address is the permission. It names the
credential that asked for it, and is good only while that may read the project.
"""

from __future__ import annotations

import hashlib
import hmac
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Callable
from enum import StrEnum, auto
from typing import Final

from pistage.core.access import ANONYMOUS
from pistage.errors import Code, PistageError
from pistage.master.web.caller import Caller
from pistage.value import Frozen

_HOUR_MS: Final = 3_600_000
_HOURS: Final = 12
_HOUR_BYTES: Final = 4
_DIGEST_BYTES: Final = 32
_SIGNATURE_BYTES: Final = 16


class HolderKind(StrEnum):
    """By what a ticket was asked for."""

    TOKEN = auto()
    SESSION = auto()
    NOTHING = auto()


class TicketHolder(Frozen, kw_only=False):
    """Who has asked for a ticket, and in which project. `digest` is that by which the state knows the credential."""

    kind: HolderKind
    digest: str
    project: str


def holder_of(caller: Caller, project: str) -> TicketHolder | None:
    """The holder of a caller's tickets; None for the cluster's token, and where none is needed."""
    if caller.token is not None:
        return TicketHolder(HolderKind.TOKEN, caller.token.digest, project)
    if caller.session is not None:
        return TicketHolder(HolderKind.SESSION, caller.session.digest, project)
    return TicketHolder(HolderKind.NOTHING, "", project) if caller.name == ANONYMOUS else None


class FileTickets:
    """Makes and checks tickets. Those of one master are good at all others of the group."""

    def __init__(self, token: str | None, group_id: str, now_ms: Callable[[], int]) -> None:
        self._key = hmac.digest((token or group_id).encode(), b"pistage shown files", "sha256")
        self._now_ms = now_ms

    def make(self, bundle: str, holder: TicketHolder | None = None) -> str:
        """A ticket for the files of a bundle. Those of the same hour are equal, so that browsers can keep the files."""
        hour = self._now_ms() // _HOUR_MS + _HOURS + 1
        said = hour.to_bytes(_HOUR_BYTES, "big") + bytes.fromhex(bundle)
        if holder is not None:
            said += f"{holder.kind} {holder.digest} {holder.project}".encode()
        return urlsafe_b64encode(said + self._sign(said)).decode().rstrip("=")

    def read(self, ticket: str) -> tuple[str, TicketHolder | None]:
        """The bundle of a ticket, and its holder. PistageError `forbidden` if it is over, or was never made."""
        try:
            raw = urlsafe_b64decode(ticket + "=" * (-len(ticket) % 4))
        except ValueError:
            raw = b""
        said, signature = raw[:-_SIGNATURE_BYTES], raw[-_SIGNATURE_BYTES:]
        is_good = hmac.compare_digest(self._sign(said), signature)
        if not is_good or int.from_bytes(said[:_HOUR_BYTES], "big") <= self._now_ms() // _HOUR_MS:
            raise ended_ticket()
        bundle, rest = said[_HOUR_BYTES:][:_DIGEST_BYTES].hex(), said[_HOUR_BYTES + _DIGEST_BYTES :]
        if not rest:
            return bundle, None
        kind, digest, project = rest.decode().split(" ", 2)
        return bundle, TicketHolder(HolderKind(kind), digest, project)

    def _sign(self, said: bytes) -> bytes:
        return hmac.new(self._key, said, hashlib.sha256).digest()[:_SIGNATURE_BYTES]


def ended_ticket() -> PistageError:
    """The error for a ticket that is not good, whatever the reason."""
    return PistageError(Code.FORBIDDEN, "this address of a file is not good any more", hint="open the artifact again")
