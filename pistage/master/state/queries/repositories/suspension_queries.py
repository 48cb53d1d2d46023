"""Queries for suspended secret bindings.

A binding allows a repository or branch to use a secret. It is suspended, for example, when a different repository takes
the same name, and then has no effect until an admin renews it.
"""

from __future__ import annotations

from sqlite3 import Row
from typing import Final

from pistage.api_types.secrets import SuspendedBinding
from pistage.core.wording import displayed
from pistage.master.state.database import Snapshot

_SUSPENDED: Final = """
SELECT secret, repository, branch, reason FROM (
  SELECT secret.name AS secret, named.value AS repository, '' AS branch, CASE
    WHEN repository.id IS NULL THEN 'it was removed'
    WHEN NOT instr(rule, repository.id) THEN 'it was removed and added again'
    WHEN standing = 'replaced' THEN 'another repository has its address' END AS reason
  FROM secret, json_each(IIF(json_valid(rule), rule, '{}'), '$.repositories') AS named
  LEFT JOIN repository ON repository.project = secret.project AND repository.name = named.value
  WHERE secret.project = ?1 AND secret.name BETWEEN ?2 AND ?3
  UNION ALL
  SELECT secret, repository.name, branch, reason FROM suspension JOIN repository ON repository.id = repository_id
  WHERE suspension.project = ?1 AND secret BETWEEN ?2 AND ?3 AND renewed_at IS NULL)
WHERE reason IS NOT NULL AND repository = COALESCE(?4, repository) ORDER BY secret, repository, branch
"""
# A renewed binding still excludes commits from before the renewal, because they may come from an impostor who had taken
# the name. A commit that the ref still points to is exempt.
_BARRING: Final = """
SELECT branch, suspension.reason, renewed_at FROM run JOIN suspension ON suspension.project = run.project
  AND suspension.repository_id = run.repository_id AND (branch = '' OR 'refs/heads/' || branch = git_ref)
WHERE run.id = ? AND secret = ? AND (renewed_at IS NULL OR (
  COALESCE(json_extract(run.causes, '$.at'), created_at) < renewed_at AND NOT EXISTS (
    SELECT 1 FROM head WHERE head.repository_id = run.repository_id AND ref = git_ref AND commit_id = git_commit)))
ORDER BY branch
"""


async def suspended(
    snapshot: Snapshot, project: str, *, secret: str | None = None, repository: str | None = None
) -> list[SuspendedBinding]:
    """List the repositories and branches whose access to a secret of the project is suspended.

    Each JSON item names the secret, the repository, the branch and the reason. `secret` and `repository` optionally
    filter the list.
    """
    return [
        {
            "secret": row["secret"],
            "repository": row["repository"],
            "branch": row["branch"],
            "reason": displayed(row["reason"]),
        }
        for row in await snapshot.rows(_SUSPENDED, (project, secret or "", secret or "~", repository))
    ]


async def blocking_suspensions(snapshot: Snapshot, run_id: str, secret: str) -> list[Row]:
    """Return the suspensions that prevent a run from using `secret`.

    A suspension blocks the access of a repository or branch to a secret. Suspensions of the whole repository come
    first.
    """
    return await snapshot.rows(_BARRING, (run_id, secret))
