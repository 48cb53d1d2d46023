"""Accepted deliveries of webhooks: the form in which a master stores them and forwards them to the leader."""

from __future__ import annotations

import hashlib
import hmac
from typing import Any

from pistage.core import codec
from pistage.core.model import Instant
from pistage.value import Frozen, replace


class AcceptedDelivery(Frozen):
    """A delivery whose signature was correct.

    `payload` is JSON with only the values that the webhook uses; without one, `refusal` says why. `proof` shows the
    leader that the forwarding master checked it with the webhook's secret.
    """

    id: str
    at: Instant
    webhook_id: str
    event: str | None
    keys: tuple[str, ...]
    payload: str = ""
    refusal: dict[str, Any] | None = None  # problem+json
    proof: str = ""
    address: str = ""  # of its sender, for the audit trail

    def proven(self, secret: str) -> AcceptedDelivery:
        """The same delivery with its proof."""
        return replace(self, proof=self._proof(secret))

    def is_proven(self, secret: str) -> bool:
        """Whether the proof was made with this secret."""
        return hmac.compare_digest(self.proof.encode(), self._proof(secret).encode())

    def _proof(self, secret: str) -> str:
        proven = codec.to_jsonable(AcceptedDelivery, replace(self, proof=""))
        del proven["address"]  # masters of earlier releases do not know it
        text = codec.canonical_json(proven)
        return hmac.new(secret.encode(), text.encode("utf-8", "surrogatepass"), hashlib.sha256).hexdigest()


def pack_accepted(accepted: AcceptedDelivery) -> bytes:
    """A delivery as JSON bytes."""
    return codec.to_json(AcceptedDelivery, accepted).encode()


def unpack_accepted(raw: bytes) -> AcceptedDelivery:
    """The delivery in the bytes of `pack_accepted`. PistageError `internal` for anything else."""
    accepted: AcceptedDelivery = codec.from_json(AcceptedDelivery, raw)
    return accepted
