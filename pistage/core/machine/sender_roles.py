"""Refuses a command whose sender has lost the required role since the API accepted the request."""

from __future__ import annotations

from typing import Final

from pistage.core import commands as c
from pistage.core.access import RESERVED_NAMES, Role
from pistage.core.commands import versions
from pistage.core.machine.access import owners, rows
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import Transaction
from pistage.errors import Code, PistageError

# The last column is true if a user submitted the run's pipeline file, so that it does not come from a repository.
_RETRIED: Final = "SELECT project, owner, known_by, repository_id IS NULL FROM run WHERE id = ?"
# The present name of the user who was called ?1. That is ?1 itself unless it is a former name.
_CURRENT_NAME: Final = "SELECT COALESCE((SELECT user FROM former_user WHERE name = ?1), ?1)"


def refuse_unless_still_permitted(tx: Transaction, command: c.Command) -> None:
    """Raise PistageError `forbidden` if a command's sender no longer has the role that the command needs."""
    match command:
        case c.SubmitRun() | c.SubmitRuns():
            _require_role(tx, command.owner, command.project, Role.RUNNER)
        case c.CreateToken() if command.owner != command.user:
            _require_role(tx, command.owner, command.project or "", Role.ADMIN)
        case c.TakeOver():
            _require_role(tx, command.owner, command.project, Role.ADMIN)
        case c.MakeLoginLink() if command.inviter:
            _require_role(tx, command.inviter, project="", role=Role.ADMIN)
        case c.RetryRun() if run := tx.db.execute(_RETRIED, (command.retry_of,)).fetchone():
            project, owner, known_by, is_submitted = run
            if is_submitted:
                _refuse_retry_of_leaver(tx, command.owner, project, rows.credential_holders(owner, known_by))
            _require_role(tx, command.owner, project, Role.RUNNER)


def _require_role(tx: Transaction, sender: str, project: str, role: Role) -> None:
    """Raise PistageError `forbidden` unless `sender` has `role` in `project`, where "" is the whole cluster."""
    if _lacks(tx, sender, project, role):
        raise PistageError(Code.FORBIDDEN, f"{sender} has lost their role just now", hint="see pistage whoami")


def _refuse_retry_of_leaver(tx: Transaction, sender: str, project: str, submitters: list[str]) -> None:
    """Require the editor role of `sender` if one of the original run's `submitters` may no longer start runs."""
    names = [tx.db.execute(_CURRENT_NAME, (name,)).fetchone()[0] for name in submitters]
    leaver = next((name for name in names if _lacks(tx, name, project, Role.RUNNER)), None)
    if leaver is not None and _lacks(tx, sender, project, Role.EDITOR):
        message = f"this run is of {leaver}, who has lost their role, so only an editor may retry it"
        raise PistageError(Code.FORBIDDEN, message, hint="ask an editor to review the pipeline file and retry it")


def _lacks(tx: Transaction, owner: str, project: str, role: Role) -> bool:
    """Return whether a user lacks a role.

    The result is always False for a reserved name, such as `cluster`, and while any master is too old for offboarding.
    """
    if owner in RESERVED_NAMES or owners.has_role(tx, owner, project, role):
        return False
    return command_version(tx.db) >= versions.OFFBOARDING_SINCE
