"""Applies the commands for user identities: single sign-on logins, linked accounts, group expiry and renames."""

from __future__ import annotations

from typing import assert_never

from pistage.core import commands as c
from pistage.core.access import RESERVED_NAMES, UserKind
from pistage.core.commands import versions
from pistage.core.machine.access import accounts, forge_logins, group_expiry, linked_accounts, renames, rows
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import Transaction
from pistage.core.values.stable_unicode import stable_repr
from pistage.errors import Code, PistageError


def carry_out(tx: Transaction, command: c.PersonCommand | c.SyncSsoUser) -> dict[str, object]:
    """Apply a command that changes a user's identity or groups."""
    match command:
        case c.SyncSsoUser():
            return sync(tx, command)
        case c.LinkAccount():
            linked_accounts.link(tx, command)
        case c.UnlinkAccount():
            linked_accounts.unlink(tx, command)
        case c.LapseGroups():
            for name in group_expiry.lapse(tx):
                accounts.end_invitations_unless_operator(tx, name)
        case c.RenameUser():
            renames.rename(tx, command)
        case _:
            assert_never(command)
    return {}


def sync(tx: Transaction, command: c.SyncSsoUser) -> dict[str, object]:
    """Record a single sign-on login, creating the user if needed. The result contains the user's `name`."""
    issuer, _, sub = command.subject.partition(" ")  # the OIDC claims `iss` and `sub`
    forge_logins.note_login(tx, issuer)
    row = tx.db.execute("SELECT name FROM user WHERE subject = ?", (command.subject,)).fetchone()
    if row is not None:
        return _sync(tx, command, str(row[0]))
    # An existing user may have linked this account to themselves, without choosing it for logging in. Refuse the login
    # then. Creating a second user for the same person would let that person approve a run twice.
    linked = tx.db.execute(linked_accounts.SELF_LINKED_BY, (linked_accounts.provider_of(issuer), sub)).fetchone()
    if linked:
        linked_user = linked[0]
        raise linked_accounts.login_not_chosen(linked_user)
    return _sync(tx, command, _add(tx, command))


def _sync(tx: Transaction, command: c.SyncSsoUser, name: str) -> dict[str, object]:
    """Update the groups, roles and linked accounts of the user `name` from a login."""
    if command_version(tx.db) >= versions.LINKED_ACCOUNTS_SINCE:
        tx.db.execute("UPDATE user SET groups_at = ?, demoted_in = '[]' WHERE name = ?", (tx.at, name))
    # `is_own_subject` marks a user with a password who has added single sign-on to their account. Such a user gets no
    # roles from groups. Otherwise they could leave a group, log in only with the password, and keep the group's role.
    (is_own_subject,) = tx.db.execute("SELECT is_own_subject FROM user WHERE name = ?", (name,)).fetchone()
    if not is_own_subject:
        accounts.set_groups(tx, name, groups=command.groups, roles=command.roles, is_operator=command.is_operator)
    issuer, _, sub = command.subject.partition(" ")
    # A link that users make themselves is marked `is_self`, and is trusted less. A login must not remove that mark.
    # `origins_of` returns the `is_self` flags of the existing links.
    is_self = any(linked_accounts.origins_of(tx.db, name, issuer, sub))
    for login in command.logins:
        linked_accounts.note(tx, name, issuer, sub, login, is_self=is_self)
    return {"name": name}


def _add(tx: Transaction, command: c.SyncSsoUser) -> str:
    """Create the user for a first login, and return the user's name."""
    is_legacy_cluster = command_version(tx.db) < versions.LINKED_ACCOUNTS_SINCE
    name = _numbered(tx, command.name) if is_legacy_cluster else command.name
    if rows.is_name_of_user(tx.db, name):
        raise PistageError(Code.CONFLICT, f"the name {stable_repr(name)} was taken a moment ago", hint="log in again")
    accounts.add_user(
        tx, c.AddUser(name=name, user_kind=UserKind.SSO, subject=command.subject, owner=accounts.SSO_OWNER)
    )
    return name


def _numbered(tx: Transaction, name: str) -> str:
    """Return `name` if it is available as a user name, or else the first available one of `name-2`, `name-3` and so on.

    This reproduces the behavior of older masters (command version 4).
    """
    candidate = name
    number = 1
    while candidate in RESERVED_NAMES or rows.is_name_of_user(tx.db, candidate):
        number += 1
        candidate = f"{name}-{number}"
    return candidate
