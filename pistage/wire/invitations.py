"""The line with which new agents join: where the masters are, whom to trust there, and a secret."""

from __future__ import annotations

import base64
import hashlib
import hmac
import json
from typing import Final

from pistage.core.values.text import strip_invisible
from pistage.errors import Code, PistageError
from pistage.value import Frozen, Hidden

#: Where an invitation is accepted.
JOIN_PATH: Final = "/agent/v1/join"
#: The header in which an agent proves that it has its id, by the secret that it showed so far. It is no field of the
#: body, since the first masters that accept invitations refuse fields that they do not know.
PROOF: Final = "Pistage-Agent-Proof"
_PREFIX: Final = "pistage-agent-"


class Invitation(Frozen):
    """What `pistage agent token` prints, and `pistage serve --role agent --join` takes."""

    masters: tuple[str, ...]
    authority: str = ""  # as `tls_ca` of agents has it
    secret: Hidden[str]

    def line(self) -> str:
        """The invitation as one word."""
        text = json.dumps([self.masters, self.authority, self.secret], separators=(",", ":"))
        return _PREFIX + base64.urlsafe_b64encode(text.encode()).decode().rstrip("=")


def digest_of(secret: str) -> str:
    """The digest by which masters know the secret of an invitation, or that of an agent."""
    return hashlib.sha256(b"pistage agent " + secret.encode("utf-8", "surrogateescape")).hexdigest()


def proof_of(digest: str, invitation: str) -> str:
    """What shows to whoever knows the digest of a secret, and to nobody else, that an agent has that secret.

    It is good for the `invitation` with this secret alone, which may be that of another cluster.
    """
    return hmac.new(digest.encode(), b"pistage agent joins " + invitation.encode(), hashlib.sha256).hexdigest()


def invitation_in(line: str) -> Invitation:
    """The invitation in a line. PistageError `usage` for anything else."""
    text = strip_invisible("".join(line.split())).strip("'\"").removeprefix(_PREFIX)
    try:
        match json.loads(base64.urlsafe_b64decode(text + "=" * (-len(text) % 4))):
            case [[str(), *_] as masters, str(authority), str(secret)] if all(isinstance(one, str) for one in masters):
                return Invitation(masters=tuple(masters), authority=authority, secret=secret)
    except ValueError:  # includes UnicodeDecodeError and binascii.Error
        pass
    raise PistageError(
        Code.USAGE,
        "join is not a join token from `pistage agent token`",
        hint="copy all of it; it begins with " + _PREFIX,
    )
