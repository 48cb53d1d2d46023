"""Who sends a request: the credential that it shows, and the caller for whom that stands."""

from __future__ import annotations

import asyncio
import hashlib
import secrets
from collections.abc import Awaitable, Callable, Mapping
from enum import Enum, auto
from typing import Final

from aiohttp import web

from pistage.core.access import ANONYMOUS, DEFAULT_PROJECT, Role, Session, Token
from pistage.value import Frozen, Hidden, field

#: How the tokens of users begin, so that scanners for leaked secrets can know them.
TOKEN_PREFIX: Final = "pst_"
_ID_BYTES, _SECRET_BYTES = 6, 32


class CredentialKind(Enum):
    """What a client shows."""

    NOTHING = auto()
    NOT_NEEDED = auto()  # the master has no token
    CLUSTER_TOKEN = auto()
    USER_TOKEN = auto()
    COOKIE = auto()


class Credential(Frozen, kw_only=False):
    """What a client has shown. `secret` is the token of a user or the value of a cookie, and may be neither."""

    kind: CredentialKind
    secret: Hidden[str] = ""


class Caller(Frozen):
    """A client, with what it may do by the credential that it has shown."""

    name: str  # of a user, or one of the owners that are none
    credential: str  # for people: "token 1f2e…", "session 9a8b…", "cluster token" or "none"
    is_operator: bool = False
    roles: Mapping[str, Role] = field(default_factory=dict)  # by project
    token: Token | None = None
    session: Session | None = None

    @property
    def ends_at(self) -> int | None:
        """When the credential expires, milliseconds UTC."""
        lasting = self.token or self.session
        return None if lasting is None else lasting.ends_at

    @property
    def default_project(self) -> str:
        """The project of requests that name none."""
        return (self.token and self.token.project) or DEFAULT_PROJECT

    @property
    def witnesses(self) -> tuple[str, ...]:
        """Who may see the answers to this client: its user, and whoever has seen its token."""
        return tuple(sorted({self.name, *(self.token.makers if self.token else ())}))

    def role_in(self, project: str) -> Role | None:
        """The role in a project. An operator is an admin of all."""
        return Role.ADMIN if self.is_operator else self.roles.get(project)


NOBODY: Final = Caller(name=ANONYMOUS, credential="none")
#: The caller of a request, also of one that is refused. Routes that are open or internal have none.
CALLER: Final = web.RequestKey("caller", Caller)
#: The project of the run that a request is about, once that is found. For an operator it may be another than is named.
PROJECT_OF_RUN: Final = web.RequestKey("project_of_run", str)
#: Decides again whether the request is allowed, if anything has changed since; raises PistageError if it is not.
Confirm = Callable[[], Awaitable[None]]
CONFIRM: Final[web.RequestKey[Confirm]] = web.RequestKey("confirm")
#: A handler that puts an event here is told by it when its caller loses access, and is not hung up on.
WITHDRAWN: Final = web.RequestKey("withdrawn", asyncio.Event)


def project_named(request: web.Request, caller: Caller) -> str:
    """The name of the project that a request is in, whether or not there is such a project."""
    return request.get(PROJECT_OF_RUN) or request.query.get("project", caller.default_project)


def new_token(request_digest: str = "") -> tuple[str, str]:
    """The id and the text of a new token for a user. Requests with the same digest get the same id."""
    token_id = request_digest[: 2 * _ID_BYTES] or secrets.token_hex(_ID_BYTES)
    return token_id, f"{TOKEN_PREFIX}{token_id}_{secrets.token_urlsafe(_SECRET_BYTES)}"


def digest_of_token(text: str) -> str:
    """The digest by which the state knows a user's token."""
    return hashlib.sha256(text.encode("utf-8", "surrogateescape")).hexdigest()
