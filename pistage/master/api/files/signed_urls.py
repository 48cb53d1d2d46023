"""Signed URLs ("tickets") that let a browser read the files of one artifact for a limited time.

An artifact may contain untrusted HTML, so browsers display artifacts with an opaque origin and without the session
cookie. Requests for linked files of the artifact therefore carry no login, and the URL itself must grant access. Each
URL identifies the API token or session that requested the URL, and works only while that credential may read the
project.
"""

from __future__ import annotations

import hashlib
import hmac
from base64 import b64decode, urlsafe_b64encode
from collections.abc import Callable
from enum import StrEnum, auto
from typing import Final

from pistage.core.access import ANONYMOUS
from pistage.errors import Code, PistageError
from pistage.master.web.caller import Caller
from pistage.value import Frozen

_HOUR_MS: Final = 3_600_000
_VALID_HOURS_MIN: Final = 12
_HOUR_BYTES: Final = 4
_DIGEST_BYTES: Final = 32
_SIGNATURE_BYTES: Final = 16


class HolderKind(StrEnum):
    """The kind of credential with which a signed URL was requested."""

    TOKEN = auto()
    SESSION = auto()
    NOTHING = auto()  # an anonymous visitor


class TicketHolder(Frozen, kw_only=False):
    """Who a signed artifact URL was issued to: the project, and the API token or browser session that requested it.

    `digest` is the hash under which that credential is stored.
    """

    kind: HolderKind
    digest: str
    project: str


def holder_of(caller: Caller, project: str) -> TicketHolder | None:
    """Return the credential and project to embed in a caller's signed artifact URLs, so that the URLs stop working when
    the caller loses access.

    Return None if the caller uses the cluster token, or if the cluster requires no login.
    """
    if caller.token is not None:
        return TicketHolder(HolderKind.TOKEN, caller.token.digest, project)
    if caller.session is not None:
        return TicketHolder(HolderKind.SESSION, caller.session.digest, project)
    return TicketHolder(HolderKind.NOTHING, "", project) if caller.name == ANONYMOUS else None


class FileTickets:
    """Creates and verifies tickets: the signed, expiring part of a URL that lets a browser read an artifact's files.

    A ticket is valid on all masters in the cluster. It is the unpadded URL-safe Base64 of these parts:

    1. the hour at which it expires, counted from the Unix epoch;
    2. the digest of the artifact's files;
    3. the text "KIND DIGEST PROJECT" of its holder, if it has one;
    4. a truncated HMAC of the parts above.

    The HMAC's key is derived from `token`, the cluster token. A cluster without one uses its Raft `group_id` instead.
    """

    def __init__(self, token: str | None, group_id: str, now_ms: Callable[[], int]) -> None:
        self._key = hmac.digest((token or group_id).encode(), b"pistage shown files", "sha256")
        self._now_ms = now_ms

    def make(self, bundle: str, holder: TicketHolder | None = None) -> str:
        """Create the signed part of a URL (a "ticket") that grants temporary access to an artifact's files.

        `bundle` is the digest that identifies the files. Repeated calls within the same hour return the same ticket, so
        that browsers can cache the files.
        """
        next_full_hour = self._now_ms() // _HOUR_MS + 1
        expiry_hour = next_full_hour + _VALID_HOURS_MIN
        payload = expiry_hour.to_bytes(_HOUR_BYTES, "big") + bytes.fromhex(bundle)
        if holder is not None:
            payload += f"{holder.kind} {holder.digest} {holder.project}".encode()
        return urlsafe_b64encode(payload + self._sign(payload)).decode().rstrip("=")

    def read(self, ticket: str) -> tuple[str, TicketHolder | None]:
        """Verify the ticket in a signed URL.

        Return the digest of the artifact's files, and the credential that the URL was issued for.

        Raises PistageError `forbidden` if the ticket is expired or forged.
        """
        try:
            raw = b64decode(ticket, b"-_", padded=False, ignorechars=b"=")
        except ValueError:
            raw = b""  # this fails the signature check below
        payload = raw[:-_SIGNATURE_BYTES]
        signature = raw[-_SIGNATURE_BYTES:]
        is_authentic = hmac.compare_digest(self._sign(payload), signature)
        expiry_hour = int.from_bytes(payload[:_HOUR_BYTES], "big")
        if not is_authentic or expiry_hour <= self._now_ms() // _HOUR_MS:
            raise invalid_ticket_error()
        digest_end = _HOUR_BYTES + _DIGEST_BYTES
        bundle = payload[_HOUR_BYTES:digest_end].hex()
        rest = payload[digest_end:]
        if not rest:
            return bundle, None
        kind, digest, project = rest.decode().split(" ", 2)
        return bundle, TicketHolder(HolderKind(kind), digest, project)

    def _sign(self, payload: bytes) -> bytes:
        return hmac.new(self._key, payload, hashlib.sha256).digest()[:_SIGNATURE_BYTES]


def invalid_ticket_error() -> PistageError:
    """Build the error for a signed artifact URL that is invalid or has expired.

    The message is the same for every cause.
    """
    return PistageError(Code.FORBIDDEN, "this file link is invalid or has expired", hint="open the artifact again")
