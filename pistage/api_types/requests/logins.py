"""Request bodies for password changes and terminal logins."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from pistage.api_types.requests.common import Body
from pistage.core import limits
from pistage.value import Hidden


class PasswordBody(Body):
    """A new password. The current password is also required, unless the session started from an invitation link."""

    password: Hidden[Annotated[str, Meta(max_length=limits.LOGIN_BODY_BYTES_MAX)]]
    current: Hidden[Annotated[str, Meta(max_length=limits.LOGIN_BODY_BYTES_MAX)] | None] = None


class AccountProofBody(Body):
    """The proof of a login at the provider, with which a user links their own account."""

    proof: Annotated[str, Meta(max_length=limits.LOGIN_BODY_BYTES_MAX)]


class AccountLoginBody(Body):
    """Whether an account that the user has linked may log them in. The user's password confirms the choice."""

    account_id: Annotated[str, Meta(min_length=1, max_length=limits.LOGIN_BODY_BYTES_MAX)]
    is_allowed: bool
    password: Hidden[Annotated[str, Meta(max_length=limits.LOGIN_BODY_BYTES_MAX)]]


class DeviceLoginBody(Body):
    """The project to restrict a terminal's API token to. By default it is valid in all of the user's projects."""

    project: Annotated[str, Meta(min_length=1, max_length=limits.NAME_CHARS_MAX)] | None = None


class DeviceSecretBody(Body):
    """The request with which a terminal polls for its API token while the user confirms the login in a browser.

    The terminal received `secret` when it started this device login.
    """

    secret: Hidden[Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)]]


class TerminalTokenBody(DeviceLoginBody):
    """Credentials for a terminal login: a `user` and `password`, or an `invitation` code and a new `password`."""

    user: Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)] | None = None
    invitation: Hidden[Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)] | None] = None
    password: Hidden[Annotated[str, Meta(max_length=limits.LOGIN_BODY_BYTES_MAX)]]
