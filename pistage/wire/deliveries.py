"""The format in which a master stores accepted webhook deliveries and forwards them to the leader."""

from __future__ import annotations

import hashlib
import hmac
from typing import Any

from pistage.core import codec
from pistage.core.model import Instant
from pistage.value import Frozen, replace


class AcceptedDelivery(Frozen):
    """A webhook request whose signature a master has verified, in the form in which it is forwarded to the leader.

    `payload` is JSON with only the values that the webhook uses. If there is no payload, `refusal` gives the reason.
    `proof` is an HMAC under the webhook's secret, which shows the leader that the forwarding master did verify the
    request.
    """

    id: str
    at: Instant
    webhook_id: str
    event: str | None
    keys: tuple[str, ...]  # deduplication keys, which keep a resent request from starting a second run
    payload: str = ""
    refusal: dict[str, Any] | None = None  # problem+json
    proof: str = ""
    address: str = ""  # the sender's address, for the audit log

    def proven(self, secret: str) -> AcceptedDelivery:
        """Return a signed copy of this webhook delivery, as proof to the leader that a master has verified it.

        The signature is an HMAC whose key is the webhook's `secret`. It is stored in the field `proof`.
        """
        return replace(self, proof=self._proof(secret))

    def is_proven(self, secret: str) -> bool:
        """Return whether a master has signed this forwarded webhook delivery, that is, whether `proof` is a valid HMAC
        under the webhook's `secret`.
        """
        return hmac.compare_digest(self.proof.encode(), self._proof(secret).encode())

    def _proof(self, secret: str) -> str:
        proven = codec.to_jsonable(AcceptedDelivery, replace(self, proof=""))
        del proven["address"]  # masters of older releases do not have this field
        text = codec.canonical_json(proven)
        return hmac.new(secret.encode(), text.encode("utf-8", "surrogatepass"), hashlib.sha256).hexdigest()


def pack_accepted(accepted: AcceptedDelivery) -> bytes:
    """Serialize a verified webhook delivery as JSON, in order to store it or forward it to the leader."""
    return codec.to_json(AcceptedDelivery, accepted).encode()


def unpack_accepted(raw: bytes) -> AcceptedDelivery:
    """Deserialize a verified webhook request from the JSON in which it was stored or forwarded to the leader.

    Raise `PistageError` (`internal`) if the JSON is malformed.
    """
    accepted: AcceptedDelivery = codec.from_json(AcceptedDelivery, raw)
    return accepted
