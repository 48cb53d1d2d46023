"""Queries for suspended branches and repositories, and for the secret bindings that depend on them.

A binding allows a repository or branch to use a secret. It is suspended, for example, when a different repository takes
the same name, and then has no effect until an admin renews it.

A row of `branch_suspension` is open until `renewed_at` is set. Its `branch` is '' for the whole repository. Its
`former_id` gives the cause, and some queries rely on the alphabetical order in which the causes are listed here:

- '': the branch was deleted, so its name may have been reused.
- a commit id: the branch moved from that commit, and no recorded push explains the move (an "unconfirmed move").
- 'unanswered': the Git provider has not confirmed that the branch is still protected.
- 'unprotected': the branch has lost its protection.

A renewed row may have a log index appended to its cause, as in 'unprotected 4711'. The table `suspension` has the
suspensions of single secrets, which older releases recorded instead.
"""

from __future__ import annotations

from sqlite3 import Row
from typing import Final

from pistage.api_types.secrets import SuspendedBinding, SuspendedBranch
from pistage.core import codec
from pistage.core.machine.suspensions import IS_UNCONFIRMED, LACKS_PROTECTION, MOVES, NAMES_BRANCH
from pistage.core.plans.secrets import SecretRule, name_of_value
from pistage.core.wording import displayed
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.repositories.blocking_sql import BLOCKING_SUSPENSIONS
from pistage.remedies import RemedyCode

# Whether users are shown the row `listed` of `branch_suspension`. Of a branch's open suspensions, they see only that
# with the lowest `former_id`. A deletion ('') thus takes precedence over an unconfirmed move.
_IS_LISTED: Final = """
renewed_at IS NULL AND NOT EXISTS (
  SELECT 1 FROM branch_suspension AS other WHERE other.repository_id = listed.repository_id
  AND other.branch = listed.branch AND other.former_id < listed.former_id AND other.renewed_at IS NULL)
"""

# The next four statements select bindings. ?1 is the project, and ?2 and ?3 are the first and the last secret name.
#
# Each repository that a secret's rule names, with a NULL `reason` unless it is gone or has changed. `instr` tests
# whether the rule's JSON contains the repository's current id. If it does not, the remedy needs the `outdated_rule`.
_BINDINGS_OF_REPOSITORIES: Final = """
SELECT secret.name AS secret, named.value AS repository, '' AS branch,
  CASE
    WHEN repository.id IS NULL THEN 'the repository was removed'
    WHEN NOT instr(rule, repository.id) THEN 'the repository was removed and added again'
    WHEN standing = 'transferred' THEN 'the repository has another owner at its Git provider'
    WHEN standing = 'replaced' THEN 'another repository has the same address'
  END AS reason,
  IIF(NOT instr(rule, repository.id), rule, NULL) AS outdated_rule
FROM secret, json_each(IIF(json_valid(rule), rule, '{}'), '$.repositories') AS named
LEFT JOIN repository ON repository.project = secret.project AND repository.name = named.value
WHERE secret.project = ?1 AND secret.name BETWEEN ?2 AND ?3
"""
_BINDINGS_SUSPENDED_BY_OLDER_RELEASES: Final = """
SELECT secret, repository.name, branch, reason, NULL AS outdated_rule FROM suspension
JOIN repository ON repository.id = repository_id
WHERE suspension.project = ?1 AND secret BETWEEN ?2 AND ?3 AND renewed_at IS NULL
"""
# `NAMES_BRANCH`: the secret's rule lists the suspension's repository and, if it is of a branch, that exact name.
_BINDINGS_OF_SUSPENDED_BRANCHES: Final = f"""
SELECT secret.name, repository.name, branch, reason, NULL AS outdated_rule FROM secret, branch_suspension AS listed
JOIN repository ON repository.id = repository_id
WHERE secret.project = ?1 AND secret.name BETWEEN ?2 AND ?3 AND {NAMES_BRANCH} AND {_IS_LISTED}
"""
# ?4 is the only repository to include, or NULL for all.
_SUSPENDED_BINDINGS: Final = f"""
SELECT secret, repository, branch, reason, outdated_rule FROM (
  {_BINDINGS_OF_REPOSITORIES}
  UNION ALL {_BINDINGS_SUSPENDED_BY_OLDER_RELEASES}
  UNION ALL {_BINDINGS_OF_SUSPENDED_BRANCHES})
WHERE reason IS NOT NULL AND repository = COALESCE(?4, repository) ORDER BY secret, repository, branch
"""

