"""Users of single sign-on. They are found by their subject, never by a name that the provider gives."""

from __future__ import annotations

from itertools import count

from pistage.core import commands as c
from pistage.core.access import RESERVED_NAMES, UserKind
from pistage.core.machine.access import accounts, linked_accounts, rows
from pistage.core.machine.outcome import Transaction


def sync(tx: Transaction, command: c.SyncSsoUser) -> dict[str, object]:
    """Apply the command; the answer has the user's `name`."""
    row = tx.db.execute("SELECT name FROM user WHERE subject = ?", (command.subject,)).fetchone()
    name = _add(tx, command) if row is None else str(row[0])
    accounts.set_groups(tx, name, groups=command.groups, roles=command.roles, is_operator=command.is_operator)
    issuer, _, sub = command.subject.partition(" ")
    for login in command.logins:
        linked_accounts.note(tx, name, issuer, sub, login)
    return {"name": name}


def _add(tx: Transaction, command: c.SyncSsoUser) -> str:
    names = (command.name if number == 1 else f"{command.name}-{number}" for number in count(1))
    name = next(one for one in names if one not in RESERVED_NAMES and not rows.is_name_of_user(tx.db, one))
    accounts.add_user(
        tx, c.AddUser(name=name, user_kind=UserKind.SSO, subject=command.subject, owner=accounts.SSO_OWNER)
    )
    return name
