"""Stores user accounts, service accounts, their manually assigned project roles, and their API tokens.

An "operator" is a cluster administrator. After each change, `rows.announce_account` or `rows.announce_token` updates
the masters' cached copy of the account or token.

The `owner` of a user, role, API token or join token is whoever created it. `CLUSTER` is the name that stands for the
cluster token there. The `owner` of a session or login link is the user whom it logs in. A token's `known_by` lists the
other users who have seen it, or have seen the token that created it.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Final, assert_never

from pistage.core import codec, limits
from pistage.core import commands as c
from pistage.core.access import CLUSTER, Account, Role, TokenScope, check_user_name
from pistage.core.commands import versions
from pistage.core.machine import meta
from pistage.core.machine.access import group_expiry, owners, project_isolation, rows
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import AccessChange, Transaction
from pistage.core.values.stable_unicode import stable_repr
from pistage.errors import Code, PistageError

#: The `owner` recorded for single sign-on users and their group-based roles. It is not a valid user name.
SSO_OWNER: Final = "single sign-on"
_ADD_USER: Final = """
INSERT INTO user (name, kind, is_operator, is_operator_by_group, groups, owner, at, password, request_key)
VALUES (?, ?, ?, 0, '[]', ?, ?, ?, NULLIF(?, ''))
"""
_PUT_MEMBER: Final = """
INSERT OR REPLACE INTO member (user, project, is_by_group, role, owner, at) VALUES (?, ?, 0, ?, ?, ?)
"""
_SET_GROUPS: Final = "UPDATE user SET groups = ?, is_operator_by_group = ? WHERE name = ?"
_PUT_BY_GROUP: Final = "INSERT INTO member (user, project, is_by_group, role, owner, at) VALUES (?, ?, 1, ?, ?, ?)"
_IS_TOKEN_CREATED: Final = "SELECT 1 FROM token WHERE id = ? AND user = ? AND owner = ?"
_CREATE_TOKEN: Final = """
INSERT INTO token (digest, id, user, project, role, owner, made_at, ends_at, name, known_by, scope)
VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, NULLIF(?, '[]'), ?)
"""


def carry_out(tx: Transaction, command: c.AccountCommand) -> dict[str, object]:
    """Apply a command for users, project roles or API tokens."""
    match command:
        case c.AddUser():
            return {"is_new": add_user(tx, command)}
        case c.SetOperator():
            require_account(tx, command.name)
            tx.db.execute("UPDATE user SET is_operator = ? WHERE name = ?", (command.is_operator, command.name))
            end_invitations_unless_operator(tx, command.name)
            rows.announce_account(tx, command.name)
        case c.RemoveUser():
            _remove_user(tx, command.name)
        case c.PutMember():
            require_account(tx, command.user)
            tx.db.execute(_PUT_MEMBER, (command.user, command.project, command.role, command.owner, tx.at))
            rows.announce_account(tx, command.user)
        case c.RemoveMember():
            _remove_member(tx, command)
        case c.CreateToken():
            return {"ends_at": _create_token(tx, command)}
        case c.RevokeToken():
            if not rows.remove_tokens(tx, "id = ?", (command.id,)):
                raise PistageError(
                    Code.NOT_FOUND, f"no token {stable_repr(command.id)}", hint="`pistage token ls` lists them"
                )
        case c.RefreshTokens():
            for digest in command.used:
                tx.db.execute("UPDATE token SET used_at = ? WHERE digest = ?", (tx.at, digest))
                rows.announce_token(tx, digest)
        case c.RevokeClusterToken():
            # API clients can no longer use the cluster token. With `agents_digest`, neither can new agents.
            closed_to_new_agents = {rows.CLOSED_TOKEN: command.agents_digest} if command.agents_digest else {}
            meta.put(tx.db, {rows.REVOKED_TOKEN: command.digest} | closed_to_new_agents)
            tx.access.append(AccessChange("revoked_token", command.digest))
            end_invitations_unless_operator(tx, CLUSTER)
        case _:
            assert_never(command)
    return {}


def require_account(tx: Transaction, name: str) -> Account:
    """Return the account of the named user, or raise PistageError `not_found`."""
    account = rows.account_of(tx.db, name)
    if account is None:
        raise no_user(name)
    return account


def no_user(name: str) -> PistageError:
    """Return the error for an unknown user name."""
    return PistageError(
        Code.NOT_FOUND,
        f"no user {stable_repr(name[:70])}",
        hint="a cluster administrator can run pistage user add NAME",
    )


def add_user(tx: Transaction, command: c.AddUser) -> bool:
    """Add a user, and return False if the same request already added them.

    Raise PistageError `invalid` for an invalid name, or `conflict` if the name is taken or there are too many users.
    """
    check_user_name(command.name)
    if tx.db.execute(
        "SELECT 1 FROM user WHERE (name, request_key) = (?, ?)", (command.name, command.request_key)
    ).fetchone():
        return False  # a retry after the first response was lost
    claim_name(tx, command.name)
    if tx.db.execute("SELECT COUNT(*) FROM user").fetchone()[0] >= limits.USERS_MAX:
        raise PistageError(Code.CONFLICT, f"there are {limits.USERS_MAX:,} users already", hint="remove some")
    tx.db.execute(
        _ADD_USER,
        (
            command.name,
            command.user_kind,
            command.is_operator,
            command.owner,
            tx.at,
            command.password,
            command.request_key,
        ),
    )
    if command.subject is not None:
        set_subject(tx, command.name, command.subject)
    project_isolation.isolate_projects(tx)  # once a cluster has had a user, its projects stay isolated
    rows.announce_account(tx, command.name)
    return True


def claim_name(tx: Transaction, name: str) -> None:
    """Prepare a user name for its new holder by removing what a previous holder left behind.

    Raise PistageError `conflict` if another user has the name or was renamed from it.
    """
    if rows.account_of(tx.db, name) is not None:
        hint = "choose another name; `pistage user invite` and `pistage user set` are for a user who exists"
        raise PistageError(
            Code.CONFLICT, f"there is a user {stable_repr(name)} already; nothing was changed", hint=hint
        )
    # `former_user.user` is the current name of a renamed user, '' once that user is removed, and NULL without a rename.
    row = tx.db.execute("SELECT user FROM former_user WHERE name = ? AND user IS NOT NULL", (name,)).fetchone()
    if row:
        holder = row[0] or "a removed user"
        message = f"{stable_repr(name)} was the name of {holder} before a rename, and is given to nobody else"
        raise PistageError(Code.CONFLICT, message, hint="choose another name: pipeline files may still use this one")
    _remove_logins(tx, name)  # a session may have been created while an earlier user with this name was being removed
    if command_version(tx.db) >= versions.OFFBOARDING_SINCE:
        owners.disown(tx, name)  # the new holder must not inherit the objects of a removed user with this name


def end_invitations_unless_operator(tx: Transaction, name: str) -> None:
    """Revoke the invitation links and join tokens that the user `name` created, unless that user is a cluster
    administrator.
    """
    account = rows.account_of(tx.db, name)
    if account is None or not account.is_operator:
        tx.db.execute("DELETE FROM login_link WHERE inviter = ?", (name,))
        tx.db.execute("DELETE FROM agent_invitation WHERE owner = ?", (name,))


def set_subject(tx: Transaction, name: str, subject: str) -> None:
    """Set the identifier (`subject`) by which the single sign-on provider identifies the user `name` at login.

    Raise PistageError `conflict` if another user already has that identifier.
    """
    if other := tx.db.execute("SELECT name FROM user WHERE subject = ? AND name != ?", (subject, name)).fetchone():
        message = f"this subject is the user {stable_repr(other[0])} already"
        raise PistageError(Code.CONFLICT, message, hint=f"to give a role: pistage member add {other[0]} --role ROLE")
    # `is_own_subject` is 1 only if users have added single sign-on to their account themselves.
    tx.db.execute("UPDATE user SET subject = ?, is_own_subject = 0 WHERE name = ?", (subject, name))


def set_groups(
    tx: Transaction, name: str, *, groups: Sequence[str], roles: Mapping[str, Role], is_operator: bool
) -> None:
    """Replace a user's single sign-on groups and the roles that they grant."""
    tx.db.execute(_SET_GROUPS, (json.dumps(groups), is_operator, name))
    tx.db.execute("DELETE FROM member WHERE user = ? AND is_by_group = 1", (name,))
    members = [(name, project, role, SSO_OWNER, tx.at) for project, role in sorted(roles.items())]
    tx.db.executemany(_PUT_BY_GROUP, members)
    end_invitations_unless_operator(tx, name)
    rows.announce_account(tx, name)


