"""Expires roles granted by single sign-on groups in strict projects, some days after the user's last login.

The identity provider reports groups only at login, so the cluster cannot otherwise detect that a user has left a group.
"""

from __future__ import annotations

import sqlite3
from typing import Final

from pistage.core.access import Account
from pistage.core.machine.access import rows
from pistage.core.machine.outcome import Transaction
from pistage.value import replace

_AT_ONCE: Final = 500  # users per command, limited because applying a command blocks every master
#: Selects the project ?1 if it is strict, or all strict projects if ?1 is NULL.
_STRICT: Final = "SELECT name FROM project WHERE is_strict AND (?1 IS NULL OR name = ?1)"
#: SQL expression: whether a user has a group-based role in a strict project. A cluster administrator is an admin of
#: every project.
_RELIES_ON_GROUPS: Final = f"""(
  (is_operator_by_group AND EXISTS ({_STRICT}))
  OR EXISTS (SELECT 1 FROM member WHERE member.user = user.name AND is_by_group AND project IN ({_STRICT}))
)"""
#: Selects a batch of users whose group-based roles have expired at time ?2. Pass None for ?1.
DUE: Final = f"""
SELECT name FROM user WHERE EXISTS ({_STRICT}) AND {rows.GROUPS_UNTIL} <= ?2 AND {_RELIES_ON_GROUPS}
ORDER BY name LIMIT {_AT_ONCE}
"""
#: Selects when the groups of the user ?2 expire, if the user relies on them in the project ?1 (NULL: in any project).
_TOKEN_END: Final = f"SELECT {rows.GROUPS_UNTIL} FROM user WHERE name = ?2 AND {_RELIES_ON_GROUPS}"
#: Removes the group-based roles of the user ?2 in strict projects. Pass None for ?1.
_END_ROLES: Final = f"DELETE FROM member WHERE user = ?2 AND is_by_group AND project IN ({_STRICT})"
#: A condition on `token`: the tokens of the user ?1 for strict projects in which that user has no role.
_WITHOUT_ROLE: Final = """
user = ?1 AND project IN (SELECT name FROM project WHERE is_strict)
AND project NOT IN (SELECT project FROM member WHERE user = ?1)
AND NOT (SELECT is_operator FROM user WHERE name = ?1)
"""


def due(tx: Transaction) -> list[str]:
    """Return the users whose roles from single sign-on groups have expired, and which the next call of `lapse` will
    remove.
    """
    return [name for (name,) in tx.db.execute(DUE, (None, tx.at))]


def lapse(tx: Transaction) -> list[str]:
    """Remove the expired roles that users got from single sign-on groups, and return the affected users.

    Their API tokens for strict projects in which they have no role left are revoked too.
    """
    names = due(tx)
    for name in names:
        tx.db.execute(_END_ROLES, (None, name))
        tx.db.execute("UPDATE user SET is_operator_by_group = 0 WHERE name = ?", (name,))
        rows.remove_tokens(tx, _WITHOUT_ROLE, (name,))
        rows.announce_account(tx, name)
    return names


def token_end(db: sqlite3.Connection, user: str, project: str | None, wanted: int) -> int:
    """Return the expiry time for a user's new API token, which is normally the requested time `wanted`.

    In a strict project, a role from a single sign-on group expires. A token that relies on such a role expires no later
    than the role.
    """
    row = db.execute(_TOKEN_END, (project, user)).fetchone()
    return wanted if row is None else min(wanted, int(row[0]))


def as_approver(account: Account | None, *, is_strict: bool, at: int) -> Account | None:
    """Return a user's account for an approval check, without single sign-on groups that have expired.

    Group membership expires only in strict projects (`is_strict`). `at` is the time of the check.
    """
    if account is not None and is_strict and (account.groups_until or 0) <= at:
        return replace(account, groups=())
    return account
