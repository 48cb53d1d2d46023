"""A trigger acts for who set it up. Once that user is no editor of its project, it runs nothing any more."""

from __future__ import annotations

from pistage.core.access import Role
from pistage.core.machine.access import rows
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.runs.submissions import Draft, draft_of


def is_takeover(tx: Transaction, maker: str, setter: str) -> bool:
    """Whether a trigger that is set up again acts for somebody else then. Owners that are no users are all alike."""
    return maker != setter and any(rows.is_name_of_user(tx.db, name) for name in (maker, setter))


def refusal_of(tx: Transaction, project: str, maker: str) -> str:
    """Why a trigger may not act for its maker; "" if it may."""
    if not rows.is_name_of_user(tx.db, maker):
        return ""
    account = rows.account_of(tx.db, maker)
    role = None if account is None else account.role_in(project)
    if role is not None and role.includes(Role.EDITOR):
        return ""
    why = "was removed" if account is None else "is no editor of the project any more"
    return f"its trigger was set up by {maker}, who {why}; an editor takes it over by setting it up again"


def refused(tx: Transaction, draft: Draft, refusal: str) -> Draft:
    """In place of a run, one that has failed: people find it among the runs, and receivers get a notice."""
    return draft_of(tx, draft.plan.refused(refusal))


def acting_for(tx: Transaction, project: str, maker: str, draft: Draft) -> Draft:
    """The draft itself if its trigger may act for `maker`, else a run that has failed."""
    refusal = refusal_of(tx, project, maker)
    return refused(tx, draft, refusal) if refusal else draft
