"""Withholds bound secrets from a branch or repository whose name may have been reused.

A bound secret is restricted to certain repositories or branches, by name. A branch that was deleted and created again
may belong to someone else, so its access to the secret is suspended. This applies only if the secret names the exact
branch. A branch pattern is meant to cover all matching branches, including new ones.
"""

from __future__ import annotations

from typing import Final

from pistage.core.machine.audited_settings import detail_of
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
_SUSPENDED: Final = """
SELECT project, secret FROM suspension
WHERE project = (SELECT project FROM repository WHERE id = :id)
  AND repository_id = :id AND branch = :branch AND renewed_at IS NULL
"""
_RENEW: Final = "UPDATE suspension SET renewed_at = ? WHERE project = ? AND secret = ? AND renewed_at IS NULL"


def suspend(tx: Transaction, repository_id: str, ref: str, reason: str) -> None:
    """Withhold the secrets that are restricted to the branch `ref`, because the branch name may have been reused.

    Runs of that branch stop receiving those secrets. If `ref` is "", the secrets that are restricted to the whole
    repository are withheld instead. Each affected secret gets an audit log entry.
    """
    if not ref or ref.startswith(BRANCHES):
        given = {"id": repository_id, "branch": ref.removeprefix(BRANCHES), "reason": reason}
        before = set(tx.db.execute(_SUSPENDED, given))
        tx.db.execute(_SUSPEND, given)
        for project, secret in sorted(set(tx.db.execute(_SUSPENDED, given)) - before):
            tx.decide("secrets.suspend", project, secret, repository_id=repository_id, reason=detail_of(reason))


def renew(tx: Transaction, project: str, secret: str) -> None:
    """Give a secret again to the repositories and branches that lost access because their name may have been reused.

    The records of the lost access are retained, so that retrying the run of an earlier commit cannot expose the secret.
    """
    tx.db.execute(_RENEW, (tx.at, project, secret))
