"""In strict projects, what groups of single sign-on give lapses some days after the user's last login.

The provider tells of groups only at a login, so nobody learns here when a person has left one.
"""

from __future__ import annotations

import sqlite3
from typing import Final

from pistage.core.access import Account
from pistage.core.machine.access import rows
from pistage.core.machine.outcome import Transaction
from pistage.value import replace

_AT_ONCE: Final = 500  # users in one command, which blocks every master
#: The strict projects: that of ?1, or all for NULL.
_STRICT: Final = "SELECT name FROM project WHERE is_strict AND (?1 IS NULL OR name = ?1)"
#: Whether a user has a role in a strict project by a group. An operator is an admin of every project.
_RELIES: Final = f"""(
  (is_operator_by_group AND EXISTS ({_STRICT}))
  OR EXISTS (SELECT 1 FROM member WHERE member.user = user.name AND is_by_group AND project IN ({_STRICT}))
)"""
#: Some users whose roles are to lapse at the time ?2; ?1 is None.
DUE: Final = f"""
SELECT name FROM user WHERE EXISTS ({_STRICT}) AND {rows.GROUPS_UNTIL} <= ?2 AND {_RELIES}
ORDER BY name LIMIT {_AT_ONCE}
"""
_TOKEN_END: Final = f"SELECT {rows.GROUPS_UNTIL} FROM user WHERE name = ?2 AND {_RELIES}"
_END_ROLES: Final = f"DELETE FROM member WHERE user = ?2 AND is_by_group AND project IN ({_STRICT})"
_WITHOUT_ROLE: Final = """
user = ?1 AND project IN (SELECT name FROM project WHERE is_strict)
AND project NOT IN (SELECT project FROM member WHERE user = ?1)
AND NOT (SELECT is_operator FROM user WHERE name = ?1)
"""


def due(tx: Transaction) -> list[str]:
    """The users whose roles `lapse` ends."""
    return [name for (name,) in tx.db.execute(DUE, (None, tx.at))]


def lapse(tx: Transaction) -> list[str]:
    """End the roles that are due, and the tokens for strict projects that have no role left. Returns their users."""
    names = due(tx)
    for name in names:
        tx.db.execute(_END_ROLES, (None, name))
        tx.db.execute("UPDATE user SET is_operator_by_group = 0 WHERE name = ?", (name,))
        rows.remove_tokens(tx, _WITHOUT_ROLE, (name,))
        rows.announce_account(tx, name)
    return names


def token_end(db: sqlite3.Connection, user: str, project: str | None, wanted: int) -> int:
    """When a new token ends: no later than a role that it has from a group in a strict project."""
    row = db.execute(_TOKEN_END, (project, user)).fetchone()
    return wanted if row is None else min(wanted, int(row[0]))


def as_approver(account: Account | None, *, is_strict: bool, at: int) -> Account | None:
    """The account with the groups that count for `group:` of an approval, in a project and at a time."""
    if account is not None and is_strict and (account.groups_until or 0) <= at:
        return replace(account, groups=())
    return account
