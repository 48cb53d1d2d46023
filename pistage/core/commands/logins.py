"""Commands about logins: browsers that may use the API without the token. Of their secrets there are only digests."""

from __future__ import annotations

from typing import Annotated

from pistage.core.field_versions import Since
from pistage.value import Hidden, Tagged


class LogIn(Tagged, tag="log_in", since=2):
    """Log in a browser that has shown the token, or whose user has proved who they are."""

    at: int = 0
    digest: str  # of the secret in its cookie
    owner: str
    idle_ms: int  # the login ends after this time without a request
    age_ms: int  # it ends after this time, used or not


class MakeLoginLink(Tagged, tag="make_login_link", since=2):
    """Make a link that logs in one browser, once. That of a user is an invitation."""

    at: int = 0
    digest: str  # of its code
    owner: str
    age_ms: int
    inviter: Annotated[str, Since(4)] = (
        ""  # who invites the owner: the link replaces earlier ones, and ends when this is no operator
    )


class UseLoginLink(Tagged, tag="use_login_link", since=2):
    """Log in a browser that has shown the code of a link. The link is gone then."""

    at: int = 0
    link: str  # digest of its code
    digest: str
    idle_ms: int
    age_ms: int


class RefreshLogins(Tagged, tag="refresh_logins", since=2):
    """Record which logins were used of late, and remove those that have ended."""

    at: int = 0
    used: tuple[str, ...]  # digests
    idle_ms: int
    age_ms: int


class LogOut(Tagged, tag="log_out", since=2):
    """End a login."""

    at: int = 0
    digest: str


class SetPassword(Tagged, tag="set_password", since=4):
    """Set the password of a local user. That ends the user's invitations, and all sessions but `by`."""

    at: int = 0
    user: str
    password: Hidden[str]  # its hash
    by: str = ""  # digest of the user's session or invitation that asks for it; refused if that has ended


LoginCommand = LogIn | MakeLoginLink | UseLoginLink | RefreshLogins | LogOut | SetPassword
