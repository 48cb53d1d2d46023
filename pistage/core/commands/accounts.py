"""Commands about users, their roles in projects, and their tokens. `owner` is who makes the change."""

from __future__ import annotations

from typing import Annotated

from pistage.core.access import Role, UserKind
from pistage.core.field_versions import Since
from pistage.value import Hidden, Tagged


class AddUser(Tagged, tag="add_user", since=4):
    """Add a user. Refused if the name is taken, unless by a command with the same `request_key`."""

    at: int = 0
    name: str
    user_kind: UserKind = UserKind.LOCAL
    subject: str | None = None  # of a user of single sign-on, with its issuer
    is_operator: bool = False
    owner: str
    password: Hidden[str | None] = None  # its hash
    request_key: str = ""


class SetOperator(Tagged, tag="set_operator", since=4):
    """Make a user an operator, or take that away. What groups give stays."""

    at: int = 0
    name: str
    is_operator: bool


class RemoveUser(Tagged, tag="remove_user", since=4):
    """Remove a user with all roles, tokens, logins and links. What depends on them stops, or goes to the `heir`."""

    at: int = 0
    name: str
    heir: Annotated[str, Since(5)] = ""


class PutMember(Tagged, tag="put_member", since=4):
    """Give a user a role in a project, in place of the one that was given by hand before."""

    at: int = 0
    project: str
    user: str
    role: Role
    owner: str


class RemoveMember(Tagged, tag="remove_member", since=4):
    """Take away the role that was given by hand. What groups give stays. `heir` is as for `RemoveUser`."""

    at: int = 0
    project: str
    user: str
    heir: Annotated[str, Since(5)] = ""


class CreateToken(Tagged, tag="create_token", since=4):
    """Add a token of a user; see `access.Token`."""

    at: int = 0
    id: str
    digest: str
    user: str
    name: str = ""  # what it is for
    project: str | None
    role: Role | None = None
    ends_at: int
    owner: str
    known_by: Annotated[tuple[str, ...], Since(5)] = ()  # who else has seen it, or a token by which it is made


class RevokeToken(Tagged, tag="revoke_token", since=4):
    """Remove a token."""

    at: int = 0
    id: str


class RefreshTokens(Tagged, tag="refresh_tokens", since=4):
    """Record which tokens were used of late."""

    at: int = 0
    used: tuple[str, ...]  # digests


class RevokeClusterToken(Tagged, tag="revoke_cluster_token", since=4):
    """Stop accepting the cluster's token from clients. Agents and masters go on with it, and a new one is accepted."""

    at: int = 0
    digest: str
    agents_digest: Annotated[str, Since(5)] = ""  # the token as admissions know it, if no new agent may join with it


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
