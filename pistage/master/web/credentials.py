"""Authentication between masters: a credential derived from the cluster token, and proofs of the cluster keys."""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Sequence
from typing import Final

#: The header that carries a proof for each cluster key that a master has. Masters of earlier releases ignore it.
KEY_PROOFS: Final = "Pistage-Master-Proofs"


def credential_of(token: str | None) -> str | None:
    """Return the credential with which masters authenticate to each other, derived from the cluster token.

    Having a separate credential prevents clients and agents from calling the master-to-master routes by accident. It is
    no protection against a client that has the cluster token and deliberately derives the credential.
    """
    if not token:
        return token
    return hmac.new(token.encode(), b"pistage masters", hashlib.sha256).hexdigest()


def headers_of_master(token: str | None, key_proofs: Sequence[str]) -> dict[str, str]:
    """Return the authentication headers for requests to other masters."""
    if not token:
        return {}
    proofs = {KEY_PROOFS: " ".join(key_proofs)} if key_proofs else {}
    return {"Authorization": f"Bearer {credential_of(token)}"} | proofs
