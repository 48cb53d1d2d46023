"""Raft commands for user accounts, project roles and API tokens.

- `since` and `Since` give the version of the command format that introduced a command or a field.
- `at` is the time in Unix milliseconds. The leader sets it when it proposes the command.
- `owner` is the user who makes the change.
- A `create_key` marks a request that must not replace an existing object, and identifies retries of that request.
"""

from __future__ import annotations

from typing import Annotated

from pistage.core.access import Role, TokenScope, UserKind
from pistage.core.field_versions import CreateKey, Since
from pistage.value import Hidden, Tagged


class AddUser(Tagged, tag="add_user", since=4):
    """Add a user. Rejected if the name is taken, unless a command with the same `request_key` added that user."""

    at: int = 0
    name: str
    user_kind: UserKind = UserKind.LOCAL
    subject: str | None = None  # issuer and subject of a single sign-on user
    is_operator: bool = False
    owner: str
    password: Hidden[str | None] = None  # password hash
    request_key: str = ""


class SetOperator(Tagged, tag="set_operator", since=4):
    """Grant or revoke cluster administrator rights. Rights that come from single sign-on groups are not affected."""

    at: int = 0
    name: str
    is_operator: bool


class RemoveUser(Tagged, tag="remove_user", since=4):
    """Remove a user with all their roles, tokens, sessions and links.

    Triggers and credentials that depend on the user stop working, or are transferred to the user named by `heir`.
    """

    at: int = 0
    name: str
    heir: Annotated[str, Since(5)] = ""


class PutMember(Tagged, tag="put_member", since=4):
    """Assign a project role to a user, replacing any role that was assigned manually before."""

    at: int = 0
    project: str
    user: str
    role: Role
    owner: str
    create_key: CreateKey = ""


class RemoveMember(Tagged, tag="remove_member", since=4):
    """Remove a user's manually assigned project role. Roles from single sign-on groups are not affected.

    Triggers and credentials that depend on the lost role stop working, or are transferred to the user named by `heir`.
    """

    at: int = 0
    project: str
    user: str
    heir: Annotated[str, Since(5)] = ""


class CreateToken(Tagged, tag="create_token", since=4):
    """Create an API token for a user; see `access.Token`."""

    at: int = 0
    id: str
    digest: str
    user: str
    name: str = ""  # describes the token's purpose
    project: str | None
    role: Role | None = None
    ends_at: int
    owner: str
    # Other users who have seen this token, or the token that created it.
    known_by: Annotated[tuple[str, ...], Since(5)] = ()
    scope: Annotated[TokenScope | None, Since(6)] = None


class RevokeToken(Tagged, tag="revoke_token", since=4):
    """Revoke an API token."""

    at: int = 0
    id: str


class RefreshTokens(Tagged, tag="refresh_tokens", since=4):
    """Update the last-used time of API tokens that were used recently."""

    at: int = 0
    used: tuple[str, ...]  # token digests


class RevokeClusterToken(Tagged, tag="revoke_cluster_token", since=4):
    """Stop accepting the current cluster token from API clients.

    Agents and masters continue to use it. Only the token with this `digest` is revoked, so clients can use a cluster
    token that replaces it later.
    """

    at: int = 0
    digest: str
    # The token's digest in the form used for agent enrollment. If set, new agents cannot join with the token either.
    agents_digest: Annotated[str, Since(5)] = ""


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
