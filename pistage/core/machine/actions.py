"""Stores registered actions. Every version is retained, and an action's name refers to its latest version."""

from __future__ import annotations

from pistage.core import commands as c
from pistage.core.machine import meta
from pistage.core.machine.masters import has_allow_list
from pistage.core.machine.outcome import Transaction
from pistage.core.values.stable_unicode import stable_repr
from pistage.errors import Code, PistageError

_NEWEST = "SELECT version, sha256 FROM action WHERE project = ? AND name = ? ORDER BY version DESC LIMIT 1"
#: An action is "open" if untrusted runs may use it. Every version's row has this flag. The result is NULL if there are
#: no versions yet.
_IS_OPEN = "SELECT MAX(allows_untrusted) FROM action WHERE project = ? AND name = ?"
#: Sets that flag to ?1 on all versions of the action named ?3 in the project ?2, skipping rows that already have it.
_SET_OPEN = "UPDATE action SET allows_untrusted = ?1 WHERE project = ?2 AND name = ?3 AND allows_untrusted != ?1"
_INSERT = """
INSERT INTO action (project, name, version, sha256, text, owner, at, is_accepted) VALUES (?, ?, ?, ?, ?, ?, ?, ?)
"""
_ACCEPT = "UPDATE action SET is_accepted = 1 WHERE project = ? AND name = ? AND version = ?"


def put(tx: Transaction, command: c.PutAction) -> dict[str, object]:
    """Register an action, and record whether untrusted runs may use it."""
    is_open = command.allows_untrusted
    if is_open is None:  # the command keeps the current setting
        (was_open,) = tx.db.execute(_IS_OPEN, (command.project, command.name)).fetchone()
        # Old masters cannot enforce the flag. While the cluster has one, the action is treated as open.
        is_open = bool(was_open) or not has_allow_list(tx.db)
    answer = _put_version(tx, command)
    tx.db.execute(_SET_OPEN, (is_open, command.project, command.name))
    return answer


def _put_version(tx: Transaction, command: c.PutAction) -> dict[str, object]:
    """Register a new version of an action, unless the newest one has the same text."""
    newest = tx.db.execute(_NEWEST, (command.project, command.name)).fetchone()
    newest_version, newest_sha256 = newest or (0, None)  # a new action has no version yet
    if newest_sha256 == command.sha256:
        if not command.needs_acceptance:
            tx.db.execute(_ACCEPT, (command.project, command.name, newest_version))
        return {"version": newest_version, "is_new": False}
    # After a restore from a backup, `counted_from` skips the numbers that may have been issued since that backup.
    version = max(newest_version, meta.counted_from(tx.db)) + 1
    row = (command.project, command.name, version, command.sha256, command.text, command.owner, command.at)
    tx.db.execute(_INSERT, (*row, not command.needs_acceptance))
    tx.has_new_actions = True
    return {"version": version, "is_new": True}


def accept(tx: Transaction, command: c.AcceptAction) -> dict[str, object]:
    """Mark the latest version of a registered action (a reusable pipeline) as reviewed and accepted.

    The command identifies the reviewed text by its hash, because version numbers can be reused. Raise PistageError
    `conflict` if the latest version has a different text.
    """
    newest = tx.db.execute(_NEWEST, (command.project, command.name)).fetchone()
    if newest is None:
        raise _not_registered(command.name)
    version, sha256 = newest
    if sha256 != command.sha256:
        message = (
            f"the newest version of the action {stable_repr(command.name)}, {version}, has another text than this one"
        )
        raise PistageError(Code.CONFLICT, message, hint="review the newest version, and accept that one")
    tx.db.execute(_ACCEPT, (command.project, command.name, version))
    return {"version": version}


def delete(tx: Transaction, command: c.DeleteAction) -> dict[str, object]:
    """Delete all versions of an action. Existing plans do not need them."""
    gone = tx.db.execute("DELETE FROM action WHERE project = ? AND name = ?", (command.project, command.name))
    if gone.rowcount == 0:
        raise _not_registered(command.name)
    tx.has_new_actions = True
    return {"versions": gone.rowcount}


def _not_registered(name: str) -> PistageError:
    return PistageError(Code.NOT_FOUND, f"no registered action {stable_repr(name)}", hint="see pistage action ls")
