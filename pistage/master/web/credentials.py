"""What masters show each other: a credential that follows from the token, and proofs of their cluster keys."""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Sequence
from typing import Final

#: The header with a proof for each cluster key that a master has. Masters of earlier releases ignore it.
KEY_PROOFS: Final = "Pistage-Master-Proofs"


def credential_of(token: str | None) -> str | None:
    """The masters' credential. It keeps clients and agents off their routes, unless these work it out."""
    return token and hmac.new(token.encode(), b"pistage masters", hashlib.sha256).hexdigest()


def headers_of_master(token: str | None, key_proofs: Sequence[str]) -> dict[str, str]:
    """The headers of each request to another master."""
    if not token:
        return {}
    proofs = {KEY_PROOFS: " ".join(key_proofs)} if key_proofs else {}
    return {"Authorization": f"Bearer {credential_of(token)}"} | proofs
