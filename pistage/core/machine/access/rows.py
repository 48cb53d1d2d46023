"""Reads access control data (users, tokens, sessions and projects) from the state.

Masters cache all of this data in memory. After a command changes or deletes a row, it must therefore call an
`announce_*` function, which updates those caches.
"""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Iterator, Sequence
from typing import Any, Final

from pistage.core import codec, limits
from pistage.core.access import Account, Project, Role, Session, Token, TokenScope, UserKind
from pistage.core.machine import meta
from pistage.core.machine.outcome import AccessChange, Transaction

#: The `meta` key for the digest of the revoked cluster token.
REVOKED_TOKEN: Final = "revoked_token"
#: The `meta` key for the digest of the cluster token that new agents may not join with.
CLOSED_TOKEN: Final = "closed_token"
#: Selects a row if ?1 is the current or former name of a user.
IS_NAME_OF_USER: Final = "SELECT 1 FROM user WHERE name = ?1 UNION ALL SELECT 1 FROM former_user WHERE name = ?1"
#: SQL expression: when the groups of a `user` row expire. It is NULL for a user without single sign-on, who has no
#: `subject`. Groups expire `GROUPS_AGE_MS` after the user's last login. The time of that login is the first of these
#: values that is not NULL:
#:
#: - `groups_at`, which was not set before command version 5.
#: - The time of the user's newest role from a group.
#: - The time of the `user` row.
GROUPS_UNTIL: Final = f"""IIF(subject IS NULL, NULL, {limits.GROUPS_AGE_MS} + COALESCE(
  groups_at, (SELECT MAX(member.at) FROM member WHERE member.user = user.name AND is_by_group), user.at
))"""
_USERS: Final = f"SELECT name, kind, is_operator OR is_operator_by_group, groups, {GROUPS_UNTIL} FROM user"
_TOKENS: Final = "SELECT id, digest, user, project, role, ends_at, used_at, owner, known_by, scope FROM token"
_SESSIONS: Final = "SELECT digest, owner, used_at, ends_at, is_invited FROM login"
_PROJECTS: Final = "SELECT name, is_public, is_strict FROM project"


def all_access_changes(db: sqlite3.Connection) -> Iterator[AccessChange]:
    """Yield the changes that fill an empty cache with all access control data in the state."""
    for row in db.execute(_USERS):
        account = _account(db, row)
        yield AccessChange("account", account.name, account)
    for row in db.execute(_TOKENS):
        token = _token(row)
        yield AccessChange("token", token.digest, token)
    for row in db.execute(_SESSIONS):
        session = _session(row)
        yield AccessChange("session", session.digest, session)
    for row in db.execute(_PROJECTS):
        project = _project(row)
        yield AccessChange("project", project.name, project)
    # This change has only a key: the digest of the revoked cluster token, or "" if none is revoked.
    yield AccessChange("revoked_token", meta.get(db, REVOKED_TOKEN) or "")


def account_of(db: sqlite3.Connection, name: str) -> Account | None:
    """Return the account of the named user, or None if there is none."""
    row = db.execute(f"{_USERS} WHERE name = ?", (name,)).fetchone()
    return None if row is None else _account(db, row)


def is_name_of_user(db: sqlite3.Connection, name: str) -> bool:
    """Return whether this is the current or former name of a user."""
    return db.execute(IS_NAME_OF_USER, (name,)).fetchone() is not None


def former_names(db: sqlite3.Connection, name: str) -> tuple[str, ...]:
    """Return the names that a user had before being renamed."""
    return tuple(one for (one,) in db.execute("SELECT name FROM former_user WHERE user = ? ORDER BY name", (name,)))


def credential_holders(owner: str, known_by: str | None) -> list[str]:
    """Return the users whose roles a credential depends on: its owner, and the other users who have seen it.

    `known_by` is the database column that lists those other users as JSON.
    """
    return [owner, *json.loads(known_by or "[]")]


