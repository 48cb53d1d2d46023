"""Client methods for logging in from a terminal, by password or device code. They need no credential."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from pistage.client.calls import Calls

if TYPE_CHECKING:
    from pistage.api_types.logins import LoginOptions, NewDeviceLogin, TerminalToken


class LoginCalls(Calls):
    """The `Client` methods that obtain a token for `pistage login`."""

    async def fetch_login_options(self) -> LoginOptions:
        """Fetch the login methods that the cluster offers."""
        return cast("LoginOptions", await self._get("/session/options"))

    async def begin_device_login(self, project: str | None = None) -> NewDeviceLogin:
        """Request a device code, which the user confirms in a browser. The token is for `project`, or all projects."""
        return cast("NewDeviceLogin", await self._post("/device-logins", {"project": project}))

    async def fetch_device_token(self, secret: str) -> TerminalToken | None:
        """Poll for the token of a device login, and return None until the user has confirmed the code.

        Raises PistageError `not_found` once the code is no longer valid.
        """
        return cast("TerminalToken | None", await self._post("/device-logins/token", {"secret": secret}))

    async def log_in(
        self, password: str, *, user: str | None = None, invitation: str | None = None, project: str | None = None
    ) -> TerminalToken:
        """Obtain a token with the password of `user`, or with an `invitation` code, which also sets the password."""
        credentials = {"user": user, "invitation": invitation, "password": password, "project": project}
        return cast("TerminalToken", await self._post("/session/token", credentials))
