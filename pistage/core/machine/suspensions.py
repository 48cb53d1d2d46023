"""Suspends the bindings of secrets to a branch or a repository whose name may stand for another one by now.

Only a name is bound to one branch. A pattern is for whichever branches fit it, new ones too, and is never suspended.
"""

from __future__ import annotations

from typing import Final

from pistage.core.machine.outcome import Transaction
from pistage.core.plans.git import BRANCHES

_SUSPEND: Final = """
INSERT INTO suspension (project, secret, repository_id, branch, reason)
SELECT project, name, :id, :branch, :reason FROM secret
WHERE project = (SELECT project FROM repository WHERE id = :id) AND json_valid(rule)
  AND :id IN (SELECT value FROM json_each(rule, '$.repository_ids'))
  AND (:branch = '' OR :branch IN (SELECT value FROM json_each(rule, '$.branches')))
ON CONFLICT (project, secret, repository_id, branch) DO UPDATE SET reason = :reason, renewed_at = NULL
"""
_RENEW: Final = "UPDATE suspension SET renewed_at = ? WHERE project = ? AND secret = ? AND renewed_at IS NULL"


def suspend(tx: Transaction, repository_id: str, ref: str, reason: str) -> None:
    """Suspend the bindings to a branch, or with "" those to all of the repository."""
    if not ref or ref.startswith(BRANCHES):
        tx.db.execute(_SUSPEND, {"id": repository_id, "branch": ref.removeprefix(BRANCHES), "reason": reason})


def renew(tx: Transaction, project: str, secret: str) -> None:
    """End the suspensions of a secret. Their rows stay, so that no retry gives it to a commit from before."""
    tx.db.execute(_RENEW, (tx.at, project, secret))
