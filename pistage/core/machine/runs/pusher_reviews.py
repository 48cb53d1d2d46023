"""Updates the approvals of unfinished runs when it becomes known whose Git provider account caused them.

A run's "starters" are the users who caused it, and who may therefore be barred from approving it. For example, the
GitHub account `ada-l` pushes a commit, and is later linked to the user `ada`. She then becomes a starter of that run.

An approval's `terms` is JSON that restricts who may decide it, and includes the starters. If it needs two approvers,
`first_approver` is the one who has already approved. A task's `key.id` is the pair (run id, position).

To "review" an approval (`approval_requests.review`) is to add the current starters to its terms, and to update who may
approve. A granted approval stays valid if its approver turns out to be a starter, but then gives access to no secrets.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from pistage.core import codec
from pistage.core import commands as c
from pistage.core.approvals import ApprovalState, ApprovalTerms
from pistage.core.commands import versions
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import TaskKey, Transaction
from pistage.core.machine.runs import approval_requests
from pistage.core.machine.runs.debug_marks import load_mark
from pistage.core.machine.runs.initiators import starters_of
from pistage.core.values.stable_unicode import stable_lower
from pistage.value import replace

# Selects the approvals of the unfinished runs that an account has caused. The parameters are the account's id and its
# lowercase login.
# - `json_tree` lists the values (`atom`) at any depth of `run.causes`, each with its `key`.
# - A value matches if it is not empty, and is either the `id` or the `login`. An equal id at another provider matches
#   too, which costs only a needless review.
# - The unary `+` keeps SQLite from scanning all runs in id order.
_CAUSED_BY: Final = """
SELECT run.id, position, task, approval.state FROM run JOIN approval ON approval.run_id = run.id
WHERE run.state IN ('pending', 'queued', 'running') AND approval.state IN ('waiting', 'approved') AND EXISTS (
  SELECT 1 FROM json_tree(run.causes) AS node
  WHERE node.atom != '' AND (node.key = 'id' AND node.atom = ? OR node.key = 'login' AND lower(node.atom) = ?))
ORDER BY +run.id, position
"""
_HAS_SUBJECT: Final = "SELECT 1 FROM user WHERE subject = ?"
_TERMS: Final = "SELECT terms FROM approval WHERE run_id = ? AND position = ?"
_SET_TERMS: Final = "UPDATE approval SET terms = ? WHERE run_id = ? AND position = ?"
# Discards a first approver's approval, and the input values given with it, if that user has turned out to be a starter.
_DROP_FIRST: Final = """
UPDATE approval SET first_approver = NULL, inputs = '{}' WHERE run_id = ? AND position = ?
AND first_approver IN (SELECT value FROM json_each(terms, '$.starters'))
"""


@contextmanager
def around(tx: Transaction, command: c.Command) -> Iterator[None]:
    """Apply `command` inside this `with` block. If it connects an account to a user, review the affected approvals.

    The user becomes a starter of the runs that the account has caused. Other users may cease to be starters: the author
    of a pull request counts as one while the account that merged it is unknown.

    A review never removes a starter. So the starters of each waiting approval are computed before and after the
    command, and the users who no longer count are removed here.
    """
    account = _account_in(tx, command)
    rows = []
    if account is not None and command_version(tx.db) >= versions.SELF_LINKS_SINCE:
        rows = tx.db.execute(_CAUSED_BY, account).fetchall()
    states = {TaskKey(run_id, position, task): state for run_id, position, task, state in rows}
    starters_before = {key: _starters_of(tx, key) for key, state in states.items() if state == ApprovalState.WAITING}
    yield
    for key, state in states.items():
        is_waiting = state == ApprovalState.WAITING
        if is_waiting:
            former_starters = starters_before[key] - _starters_of(tx, key)
            _clear(tx, key, former_starters)
        approval_requests.review(tx, key)
        if is_waiting and tx.db.execute(_DROP_FIRST, key.id).rowcount:
            approval_requests.review(tx, key)  # again, because the task's reason still names the dropped approver


def _account_in(tx: Transaction, command: c.Command) -> tuple[str, str] | None:
    """Return the id and the lowercase login of the account that the command connects to a user, if any.

    A single sign-on `subject` is "ISSUER ID". `SyncSsoUser` makes a new connection only if no user has its subject yet.
    That command and `AddUser` have no login, so the user's name, which is always lowercase, stands in for it.
    """
    match command:
        case c.LinkAccount():
            return command.account_id, stable_lower(command.login)
        case c.AddUser():
            return (command.subject or "").partition(" ")[2], command.name
        case c.SyncSsoUser() if tx.db.execute(_HAS_SUBJECT, (command.subject,)).fetchone() is None:
            return command.subject.partition(" ")[2], command.name
        case _:
            return None


def _terms_of(tx: Transaction, key: TaskKey) -> ApprovalTerms:
    terms: ApprovalTerms = codec.from_json(ApprovalTerms, tx.db.execute(_TERMS, key.id).fetchone()[0])
    return terms


def _starters_of(tx: Transaction, key: TaskKey) -> frozenset[str]:
    """Compute the current starters. In the approval of a fork's commit (`is_of_fork`), its author counts too."""
    return starters_of(tx.db, key.run_id, at=tx.at, is_of_fork=_terms_of(tx, key).is_of_fork).names


def _clear(tx: Transaction, key: TaskKey, names: frozenset[str]) -> None:
    """Remove users from the starters of an approval.

    A user who had a debug shell in the run stays a starter, because they could have changed what the run does.
    """
    mark = load_mark(tx.db, key.run_id)
    shell_users = mark.by if mark else ()
    cleared = names.difference(shell_users)
    terms = _terms_of(tx, key)
    kept = tuple(name for name in terms.starters if name not in cleared)
    tx.db.execute(_SET_TERMS, (codec.to_json(ApprovalTerms, replace(terms, starters=kept)), *key.id))