def _remove_user(tx: Transaction, name: str) -> None:
    require_account(tx, name)
    rows.remove_tokens(tx, "user = ?", (name,))
    _remove_logins(tx, name)
    tx.db.execute("DELETE FROM member WHERE user = ?", (name,))
    tx.db.execute("DELETE FROM linked_account WHERE user = ?", (name,))
    # The names that the user had before a rename stay reserved. '' records that their holder has been removed.
    tx.db.execute("UPDATE former_user SET user = '' WHERE user = ?", (name,))
    tx.db.execute("DELETE FROM user WHERE name = ?", (name,))
    tx.db.execute("INSERT OR IGNORE INTO former_user (name) VALUES (?)", (name,))
    end_invitations_unless_operator(tx, name)
    rows.announce_account(tx, name)


def _remove_logins(tx: Transaction, name: str) -> None:
    rows.remove_sessions(tx, "owner = ?", (name,))
    tx.db.execute("DELETE FROM login_link WHERE owner = ?", (name,))


def _remove_member(tx: Transaction, command: c.RemoveMember) -> None:
    key = (command.user, command.project)
    if not tx.db.execute("DELETE FROM member WHERE user = ? AND project = ? AND is_by_group = 0", key).rowcount:
        message = f"{stable_repr(command.user[:70])} is no member of {stable_repr(command.project)}"
        raise PistageError(Code.NOT_FOUND, message, hint="`pistage member ls` lists them")
    rows.announce_account(tx, command.user)


