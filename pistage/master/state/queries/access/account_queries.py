"""Queries for listing users, project members and API tokens.

Request authorization uses the in-memory `Directory` instead.
"""

from __future__ import annotations

import json
from sqlite3 import Row
from typing import Final

from pistage.core.access import Role
from pistage.master.state.database import Snapshot
from pistage.master.web.caller import Caller

#: Three columns are JSON lists: `roles` of [project, role], `former_names` of names, and `links`, the user's linked
#: accounts, of [provider, account id, login, whether the user made the link themselves].
_USERS: Final = """
SELECT name, kind, is_operator, is_operator_by_group, password IS NOT NULL AS has_password, groups, owner, at,
  (SELECT json_group_array(json_array(project, role)) FROM member WHERE user = user.name) AS roles, subject,
  (SELECT json_group_array(former.name) FROM former_user AS former WHERE former.user = user.name) AS former_names,
  (SELECT json_group_array(json_array(provider, account_id, login, is_self)) FROM linked_account
    WHERE user = user.name) AS links
FROM user
"""
#: A member has up to two rows, one granted directly and one by a group. Callers group by user, and `MAX` only picks
#: the value that is not NULL.
_MEMBERS: Final = """
SELECT member.user AS name, kind, project, is_operator OR is_operator_by_group AS is_operator,
  MAX(CASE WHEN NOT is_by_group THEN role END) AS role_by_hand,
  MAX(CASE WHEN is_by_group THEN role END) AS role_by_group
FROM member JOIN user ON user.name = member.user
"""
#: Selects the tokens that a caller may see, which are the tokens that they could have created (see `token_rules`).
#: `_seen_by` supplies the parameters:
#:
#: - ?1: whether the caller is a cluster administrator
#: - ?2: the caller's name
#: - ?3: the project to which the caller's own token is limited, or NULL for no limit
#: - ?4: a JSON list of the roles that the caller's own token allows, or NULL for no limit
#: - ?5: a JSON list of the projects that the caller administers
#:
#: A cluster administrator sees all tokens. Other callers see their own tokens within the limits ?3 and ?4. They also
#: see the tokens of service accounts in the projects ?5, unless the account is a cluster administrator.
_TOKENS: Final = """
SELECT id, name, user, project, role, owner, made_at, ends_at, used_at, scope FROM token
WHERE (?1
  OR (user = ?2 AND (?3 IS NULL OR project = ?3) AND (?4 IS NULL OR role IN (SELECT value FROM json_each(?4))))
  OR (project IN (SELECT value FROM json_each(?5))
    AND EXISTS (SELECT 1 FROM user WHERE user.name = token.user AND kind = 'service' AND NOT is_operator)))
"""


async def users(snapshot: Snapshot, after: str, count: int) -> list[Row]:
    """Return a page of users, ordered by name.

    In each row, the column `roles` is a JSON list of the user's (project, role) pairs. The same project can appear in
    two pairs.
    """
    return await snapshot.rows(f"{_USERS} WHERE name > ? ORDER BY name LIMIT ?", (after, count))


async def user(snapshot: Snapshot, name: str) -> Row | None:
    return await snapshot.row(f"{_USERS} WHERE name = ?", (name,))


async def members(snapshot: Snapshot, project: str, after: str, count: int) -> list[Row]:
    """Return a page of a project's members, ordered by name.

    Each row has the role that was granted directly (`role_by_hand`) and the role that comes from single sign-on groups
    (`role_by_group`).
    """
    sql = f"{_MEMBERS} WHERE project = ? AND member.user > ? GROUP BY member.user ORDER BY member.user LIMIT ?"
    return await snapshot.rows(sql, (project, after, count))


async def member(snapshot: Snapshot, project: str, name: str) -> Row | None:
    return await snapshot.row(f"{_MEMBERS} WHERE project = ? AND member.user = ? GROUP BY member.user", (project, name))


async def tokens(
    snapshot: Snapshot, caller: Caller, of_user: str | None, after: tuple[str, str], count: int
) -> list[Row]:
    """Return a page of the tokens that the caller may view and revoke, ordered by user and id."""
    # ?6 is `of_user`, ?7 and ?8 are the user and id after which the page starts, and ?9 is `count`.
    # Without `of_user`, the filter "?6 IS NULL" is always true, so all users match.
    user_filter = "?6 IS NULL" if of_user is None else "user = ?6"
    sql = f"{_TOKENS} AND {user_filter} AND (user, id) > (?7, ?8) ORDER BY user, id LIMIT ?9"
    after_user, after_id = after
    return await snapshot.rows(sql, (*_seen_by(caller), of_user, after_user, after_id, count))


async def token(snapshot: Snapshot, caller: Caller, token_id: str) -> Row | None:
    """Return a token if the caller may view and revoke it, otherwise None."""
    return await snapshot.row(f"{_TOKENS} AND id = ?6", (*_seen_by(caller), token_id))


def _seen_by(caller: Caller) -> tuple[object, ...]:
    """Return the parameters ?1 to ?5 of `_TOKENS`."""
    project = None if caller.token is None else caller.token.project
    highest_role = None if caller.token is None else caller.token.role
    roles = None
    if highest_role is not None:
        roles = json.dumps([role for role in Role if highest_role.includes(role)])
    administered = json.dumps([name for name, role in caller.roles.items() if role is Role.ADMIN])
    return caller.is_operator, caller.name, project, roles, administered
