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
_ANY_PROJECT: Final = None  # as the parameter ?1 of `_STRICT`
#: Selects strict projects. ?1 is the name of the only project to consider, or `_ANY_PROJECT`. Every query that includes
#: this one therefore has the project as its first parameter.
_STRICT: Final = "SELECT name FROM project WHERE is_strict AND (?1 IS NULL OR name = ?1)"
#: SQL expression: whether a user has a group-based role in a strict project. A cluster administrator is an admin of
#: every project.
_RELIES_ON_GROUPS: Final = f"""(
  (is_operator_by_group AND EXISTS ({_STRICT}))
  OR EXISTS (SELECT 1 FROM member WHERE member.user = user.name AND is_by_group AND project IN ({_STRICT}))
)"""
#: Selects a batch of users whose group-based roles have expired. ?1 is `_ANY_PROJECT`, and ?2 is the current time.
#: `rows.GROUPS_UNTIL` is the time at which a user's groups expire. The first EXISTS is false if no project is strict.
DUE: Final = f"""
SELECT name FROM user WHERE EXISTS ({_STRICT}) AND {rows.GROUPS_UNTIL} <= ?2 AND {_RELIES_ON_GROUPS}
ORDER BY name LIMIT {_AT_ONCE}
"""
#: Selects when a user's groups expire, if the user relies on them. ?1 is a project or `_ANY_PROJECT`. ?2 is the user.
_TOKEN_END: Final = f"SELECT {rows.GROUPS_UNTIL} FROM user WHERE name = ?2 AND {_RELIES_ON_GROUPS}"
#: Removes a user's group-based roles in strict projects. ?1 is `_ANY_PROJECT`, and ?2 is the user.
_END_ROLES: Final = f"DELETE FROM member WHERE user = ?2 AND is_by_group AND project IN ({_STRICT})"
#: A condition on `token` that selects a user's tokens for strict projects in which the user has no role. ?1 is the
#: user. It selects nothing for a cluster administrator (`is_operator`), who needs no role.
_WITHOUT_ROLE: Final = """
user = ?1 AND project IN (SELECT name FROM project WHERE is_strict)
AND project NOT IN (SELECT project FROM member WHERE user = ?1)
AND NOT (SELECT is_operator FROM user WHERE name = ?1)
"""


def due(tx: Transaction) -> list[str]:
    """Return the users whose roles from single sign-on groups have expired, and which the next call of `lapse` will
    remove.
    """
    return [name for (name,) in tx.db.execute(DUE, (_ANY_PROJECT, tx.at))]


def lapse(tx: Transaction) -> list[str]:
    """Remove the expired roles that users got from single sign-on groups, and return the affected users.

    Their API tokens for strict projects in which they have no role left are revoked too.
    """
    names = due(tx)
    for name in names:
        tx.db.execute(_END_ROLES, (_ANY_PROJECT, name))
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
    if row is None:  # the token does not rely on a group-based role
        return wanted
    (groups_until,) = row
    return min(wanted, int(groups_until))


def as_approver(account: Account | None, *, is_strict: bool, at: int) -> Account | None:
    """Return a user's account for an approval check, without single sign-on groups that have expired.

    Group membership expires only in strict projects (`is_strict`). `at` is the time of the check.
    """
    if account is not None and is_strict and (account.groups_until or 0) <= at:
        return replace(account, groups=())
    return account
