"""Raft commands for browser sessions ("logins"), login links and passwords.

A session lets a browser use the API without a token. The commands contain only digests of the secrets.
"""

from __future__ import annotations

from typing import Annotated

from pistage.core.field_versions import Since
from pistage.value import Hidden, Tagged


class LogIn(Tagged, tag="log_in", since=2):
    """Create a session for a browser that presented the cluster token, or whose user has authenticated."""

    at: int = 0
    digest: str  # digest of the secret in the session cookie
    owner: str
    idle_ms: int  # the session expires after this long without a request
    age_ms: int  # the session expires after this long, even if it is in use


class MakeLoginLink(Tagged, tag="make_login_link", since=2):
    """Create a single-use link that logs a browser in.

    An invitation link, with which a user sets a password, is such a link.
    """

    at: int = 0
    digest: str  # digest of the link's code
    owner: str
    age_ms: int
    # The inviting user. If set, the link replaces earlier links, and expires if the inviter loses cluster
    # administrator rights.
    inviter: Annotated[str, Since(4)] = ""


class UseLoginLink(Tagged, tag="use_login_link", since=2):
    """Create a session for a browser that presented the code of a login link, and delete the link."""

    at: int = 0
    link: str  # digest of the link's code
    digest: str
    idle_ms: int
    age_ms: int


class RefreshLogins(Tagged, tag="refresh_logins", since=2):
    """Extend the sessions that were used recently, and delete expired sessions."""

    at: int = 0
    used: tuple[str, ...]  # session digests
    idle_ms: int
    age_ms: int


class LogOut(Tagged, tag="log_out", since=2):
    """End a browser session."""

    at: int = 0
    digest: str


class SetPassword(Tagged, tag="set_password", since=4):
    """Set a local user's password.

    This invalidates the user's invitation links, and ends all their sessions except the one that made the request
    (`by`).
    """

    at: int = 0
    user: str
    password: Hidden[str]  # password hash
    by: str = ""  # digest of the requesting session or invitation; the command is rejected if that has expired


LoginCommand = LogIn | MakeLoginLink | UseLoginLink | RefreshLogins | LogOut | SetPassword
