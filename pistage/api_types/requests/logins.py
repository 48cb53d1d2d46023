"""Bodies of requests about passwords, and about logins of terminals."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from pistage.api_types.requests.common import Body
from pistage.core import limits
from pistage.value import Hidden


class PasswordBody(Body):
    """A new password, and the current one unless the session began with an invitation."""

    password: Hidden[Annotated[str, Meta(max_length=limits.LOGIN_BODY_BYTES_MAX)]]
    current: Hidden[Annotated[str, Meta(max_length=limits.LOGIN_BODY_BYTES_MAX)] | None] = None


class DeviceLoginBody(Body):
    """The project that the token is for; all of the user's unless set."""

    project: Annotated[str, Meta(min_length=1, max_length=limits.NAME_CHARS_MAX)] | None = None


class DeviceSecretBody(Body):
    """The secret that came with a code."""

    secret: Hidden[Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)]]


class TerminalTokenBody(DeviceLoginBody):
    """A `user` and the `password`, or the code of an `invitation` and a new `password`."""

    user: Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)] | None = None
    invitation: Hidden[Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)] | None] = None
    password: Hidden[Annotated[str, Meta(max_length=limits.LOGIN_BODY_BYTES_MAX)]]
