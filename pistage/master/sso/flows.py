"""The state of OIDC logins in progress: the `state` parameter (CSRF protection), the nonce and PKCE.

A "flow" is one login. The browser carries all data of a flow, so no master stores it, and any master can complete it.

- The browser has a secret in a cookie, which all its tabs share.
- `state` contains the flow's expiry and target page, and is signed together with that secret.
- The nonce and the PKCE verifier are derived from the secret and the payload of `state`. An attacker who sees only the
  flow's URLs lacks the secret, and so cannot complete the flow.

`state` is `PAYLOAD.SIGNATURE`, both in unpadded base64url. The payload is `EXPIRY_MS RANDOM PAGE`, followed by ` link`
if the flow links an account instead of logging in.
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
FLOW_S: Final = 15 * 60  # enough time to find a password and a second factor
_SECRET_BYTES: Final = 32
_SECRET: Final = re.compile(r"[A-Za-z0-9_-]{43}")  # 32 bytes in base64url
# The group `said` is the payload.
_STATE: Final = re.compile(r"(?P<said>[A-Za-z0-9_-]+)\.(?P<signature>[A-Za-z0-9_-]{43})")
# A path that starts with exactly one slash and has no control character or backslash. Browsers read `//host` and
# `/\host` as another site.
_PAGE: Final = re.compile(r"/(?!/)[^\x00-\x1f\x7f\\]*")
_URL_SAFE_CHARS: Final = "%/?#[]@!$&'*+,;=:()"  # characters that are not escaped in a URL


class SsoFlow(Frozen):
    """One SSO login, from the redirect to the provider until the callback."""

    page: str  # the path to open after the login
    state: str
    nonce: str
    verifier: Hidden[str]
    is_link: bool = False  # a logged-in user proves that an account is theirs, and nobody logs in

    @property
    def challenge(self) -> str:
        """Return the S256 code challenge for the PKCE verifier (RFC 7636, section 4.2)."""
        return _encoded(hashlib.sha256(self.verifier.encode()).digest())


class SsoFlows:
    """Starts SSO login flows, and verifies flows that were started by any master with the same `key`."""

    def __init__(self, key: str, now_ms: Callable[[], int]) -> None:
        self._key = key.encode()
        self._now_ms = now_ms

    def begin(self, secret: str, page: str, *, is_link: bool = False) -> SsoFlow:
        """Start an SSO login, and return the values that protect it.

        `secret` comes from the browser's cookie, and ties the login to that browser. `page` is the path to open after
        the login, and must have been validated by `checked_page`.
        """
        ends_at = self._now_ms() + 1000 * FLOW_S
        link_mark = " link" if is_link else ""
        payload = f"{ends_at} {secrets.token_urlsafe(16)} {page}{link_mark}"
        return self._flow(secret, _encoded(payload.encode()), page, is_link=is_link)

    def resume(self, secret: str, state: str) -> SsoFlow:
        """Verify a callback's `state` and return its flow.

        Raises PistageError `unauthenticated` unless this browser started the flow and it has not expired.
        """
        parts = _STATE.fullmatch(state)
        if parts is None or not self._is_signed(secret, parts["said"], parts["signature"]):
            raise PistageError(
                Code.UNAUTHENTICATED,
                "this login was not started in this browser, or has expired",
                hint="log in again; the browser must accept cookies",
            )
        payload = urlsafe_b64decode(parts["said"]).decode()
        ends_at, _random, page, *link_mark = payload.split(" ")
        if int(ends_at) <= self._now_ms():
            raise PistageError(
                Code.UNAUTHENTICATED, f"this login took over {FLOW_S // 60} minutes", hint="log in again"
            )
        return self._flow(secret, parts["said"], page, is_link=bool(link_mark))

    def _is_signed(self, secret: str, payload: str, signature: str) -> bool:
        """Return whether `signature` was made for this encoded payload and for the browser with this `secret`."""
        if not _SECRET.fullmatch(secret):
            return False
        return hmac.compare_digest(signature, self._derive("state", secret, payload))

    def _flow(self, secret: str, payload: str, page: str, *, is_link: bool) -> SsoFlow:
        return SsoFlow(
            page=page,
            state=f"{payload}.{self._derive('state', secret, payload)}",
            nonce=self._derive("nonce", secret, payload),
            verifier=self._derive("verifier", secret, payload),
            is_link=is_link,
        )

    def _derive(self, purpose: str, secret: str, payload: str) -> str:
        return _encoded(hmac.digest(self._key, f"{purpose} {secret} {payload}".encode(), "sha256"))


def secret_for(cookie: str) -> str:
    """Return the secret that ties SSO logins to one browser.

    It is taken from the browser's cookie, or generated if the cookie is missing or malformed.
    """
    return cookie if _SECRET.fullmatch(cookie) else secrets.token_urlsafe(_SECRET_BYTES)


def checked_page(path: str) -> str:
    """Validate and escape the path to open after a login, so that it can be appended to `public_url`.

    Raises PistageError `usage` if it could lead anywhere else, which prevents open redirects.
    """
    page = quote(path, safe=_URL_SAFE_CHARS, errors="replace")
    without_query = re.split("[?#]", page)[0]
    parts = unquote(without_query).split("/")
    if not _PAGE.fullmatch(path) or ".." in parts or len(page) > limits.LOGIN_TARGET_CHARS_MAX:
        raise PistageError(
            Code.USAGE,
            f"next: expected a path of this cluster, of at most {limits.LOGIN_TARGET_CHARS_MAX} characters",
            hint="such as /runs",
        )
    return page


def _encoded(raw: bytes) -> str:
    return urlsafe_b64encode(raw).decode().rstrip("=")