def _create_token(tx: Transaction, command: c.CreateToken) -> int:
    user = require_account(tx, command.user).name
    rows.remove_tokens(tx, "user = ? AND ends_at <= ?", (user, tx.at))
    if tx.db.execute(_IS_TOKEN_CREATED, (command.id, user, command.owner)).fetchone():
        message = f"this request has made the token {command.id} already, whose secret is shown only once"
        raise PistageError(
            Code.CONFLICT, message, hint="revoke it and create another", details={"token_id": command.id}
        )
    if tx.db.execute("SELECT COUNT(*) FROM token WHERE user = ?", (user,)).fetchone()[0] >= limits.USER_TOKENS_MAX:
        message = f"{stable_repr(user)} has {limits.USER_TOKENS_MAX:,} tokens already"
        raise PistageError(Code.CONFLICT, message, hint="revoke some: pistage token rm ID")
    if tx.db.execute("SELECT 1 FROM token WHERE digest = ? OR id = ?", (command.digest, command.id)).fetchone():
        raise PistageError(Code.CONFLICT, "there is such a token already", hint="try again")
    # In a strict project, a role from a single sign-on group expires. A token that relies on it must not outlive it.
    ends_at = group_expiry.token_end(tx.db, user, command.project, command.ends_at)
    scope = None if command.scope is None else codec.to_json(TokenScope, command.scope)
    tx.db.execute(
        _CREATE_TOKEN,
        (
            command.digest,
            command.id,
            user,
            command.project,
            command.role,
            command.owner,
            tx.at,
            ends_at,
            command.name,
            json.dumps(command.known_by),
            scope,
        ),
    )
    rows.announce_token(tx, command.digest)
    return ends_at
