"""Logins that are under way at the provider. The browser carries them: no master stores one, and any can finish it.

The browser has a secret in a cookie. `state` holds the end of the flow and its page, signed together with that secret.
The nonce and the verifier of PKCE follow from both, so whoever sees only the addresses of a flow cannot finish it. One
secret serves all tabs of a browser.
"""

from __future__ import annotations

import hashlib
import hmac
import re
import secrets
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Callable
from typing import Final
from urllib.parse import quote, unquote

from pistage.core import limits
from pistage.errors import Code, PistageError
from pistage.value import Frozen, Hidden

CALLBACK_PATH: Final = "/api/v1/sso/callback"
FLOW_S: Final = 15 * 60  # time enough to find a password and a second factor
_SECRET_BYTES: Final = 32
_SECRET: Final = re.compile(r"[A-Za-z0-9_-]{43}")
_STATE: Final = re.compile(r"(?P<said>[A-Za-z0-9_-]+)\.(?P<signature>[A-Za-z0-9_-]{43})")
_PAGE: Final = re.compile(r"/(?!/)[^\x00-\x1f\x7f\\]*")
_AS_THEY_ARE: Final = "%/?#[]@!$&'*+,;=:()"  # in a URL


class SsoFlow(Frozen):
    """One login, from the redirect to the provider until the callback."""

    page: str  # the path to open afterwards
    state: str
    nonce: str
    verifier: Hidden[str]

    @property
    def challenge(self) -> str:
        """The verifier's S256 (RFC 7636, section 4.2)."""
        return _encoded(hashlib.sha256(self.verifier.encode()).digest())


class SsoFlows:
    """Begins flows, and recognizes those of all masters that have the same `key`."""

    def __init__(self, key: str, now_ms: Callable[[], int]) -> None:
        self._key, self._now_ms = key.encode(), now_ms

    def begin(self, secret: str, page: str) -> SsoFlow:
        """A new flow for the browser with this secret, to a page that `checked_page` gave."""
        said = f"{self._now_ms() + 1000 * FLOW_S} {secrets.token_urlsafe(16)} {page}"
        return self._flow(secret, _encoded(said.encode()), page)

    def resume(self, secret: str, state: str) -> SsoFlow:
        """The flow of a callback. PistageError `unauthenticated` unless this browser began it, and not long ago."""
        parts = _STATE.fullmatch(state)
        if not (
            parts
            and _SECRET.fullmatch(secret)
            and hmac.compare_digest(parts["signature"], self._derive("state", secret, parts["said"]))
        ):
            raise PistageError(
                Code.UNAUTHENTICATED,
                "this login was not begun in this browser, or too long ago",
                hint="log in again; the browser must accept cookies",
            )
        ends_at, _, page = urlsafe_b64decode(parts["said"] + "==").decode().split(" ")
        if int(ends_at) <= self._now_ms():
            raise PistageError(
                Code.UNAUTHENTICATED, f"this login took over {FLOW_S // 60} minutes", hint="log in again"
            )
        return self._flow(secret, parts["said"], page)

    def _flow(self, secret: str, said: str, page: str) -> SsoFlow:
        return SsoFlow(
            page=page,
            state=f"{said}.{self._derive('state', secret, said)}",
            nonce=self._derive("nonce", secret, said),
            verifier=self._derive("verifier", secret, said),
        )

    def _derive(self, purpose: str, secret: str, said: str) -> str:
        return _encoded(hmac.digest(self._key, f"{purpose} {secret} {said}".encode(), "sha256"))


def secret_for(cookie: str) -> str:
    """The secret of a browser: that of its cookie, else a new one."""
    return cookie if _SECRET.fullmatch(cookie) else secrets.token_urlsafe(_SECRET_BYTES)


def checked_page(path: str) -> str:
    """The path, ready to be put behind `public_url`. PistageError `usage` if it could lead anywhere else."""
    page = quote(path, safe=_AS_THEY_ARE, errors="replace")
    parts = unquote(re.split("[?#]", page)[0]).split("/")
    if not _PAGE.fullmatch(path) or ".." in parts or len(page) > limits.LOGIN_TARGET_CHARS_MAX:
        raise PistageError(
            Code.USAGE,
            f"next: expected a path of this cluster, of at most {limits.LOGIN_TARGET_CHARS_MAX} characters",
            hint="such as /runs",
        )
    return page


def _encoded(raw: bytes) -> str:
    return urlsafe_b64encode(raw).decode().rstrip("=")
