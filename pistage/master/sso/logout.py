"""The cookies that make a logout last at the identity provider, which keeps a session of its own.

One cookie holds the ID token of the login, which providers need to end their session without a confirmation. The other
marks a browser as logged out, so that its next login asks for credentials even if the provider's session has survived.
"""

from __future__ import annotations

from typing import Final

from aiohttp import web
from yarl import URL

from pistage.core import limits

_TOKEN_CHARS_MAX: Final = 2_000  # nginx allows 4 KiB of response headers by default, and Location may take 1 KiB
_NO_TOKEN: Final = "-"  # stored in place of an ID token that is too large
_LOGGED_OUT_S: Final = 400 * 24 * 3600  # the longest that browsers keep a cookie


class LogoutCookies:
    """Reads and writes the logout cookies of a cluster. `session_cookie` is the name of its session cookie."""

    def __init__(self, public_url: str, session_cookie: str) -> None:
        self._api = URL(f"{public_url}/api/v1/")
        self._token = f"sso_id_{session_cookie}"
        self._logged_out = f"sso_out_{session_cookie}"

    def note_login(self, response: web.Response, id_token: str) -> None:
        """Remember that the browser has logged in at the provider."""
        kept = id_token if len(id_token) <= _TOKEN_CHARS_MAX else _NO_TOKEN
        self._set(response, self._token, "session", kept, limits.LOGIN_AGE_MS // 1000)
        self._delete(response, self._logged_out, "sso/login")

    def note_logout(self, response: web.Response) -> None:
        """Remember that the browser has logged out, and discard its ID token."""
        self._delete(response, self._token, "session")
        self._set(response, self._logged_out, "sso/login", "1", _LOGGED_OUT_S)

    def id_token_in(self, request: web.Request) -> str | None:
        """Return the browser's ID token, "" if it was too large to keep, or None if the login did not use SSO."""
        kept = request.cookies.get(self._token) or None
        return "" if kept == _NO_TOKEN else kept

    def has_logged_out(self, request: web.Request) -> bool:
        """Return whether the browser has logged out since its last login at the provider."""
        return bool(request.cookies.get(self._logged_out))

    def _delete(self, response: web.Response, name: str, route: str) -> None:
        self._set(response, name, route, value="", age_s=0)

    def _set(self, response: web.Response, name: str, route: str, value: str, age_s: int) -> None:
        """Set a cookie that the browser sends only to the API route `route`. An `age_s` of 0 deletes it."""
        path = self._api.raw_path + route
        is_secure = self._api.scheme == "https"
        response.set_cookie(name, value, max_age=age_s, path=path, httponly=True, samesite="Lax", secure=is_secure)