def known_by_column(names: Sequence[str]) -> str | None:
    """Encode user names for a `known_by` column, which is NULL if there are none."""
    return codec.canonical_json(names) if names else None


def scope_in(column: str | None) -> TokenScope | None:
    """Decode the `scope` column of an API token."""
    return None if column is None else codec.from_json(TokenScope, column)


def announce_account(tx: Transaction, name: str) -> None:
    """Update the masters' cached copy of a user and their roles."""
    tx.access.append(AccessChange("account", name, account_of(tx.db, name)))


def announce_token(tx: Transaction, digest: str) -> None:
    """Update the masters' cached copy of an API token."""
    row = tx.db.execute(f"{_TOKENS} WHERE digest = ?", (digest,)).fetchone()
    tx.access.append(AccessChange("token", digest, None if row is None else _token(row)))


def announce_session(tx: Transaction, digest: str) -> None:
    """Update the masters' cached copy of a browser session."""
    row = tx.db.execute(f"{_SESSIONS} WHERE digest = ?", (digest,)).fetchone()
    tx.access.append(AccessChange("session", digest, None if row is None else _session(row)))


def announce_project(tx: Transaction, name: str) -> None:
    """Update the masters' cached copy of a project."""
    row = tx.db.execute(f"{_PROJECTS} WHERE name = ?", (name,)).fetchone()
    tx.access.append(AccessChange("project", name, None if row is None else _project(row)))


def remove_tokens(tx: Transaction, where: str, parameters: Sequence[object]) -> int:
    """Delete the tokens that match an SQL condition, also from the masters' caches. Return how many were deleted."""
    found = tx.db.execute(f"SELECT digest FROM token WHERE {where} ORDER BY digest", parameters).fetchall()
    tx.db.executemany("DELETE FROM token WHERE digest = ?", found)
    tx.access += [AccessChange("token", digest, value=None) for (digest,) in found]
    return len(found)


def remove_sessions(tx: Transaction, where: str, parameters: Sequence[object]) -> None:
    """Delete the browser sessions that match an SQL condition, also from the masters' caches."""
    found = tx.db.execute(f"SELECT digest FROM login WHERE {where} ORDER BY digest", parameters).fetchall()
    tx.db.executemany("DELETE FROM login WHERE digest = ?", found)
    tx.access += [AccessChange("session", digest, value=None) for (digest,) in found]


def _account(db: sqlite3.Connection, row: Sequence[Any]) -> Account:
    name, kind, is_operator, groups, groups_until = row
    memberships = db.execute("SELECT project, role FROM member WHERE user = ? ORDER BY project", (name,))
    roles: dict[str, Role] = {}
    for project, role in memberships:  # a user may have a role both directly and from a group; the higher one counts
        if project not in roles or Role(role).includes(roles[project]):
            roles[project] = Role(role)
    return Account(
        name=name,
        kind=UserKind(kind),
        is_operator=bool(is_operator),
        roles=roles,
        groups=tuple(json.loads(groups)),
        groups_until=groups_until,
        former_names=former_names(db, name),
    )


def _token(row: Sequence[Any]) -> Token:
    token_id, digest, user, project, role, ends_at, used_at, owner, known_by, scope = row
    return Token(
        id=token_id,
        digest=digest,
        user=user,
        project=project,
        role=None if role is None else Role(role),
        ends_at=ends_at,
        used_at=used_at,
        makers=tuple(credential_holders(owner, known_by)),
        scope=scope_in(scope),
    )


def _session(row: Sequence[Any]) -> Session:
    digest, owner, used_at, ends_at, is_invited = row
    return Session(digest=digest, owner=owner, used_at=used_at, ends_at=ends_at, is_invited=bool(is_invited))


def _project(row: Sequence[Any]) -> Project:
    name, is_public, is_strict = row
    return Project(name=name, is_public=bool(is_public), is_strict=bool(is_strict))
