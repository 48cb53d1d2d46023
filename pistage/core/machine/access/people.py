"""Applies the commands about who a user is."""

from __future__ import annotations

from typing import assert_never

from pistage.core import commands as c
from pistage.core.machine.access import accounts, group_lapse, linked_accounts, renames, sso_users
from pistage.core.machine.outcome import Transaction


def carry_out(tx: Transaction, command: c.PersonCommand | c.SyncSsoUser) -> dict[str, object]:
    """Apply any of these commands."""
    match command:
        case c.SyncSsoUser():
            return sso_users.sync(tx, command)
        case c.LinkAccount():
            linked_accounts.link(tx, command)
        case c.UnlinkAccount():
            linked_accounts.unlink(tx, command)
        case c.LapseGroups():
            for name in group_lapse.lapse(tx):
                accounts.end_invitations_unless_operator(tx, name)
        case c.RenameUser():
            renames.rename(tx, command)
        case _:
            assert_never(command)
    return {}
