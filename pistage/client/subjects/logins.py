"""Requests that get a token for a terminal. They need no credential."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from pistage.client.calls import Calls

if TYPE_CHECKING:
    from pistage.api_types.logins import LoginOptions, NewDeviceLogin, TerminalToken


class LoginCalls(Calls):
    """One method for each route."""

    async def fetch_login_options(self) -> LoginOptions:
        """Fetch the ways in which a person can log in."""
        return cast("LoginOptions", await self._get("/session/options"))

    async def begin_device_login(self, project: str | None = None) -> NewDeviceLogin:
        """Get a code that a person confirms in a browser, for a token of `project` or of all their projects."""
        return cast("NewDeviceLogin", await self._post("/device-logins", {"project": project}))

    async def fetch_device_token(self, secret: str) -> TerminalToken | None:
        """Fetch the token for the secret of a code; None until it is confirmed. PistageError `not_found` at its end."""
        return cast("TerminalToken | None", await self._post("/device-logins/token", {"secret": secret}))

    async def log_in(
        self, password: str, *, user: str | None = None, invitation: str | None = None, project: str | None = None
    ) -> TerminalToken:
        """Make a token by the password of a `user`, or by the code of an `invitation`, which sets the password."""
        shown = {"user": user, "invitation": invitation, "password": password, "project": project}
        return cast("TerminalToken", await self._post("/session/token", shown))
