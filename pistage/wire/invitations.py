"""Join tokens for new agents ("invitation" and "line" in identifiers).

A token encodes the masters' URLs, the CA to trust, and a secret.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import json
from typing import Final

from pistage.core.values.text import strip_invisible
from pistage.errors import Code, PistageError
from pistage.value import Frozen, Hidden

#: The endpoint at which an agent redeems a join token.
JOIN_PATH: Final = "/agent/v1/join"
#: The header in which an agent proves that it owns its id, using its previous secret. It is not a body field, because
#: the first release with join tokens rejects unknown fields.
PROOF: Final = "Pistage-Agent-Proof"
_PREFIX: Final = "pistage-agent-"


class Invitation(Frozen):
    """A join token, as printed by `pistage agent token` and accepted by `pistage serve --role agent --join`."""

    masters: tuple[str, ...]
    authority: str = ""  # in the format of the agent's `tls_ca` setting
    secret: Hidden[str]

    def line(self) -> str:
        """Encode the join token as a single string without whitespace."""
        text = json.dumps([self.masters, self.authority, self.secret], separators=(",", ":"))
        return _PREFIX + base64.urlsafe_b64encode(text.encode()).decode().rstrip("=")


def digest_of(secret: str) -> str:
    """Return the digest under which masters store the secret of a join token or of an agent."""
    return hashlib.sha256(b"pistage agent " + secret.encode("utf-8", "surrogateescape")).hexdigest()


def proof_of(digest: str, invitation: str) -> str:
    """Return an HMAC that lets a joining agent prove that it knows its own secret, without sending the secret.

    `digest` is the hash of the agent's secret, and serves as the HMAC key.

    `invitation` is the secret of the join token that the agent uses, and the proof is valid only with that token. If
    the token came from a different cluster, that cluster therefore cannot reuse the proof elsewhere.
    """
    return hmac.new(digest.encode(), b"pistage agent joins " + invitation.encode(), hashlib.sha256).hexdigest()


def parse_join_token(line: str) -> Invitation:
    """Parse a join token. Raise `PistageError` (`usage`) if it is malformed."""
    # A pasted token may have gained line breaks, invisible characters or quotes.
    without_whitespace = "".join(line.split())
    text = strip_invisible(without_whitespace).strip("'\"").removeprefix(_PREFIX)
    try:
        # Characters outside the alphabet, such as a full stop after the token, are ignored.
        decoded = base64.b64decode(text, b"-_", validate=False, padded=False, ignorechars=b"")
        match json.loads(decoded):
            case [list(masters), str(authority), str(secret)] if _are_urls(masters):
                return Invitation(masters=tuple(masters), authority=authority, secret=secret)
    except ValueError:  # includes UnicodeDecodeError and binascii.Error
        pass
    raise PistageError(
        Code.USAGE,
        "the value of `join` is not a join token from `pistage agent token`",
        hint="copy the whole token; it starts with " + _PREFIX,
    )


def _are_urls(masters: list[object]) -> bool:
    """Return whether the list has at least one item, and only strings."""
    return bool(masters) and all(isinstance(url, str) for url in masters)
