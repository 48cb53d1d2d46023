"""Queries for the lists of users, members and tokens. Checks of requests read the `Directory` instead."""

from __future__ import annotations

import json
from sqlite3 import Row
from typing import Final

from pistage.core.access import Role
from pistage.master.state.database import Snapshot
from pistage.master.web.caller import Caller

_USERS: Final = """
SELECT name, kind, is_operator, is_operator_by_group, password IS NOT NULL AS has_password, groups, owner, at,
  (SELECT json_group_array(json_array(project, role)) FROM member WHERE user = user.name) AS roles, subject,
  (SELECT json_group_array(former.name) FROM former_user AS former WHERE former.user = user.name) AS former_names,
  (SELECT json_group_array(json_array(provider, account_id, login)) FROM linked_account WHERE user = user.name) AS links
FROM user
"""
_MEMBERS: Final = """
SELECT member.user AS name, kind, project, is_operator OR is_operator_by_group AS is_operator,
  MAX(CASE WHEN NOT is_by_group THEN role END) AS role_by_hand,
  MAX(CASE WHEN is_by_group THEN role END) AS role_by_group
FROM member JOIN user ON user.name = member.user
"""
#: The tokens that a caller could have made; `token_rules` says which those are, and `_seen_by` gives ?1 to ?5.
_TOKENS: Final = """
SELECT id, name, user, project, role, owner, made_at, ends_at, used_at FROM token
WHERE (?1
  OR (user = ?2 AND (?3 IS NULL OR project = ?3) AND (?4 IS NULL OR role IN (SELECT value FROM json_each(?4))))
  OR (project IN (SELECT value FROM json_each(?5))
    AND EXISTS (SELECT 1 FROM user WHERE user.name = token.user AND kind = 'service' AND NOT is_operator)))
"""


async def users(snapshot: Snapshot, after: str, count: int) -> list[Row]:
    """Some users after a name. `roles` is a JSON list of project and role, where a project can stand twice."""
    return await snapshot.rows(f"{_USERS} WHERE name > ? ORDER BY name LIMIT ?", (after, count))


async def user(snapshot: Snapshot, name: str) -> Row | None:
    return await snapshot.row(f"{_USERS} WHERE name = ?", (name,))


async def members(snapshot: Snapshot, project: str, after: str, count: int) -> list[Row]:
    """Some members of a project after a name, each with `role_by_hand` and `role_by_group`."""
    sql = f"{_MEMBERS} WHERE project = ? AND member.user > ? GROUP BY member.user ORDER BY member.user LIMIT ?"
    return await snapshot.rows(sql, (project, after, count))


async def member(snapshot: Snapshot, project: str, name: str) -> Row | None:
    return await snapshot.row(f"{_MEMBERS} WHERE project = ? AND member.user = ? GROUP BY member.user", (project, name))


async def tokens(
    snapshot: Snapshot, caller: Caller, of_user: str | None, after: tuple[str, str], count: int
) -> list[Row]:
    """Some of the tokens that the caller may see and revoke, after a user and an id."""
    only = "?6 IS NULL" if of_user is None else "user = ?6"
    sql = f"{_TOKENS} AND {only} AND (user, id) > (?7, ?8) ORDER BY user, id LIMIT ?9"
    return await snapshot.rows(sql, (*_seen_by(caller), of_user, *after, count))


async def token(snapshot: Snapshot, caller: Caller, token_id: str) -> Row | None:
    """A token, if the caller may see and revoke it."""
    return await snapshot.row(f"{_TOKENS} AND id = ?6", (*_seen_by(caller), token_id))


def _seen_by(caller: Caller) -> tuple[object, ...]:
    project, most = (None, None) if caller.token is None else (caller.token.project, caller.token.role)
    roles = None if most is None else json.dumps([role for role in Role if most.includes(role)])
    administered = json.dumps([name for name, role in caller.roles.items() if role is Role.ADMIN])
    return caller.is_operator, caller.name, project, roles, administered
