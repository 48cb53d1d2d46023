"""Checks that a trigger may still act on behalf of its creator.

A trigger stops running pipelines once its creator is not an editor of the project. The exception is an
organization's repository: it keeps running if its creator's role has merely lapsed (see `owners.first_to_stop`).
"""

from __future__ import annotations

from pistage.core.access import Role
from pistage.core.commands import versions
from pistage.core.machine.access import owners, rows
from pistage.core.machine.access.owners import DependentKind
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.runs.submissions import Draft, draft_of


def is_takeover(tx: Transaction, maker: str, setter: str) -> bool:
    """Return whether a trigger changes owner when `setter` updates a trigger that `maker` created.

    The two names must differ, and at least one must belong to a user account. All callers without a user account count
    as the same owner.
    """
    return maker != setter and any(rows.is_name_of_user(tx.db, name) for name in (maker, setter))


def refusal_of(tx: Transaction, project: str, maker: str, trigger: tuple[DependentKind, str] | None = None) -> str:
    """Return a message if a trigger must stop because its creator (`maker`) is no longer an editor of the project, or
    else "".

    `trigger` is its kind and name. The creators of the API token that set it up must be editors too.
    """
    if trigger is None:
        leaver = owners.first_without_role(tx, (maker,), project, Role.EDITOR)
    else:
        leaver = owners.first_to_stop(tx, project, maker, *trigger)
    return _stop_text(tx, leaver, trigger) if leaver else ""


def refused(tx: Transaction, draft: Draft, refusal: str) -> Draft:
    """Replace the prepared run `draft` with one that fails immediately, with the reason `refusal`.

    A failed run makes the problem visible: it appears in the run list, and notifications are sent.
    """
    return draft_of(tx, draft.plan.refused(refusal))


def fail_unless_authorized(
    tx: Transaction, project: str, maker: str, draft: Draft, trigger: tuple[DependentKind, str] | None = None
) -> Draft:
    """Return the run to create for a trigger: `draft`, or a failing run if the trigger is not authorized.

    `draft` is the prepared run. A trigger, such as a schedule or webhook, is authorized only while its creator, the
    user `maker`, still has the required role. The replacement run fails immediately.
    """
    refusal = refusal_of(tx, project, maker, trigger)
    return refused(tx, draft, refusal) if refusal else draft


def _stop_text(tx: Transaction, leaver: str, trigger: tuple[DependentKind, str] | None) -> str:
    """Explain that a trigger has stopped because the user `leaver` lacks the editor role.

    All masters must store the same text, so the wording depends on the cluster's command version.
    """
    is_removed = rows.account_of(tx.db, leaver) is None
    if trigger is not None:
        kind, name = trigger
        if kind is DependentKind.REPOSITORY and command_version(tx.db) >= versions.ORGANIZATIONS_SINCE:
            # This text has only the cause. What to do about it is added when the text is displayed.
            return f"its trigger has stopped: {owners.stop_cause(leaver, is_removed=is_removed)}"
        if command_version(tx.db) >= versions.OFFBOARDING_SINCE:
            return f"its trigger has stopped: {owners.stop_message(kind, name, leaver, is_removed=is_removed)}"
    # The legacy wording, which is also used if the trigger is not named.
    why = "was removed" if is_removed else "is no editor of the project any more"
    return f"its trigger was set up by {leaver}, who {why}; an editor takes it over by setting it up again"