# The listed suspensions of the repository ?1 as a whole, and of those of its branches that exist at present.
_BRANCHES: Final = f"""
SELECT branch, reason FROM branch_suspension AS listed WHERE repository_id = ?1 AND {_IS_LISTED}
AND (branch = '' OR EXISTS (SELECT 1 FROM head WHERE head.repository_id = ?1 AND ref = 'refs/heads/' || branch))
ORDER BY branch
"""
# The time of the latest open unconfirmed move in the repository ?1, or 0. `MOVES` is `branch_suspension` with an
# index. `IS_UNCONFIRMED` also matches the causes 'unanswered' and 'unprotected', which `LACKS_PROTECTION` selects.
_UNCONFIRMED_AT: Final = f"SELECT COALESCE(MAX(at), 0) FROM {MOVES} WHERE {IS_UNCONFIRMED} AND NOT {LACKS_PROTECTION}"
# Each branch of the repository ?1 that was once protected, with 'unprotected' or 'unanswered' if it has such an open
# suspension, and otherwise NULL. If it has both, `MAX` picks 'unprotected'.
_PROTECTION: Final = f"""
SELECT branch, (
  SELECT MAX(former_id) FROM branch_suspension AS one
  WHERE one.repository_id = ?1 AND one.branch = own.branch AND renewed_at IS NULL AND {LACKS_PROTECTION})
FROM protected_branch AS own WHERE repository_id = ?1
"""


async def suspended(
    snapshot: Snapshot, project: str, *, secret: str | None = None, repository: str | None = None
) -> list[SuspendedBinding]:
    """List the repositories and branches whose access to a secret of the project is suspended.

    Each JSON item names the secret, the repository, the branch and the reason. `secret` and `repository` optionally
    filter the list.
    """
    first_name = secret or ""  # without `secret`, the range is "" to "~", which includes every name
    last_name = secret or "~"
    rows = await snapshot.rows(_SUSPENDED_BINDINGS, (project, first_name, last_name, repository))
    return [_binding_view(row) for row in rows]


async def suspended_branches(snapshot: Snapshot, repository_id: str) -> list[SuspendedBranch]:
    """List the suspended branches that exist in a repository. The name "" stands for the whole repository."""
    rows = await snapshot.rows(_BRANCHES, (repository_id,))
    return [{"branch": branch, "reason": displayed(reason)} for branch, reason in rows]


async def blocking_suspensions(snapshot: Snapshot, run_id: str, secret: str) -> list[Row]:
    """Return the suspensions that block a run. `secret` names the secret that it asks for, or is "".

    Suspensions of the whole repository come first. The columns are explained in `blocking_sql`.
    """
    return await snapshot.rows(BLOCKING_SUSPENSIONS, (run_id, secret))


async def protection(snapshot: Snapshot, repository_id: str) -> dict[str, bool | None]:
    """Return whether each branch that was once protected still is. None means that the answer is missing."""
    rows = await snapshot.rows(_PROTECTION, (repository_id,))
    is_protected: dict[str, bool | None] = {}
    for branch, suspension in rows:
        if suspension == "unanswered":
            is_protected[branch] = None
        else:
            is_protected[branch] = suspension is None
    return is_protected


async def last_unconfirmed_at(snapshot: Snapshot, repository_id: str) -> int:
    """Return when a branch of a repository last became unconfirmed, or 0 if none is."""
    return int(await snapshot.value(_UNCONFIRMED_AT, (repository_id,)))


def _binding_view(row: Row) -> SuspendedBinding:
    name = name_of_value(row["secret"])  # a secret with several values has rows such as NAME#2
    view = SuspendedBinding(
        secret=name, repository=row["repository"], branch=row["branch"], reason=displayed(row["reason"])
    )
    outdated_rule = row["outdated_rule"]
    rule: SecretRule | None = codec.from_json_or_none(SecretRule, outdated_rule) if outdated_rule else None
    if rule is not None:
        remedy = RemedyCode.RENEW_SECRET.of(
            secret=name, repositories=list(rule.repositories), environments=list(rule.environments)
        )
        view["hint"] = remedy.hint
        view["remedy"] = remedy.as_json()
    return view
