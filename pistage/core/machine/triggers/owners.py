"""A trigger acts for who set it up. Once that user is no editor of its project, it runs nothing any more."""

from __future__ import annotations

from pistage.core.access import Role
from pistage.core.commands import versions
from pistage.core.machine.access import owners, rows
from pistage.core.machine.access.owners import DependentKind
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.runs.submissions import Draft, draft_of


def is_takeover(tx: Transaction, maker: str, setter: str) -> bool:
    """Whether a trigger that is set up again acts for somebody else then. Owners that are no users are all alike."""
    return maker != setter and any(rows.is_name_of_user(tx.db, name) for name in (maker, setter))


def refusal_of(tx: Transaction, project: str, maker: str, trigger: tuple[DependentKind, str] | None = None) -> str:
    """Why a trigger, of this kind and name, may not act for its maker; "" if it may."""
    if owners.has_role(tx, maker, project, Role.EDITOR):
        return ""
    is_removed = rows.account_of(tx.db, maker) is None
    if trigger is not None and command_version(tx.db) >= versions.DEPARTURES_SINCE:
        return f"its trigger has stopped: {owners.stop_text(*trigger, maker, is_removed=is_removed)}"
    why = "was removed" if is_removed else "is no editor of the project any more"
    return f"its trigger was set up by {maker}, who {why}; an editor takes it over by setting it up again"


def refused(tx: Transaction, draft: Draft, refusal: str) -> Draft:
    """In place of a run, one that has failed: people find it among the runs, and receivers get a notice."""
    return draft_of(tx, draft.plan.refused(refusal))


def acting_for(
    tx: Transaction, project: str, maker: str, draft: Draft, trigger: tuple[DependentKind, str] | None = None
) -> Draft:
    """The draft itself if its trigger may act for `maker`, else a run that has failed."""
    refusal = refusal_of(tx, project, maker, trigger)
    return refused(tx, draft, refusal) if refusal else draft
