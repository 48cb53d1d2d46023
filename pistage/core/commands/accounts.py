"""Commands about users, their roles in projects, and their tokens. `owner` is who makes the change."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

from pistage.core.access import Role, UserKind


@dataclass(frozen=True, slots=True, kw_only=True)
class AddUser:
    """Add a user. Refused if the name is taken, unless by a command with the same `request_key`."""

    kind: Literal["add_user"] = "add_user"
    at: int = 0
    name: str
    user_kind: UserKind = UserKind.LOCAL
    subject: str | None = None  # of a user of single sign-on, with its issuer
    is_operator: bool = False
    owner: str
    password: str | None = field(default=None, repr=False)  # its hash
    request_key: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class SetOperator:
    """Make a user an operator, or take that away. What groups give stays."""

    kind: Literal["set_operator"] = "set_operator"
    at: int = 0
    name: str
    is_operator: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class RemoveUser:
    """Remove a user with all roles, tokens, logins and links. What depends on them stops, or goes to the `heir`."""

    kind: Literal["remove_user"] = "remove_user"
    at: int = 0
    name: str
    heir: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class PutMember:
    """Give a user a role in a project, in place of the one that was given by hand before."""

    kind: Literal["put_member"] = "put_member"
    at: int = 0
    project: str
    user: str
    role: Role
    owner: str


@dataclass(frozen=True, slots=True, kw_only=True)
class RemoveMember:
    """Take away the role that was given by hand. What groups give stays. `heir` is as for `RemoveUser`."""

    kind: Literal["remove_member"] = "remove_member"
    at: int = 0
    project: str
    user: str
    heir: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class CreateToken:
    """Add a token of a user; see `access.Token`."""

    kind: Literal["create_token"] = "create_token"
    at: int = 0
    id: str
    digest: str
    user: str
    name: str = ""  # what it is for
    project: str | None
    role: Role | None = None
    ends_at: int
    owner: str
    known_by: tuple[str, ...] = ()  # who else has seen it, or a token by which it is made


@dataclass(frozen=True, slots=True, kw_only=True)
class RevokeToken:
    """Remove a token."""

    kind: Literal["revoke_token"] = "revoke_token"
    at: int = 0
    id: str


@dataclass(frozen=True, slots=True, kw_only=True)
class RefreshTokens:
    """Record which tokens were used of late."""

    kind: Literal["refresh_tokens"] = "refresh_tokens"
    at: int = 0
    used: tuple[str, ...]  # digests


@dataclass(frozen=True, slots=True, kw_only=True)
class RevokeClusterToken:
    """Stop accepting the cluster's token from clients. Agents and masters go on with it, and a new one is accepted."""

    kind: Literal["revoke_cluster_token"] = "revoke_cluster_token"
    at: int = 0
    digest: str
    agents_digest: str = ""  # the token as admissions know it, if no new agent may join with it


AccountCommand = (
    AddUser
    | SetOperator
    | RemoveUser
    | PutMember
    | RemoveMember
    | CreateToken
    | RevokeToken
    | RefreshTokens
    | RevokeClusterToken
)
