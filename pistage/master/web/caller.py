"""Types for a request's credential and authenticated caller, and the format of API tokens."""

from __future__ import annotations

import asyncio
import hashlib
import secrets
from collections.abc import Awaitable, Callable, Mapping
from enum import Enum, auto
from typing import Final

from aiohttp import web

from pistage.core.access import ANONYMOUS, DEFAULT_PROJECT, Role, Session, Token, TokenScope
from pistage.value import Frozen, Hidden, field

#: The prefix of API tokens, which lets secret scanners recognize leaked tokens.
TOKEN_PREFIX: Final = "pst_"
_ID_BYTES = 6
_SECRET_BYTES = 32


class CredentialKind(Enum):
    """The kind of credential that a client presented."""

    NOTHING = auto()
    NOT_NEEDED = auto()  # the cluster has no token
    CLUSTER_TOKEN = auto()
    USER_TOKEN = auto()
    COOKIE = auto()


class Credential(Frozen, kw_only=False):
    """The credential that a client sent with a request, before it is verified.

    `secret` is the API token or the value of the session cookie.
    """

    kind: CredentialKind
    secret: Hidden[str] = ""


class Caller(Frozen):
    """An authenticated client, with the rights that its credential grants."""

    name: str  # a user name, or a reserved name for callers that are not users
    credential: str  # for display: "token 1f2e…", "session 9a8b…", "cluster token" or "none"
    is_operator: bool = False
    roles: Mapping[str, Role] = field(default_factory=dict)  # by project
    token: Token | None = None
    session: Session | None = None
    sees_all_projects: bool = False  # a cluster administrator whose token is not limited to one project

    @property
    def scope(self) -> TokenScope | None:
        """Return the single purpose of the caller's API token, if it has one."""
        return None if self.token is None else self.token.scope

    @property
    def ends_at(self) -> int | None:
        """Return when the credential expires, in Unix milliseconds, or None if it does not."""
        credential = self.token or self.session
        return None if credential is None else credential.ends_at

    @property
    def default_project(self) -> str:
        """Return the project to use for requests that specify none."""
        if self.token and self.token.project:
            return self.token.project
        return DEFAULT_PROJECT

    @property
    def witnesses(self) -> tuple[str, ...]:
        """Return the names of all users who could be behind this request: the authenticated user, and any other users
        who have seen the API token that it uses.
        """
        return tuple(sorted({self.name, *(self.token.makers if self.token else ())}))

    def role_in(self, project: str) -> Role | None:
        """Return the caller's role in a project, or None. A cluster administrator is an admin of every project."""
        return Role.ADMIN if self.is_operator else self.roles.get(project)


ANONYMOUS_CALLER: Final = Caller(name=ANONYMOUS, credential="none")
#: The caller of a request, which is set even if the request is rejected. Open and internal routes have none.
CALLER: Final = web.RequestKey("caller", Caller)
#: The project of the requested run, once it is resolved. For a cluster administrator, it may differ from the project
#: that the request specifies.
PROJECT_OF_RUN: Final = web.RequestKey("project_of_run", str)
#: Authorizes the request again if anything has changed, and raises PistageError if it is now denied.
Confirm = Callable[[], Awaitable[None]]
CONFIRM: Final[web.RequestKey[Confirm]] = web.RequestKey("confirm")
#: A handler can store an event under this key. If the caller loses access, the event is then set instead of the
#: connection being closed.
WITHDRAWN: Final = web.RequestKey("withdrawn", asyncio.Event)


def project_named(request: web.Request, caller: Caller) -> str:
    """Return the name of a request's project, without checking that the project exists."""
    return request.get(PROJECT_OF_RUN) or request.query.get("project", caller.default_project)


def new_token(request_digest: str = "") -> tuple[str, str]:
    """Generate an API token, and return its id and its secret string.

    If `request_digest` is given, the id is derived from it, so that a retried request gets the same token id.
    """
    token_id = request_digest[: 2 * _ID_BYTES] or secrets.token_hex(_ID_BYTES)
    return token_id, f"{TOKEN_PREFIX}{token_id}_{secrets.token_urlsafe(_SECRET_BYTES)}"


def digest_of_token(text: str) -> str:
    """Return the digest under which an API token is stored."""
    return hashlib.sha256(text.encode("utf-8", "surrogateescape")).hexdigest()
