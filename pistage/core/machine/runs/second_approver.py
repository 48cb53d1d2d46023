"""Decides whether an approval takes two approvers, and explains that in the reason for which the task waits.

The "starters" of a run are the users who caused it, and they must not approve it alone. If a starter is unknown, any
one approver might be that person, but two different approvers cannot both be. `Starters.unknown` says why a starter is
unknown, and `Starters.strangers` lists the starters' Git provider accounts that are not linked to a user.

A check of `command_version` enables a behavior only once all masters have it, so that they all store the same rows.
"""

from __future__ import annotations

import shlex
import sqlite3
from typing import Final

from pistage.core.approvals import (
    ApprovalTerms,
    names_one_user,
)
from pistage.core.commands import versions
from pistage.core.machine.masters import command_version
from pistage.core.machine.runs.initiators import Starters
from pistage.core.machine.strictness import is_strict

_IS_WAIVED: Final = "SELECT 1 FROM repository WHERE id = ? AND json_extract(spec, '$.waives_second_approval')"


def is_required(
    db: sqlite3.Connection, project: str, starters: Starters, terms: ApprovalTerms, demands: dict[str, tuple[str, ...]]
) -> bool:
    """Return whether a task needs a second approver, given that one of its run's starters is unknown."""
    if is_strict(db, project):
        return True
    if command_version(db) < versions.POSITIVE_ANSWERS_SINCE:
        return False
    if not starters.causes.forge_url:  # there is no Git provider, which could report who pushed
        return False
    if db.execute(_IS_WAIVED, (starters.causes.repository_id,)).fetchone() is not None:
        return False
    # If every list of approvers names just one user, no second approver could satisfy it. This must hold for all lists,
    # because a pusher could add one such list, through the task's `by` or its secrets.
    approver_lists = list(demands.values()) if demands else [terms.by]
    return not all(map(names_one_user, approver_lists))


def explanation(db: sqlite3.Connection, project: str, starters: Starters, first_approver: str | None) -> str:
    """Say why a task takes two approvers, who has approved so far, and whether the second can be waived."""
    about_first = f", and {first_approver} is the first" if first_approver else ""
    consequence = f", so it takes two approvers{about_first}"
    if not is_strict(db, project):
        consequence += " (an admin can waive the second: --waive-second-approval of `pistage repo add`)"
    return starters.unknown + consequence


def how_to_link(db: sqlite3.Connection, starters: Starters) -> str:
    """Say how to link the first unlinked account to its user, or return "" if there is none."""
    if command_version(db) < versions.POSITIVE_ANSWERS_SINCE or not starters.strangers:
        return ""
    account = starters.strangers[0]
    account_option = ("--id", account.id) if account.id else ("--login", account.login)
    options = ["--forge", starters.causes.forge_url, *account_option]
    return f"to link {account.login} to its user, run `pistage user link NAME {shlex.join(options)}`"


def unlinked_account_fields(db: sqlite3.Connection, starters: Starters) -> dict[str, object]:
    """Return the fields of a wait reason that list the unlinked accounts."""
    if command_version(db) < versions.SELF_LINKS_SINCE or not starters.strangers:
        return {}
    accounts = sorted({(account.login, account.id) for account in starters.strangers})
    return {
        "forge": starters.causes.forge_url,
        "logins": [login for login, _ in accounts],
        "account_ids": [account_id for _, account_id in accounts],
    }
