"""Signed proofs that a browser has logged in to an account at the provider, which a user confirms to link the account.

No master stores a proof. It is valid only in the browser session that obtained it, so a proof that is sent to somebody
else links nothing.
"""

from __future__ import annotations

import hmac
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Callable

from pistage.core import codec
from pistage.errors import Code, PistageError
from pistage.master.sso.flows import FLOW_S
from pistage.remedies import RemedyCode
from pistage.value import Frozen


class ProvenAccount(Frozen):
    """An account to which a browser has logged in."""

    provider: str
    account_id: str
    login: str


class _Statement(Frozen):
    account: ProvenAccount
    ends_at: int


class AccountProofs:
    """Issues proofs, and verifies those of any master with the same `key`."""

    def __init__(self, key: str, now_ms: Callable[[], int]) -> None:
        self._key = key.encode()
        self._now_ms = now_ms

    def issue(self, session: str, account: ProvenAccount) -> str:
        """Return a proof for the browser session with the digest `session`."""
        statement = _Statement(account=account, ends_at=self._now_ms() + 1000 * FLOW_S)
        text = urlsafe_b64encode(codec.to_json(_Statement, statement).encode()).decode().rstrip("=")
        return f"{text}.{self._signature(session, text)}"

    def verify(self, session: str, proof: str) -> ProvenAccount:
        """Return a proof's account. Raise PistageError `forbidden` if it has expired, or is for another session."""
        text, _, signature = proof.partition(".")
        if proof.isascii() and hmac.compare_digest(signature, self._signature(session, text)):
            statement: _Statement = codec.from_json(_Statement, urlsafe_b64decode(text).decode())
            if statement.ends_at > self._now_ms():
                return statement.account
        message = "this request to link an account has expired, or was not started in this browser session"
        raise PistageError(Code.FORBIDDEN, message, remedy=RemedyCode.LINK_OWN_ACCOUNT.of())

    def _signature(self, session: str, text: str) -> str:
        return hmac.new(self._key, f"{session} {text}".encode(), "sha256").hexdigest()
