"""Queries for suspended branches and repositories, and for the secret bindings that depend on them.

A binding allows a repository or branch to use a secret. It is suspended, for example, when a different repository takes
the same name, and then has no effect until an admin renews it.

A row of `branch_suspension` is open until `renewed_at` is set. Its `branch` is '' for the whole repository, and its
`former_id` gives the cause:

- '': the branch was deleted, so its name may have been reused.
- a commit id: the branch moved from that commit, and no recorded push explains the move (an "unconfirmed move").
- 'unprotected': the branch has lost its protection.
- 'unanswered': the Git provider has not confirmed that it is still protected.

Some queries rely on the alphabetical order of these values, which is the order '', commit ids, 'unanswered',
'unprotected'. The row's `trusted_until` is the time up to which arriving commits are known to belong to the original
branch, or 0 if none are.

A renewed row may have a log index appended to its cause, as in 'unprotected 4711'.

The table `suspension` has the suspensions of single secrets, which older releases recorded instead.

The queries use these fragments from `core.machine.suspensions`:

- `NAMES_BRANCH`: a secret's `rule` lists the suspension's repository and, if the suspension is of a branch, that
  branch's exact name.
- `LACKS_PROTECTION`: the cause is 'unprotected' or 'unanswered'.
- `MOVES`: the whole table `branch_suspension`, with an `INDEXED BY` clause that only fixes the query plan.
- `IS_UNCONFIRMED`: the suspension is open, is of the repository ?1, and its cause is not a deletion. Despite the name,
  it thus matches both unconfirmed moves and `LACKS_PROTECTION`.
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
from pistage.remedies import RemedyCode

# Whether users are shown the row `listed` of `branch_suspension`. Of a branch's open suspensions, they see only that
# with the lowest `former_id`. A deletion ('') thus takes precedence over an unconfirmed move.
_IS_LISTED: Final = """
renewed_at IS NULL AND NOT EXISTS (
  SELECT 1 FROM branch_suspension AS other WHERE other.repository_id = listed.repository_id
  AND other.branch = listed.branch AND other.former_id < listed.former_id AND other.renewed_at IS NULL)
"""
# Selects the suspended bindings of a project's secrets.
#   ?1      the project
#   ?2, ?3  the first and the last secret name to include
#   ?4      the only repository to include, or NULL for all
#
# The three SELECTs that `UNION ALL` joins find:
#
# 1. The repositories in a secret's rule that are gone or have changed. `instr` tests whether the rule's JSON contains
#    the repository's current id. If it does not, the rule is returned as `outdated_rule`, for the remedy. A valid
#    binding gets a NULL `reason` here, and the query's last line drops it. `repository.standing` tells whether the URL
#    still leads to the same repository at the Git provider.
# 2. The suspensions of single secrets, from older releases.
# 3. The secrets whose rule names a suspended branch.
_SUSPENDED: Final = f"""
SELECT secret, repository, branch, reason, outdated_rule FROM (
  SELECT secret.name AS secret, named.value AS repository, '' AS branch,
    CASE
      WHEN repository.id IS NULL THEN 'the repository was removed'
      WHEN NOT instr(rule, repository.id) THEN 'the repository was removed and added again'
      WHEN standing = 'transferred' THEN 'the repository has another owner at its Git provider'
      WHEN standing = 'replaced' THEN 'another repository has the same address'
    END AS reason,
    IIF(NOT instr(rule, repository.id), rule, NULL) AS outdated_rule
  FROM secret, json_each(IIF(json_valid(rule), rule, '{{}}'), '$.repositories') AS named
  LEFT JOIN repository ON repository.project = secret.project AND repository.name = named.value
  WHERE secret.project = ?1 AND secret.name BETWEEN ?2 AND ?3
  UNION ALL
  SELECT secret, repository.name, branch, reason, NULL FROM suspension
  JOIN repository ON repository.id = repository_id
  WHERE suspension.project = ?1 AND secret BETWEEN ?2 AND ?3 AND renewed_at IS NULL
  UNION ALL
  SELECT secret.name, repository.name, branch, reason, NULL FROM secret, branch_suspension AS listed
  JOIN repository ON repository.id = repository_id
  WHERE secret.project = ?1 AND secret.name BETWEEN ?2 AND ?3 AND {NAMES_BRANCH} AND {_IS_LISTED})
WHERE reason IS NOT NULL AND repository = COALESCE(?4, repository) ORDER BY secret, repository, branch
"""
# The listed suspensions of the repository ?1 as a whole, and of those of its branches that exist at present.
_BRANCHES: Final = f"""
SELECT branch, reason FROM branch_suspension AS listed WHERE repository_id = ?1 AND {_IS_LISTED}
AND (branch = '' OR EXISTS (SELECT 1 FROM head WHERE head.repository_id = ?1 AND ref = 'refs/heads/' || branch))
ORDER BY branch
"""
# Whether the suspension `one` is of the run's whole repository ('') or of its branch. `substr` removes `refs/heads/`.
# A run of any other ref, such as a tag, matches only ''.
_OF_RUN: Final = """
one.repository_id = run.repository_id AND branch IN ('', IIF(git_ref GLOB 'refs/heads/*', substr(git_ref, 12), ''))
"""
# When the commit of a run reached its branch, or NULL. `run.causes` is JSON that records who pushed the commit, and
# when (`at`). An `at` of 0 means unknown, as for a commit that was already there when the repository was added.
# If `at` is absent or 0, the time comes from another run of the same commit and ref.
_ARRIVED: Final = """
COALESCE(NULLIF(json_extract(run.causes, '$.at'), 0), (
  SELECT NULLIF(MAX(json_extract(other.causes, '$.at')), 0) FROM run AS other
  WHERE other.project = run.project AND other.git_commit = run.git_commit
  AND other.repository_id = run.repository_id AND other.git_ref = run.git_ref))
"""
# Whether the run's commit arrived before the suspension was renewed. If `_ARRIVED` is NULL, a `causes.at` of 0 counts
# as before any renewal. A run without any `causes.at` uses the time of its own creation.
_ARRIVED_BEFORE_RENEWAL: Final = f"COALESCE({_ARRIVED}, json_extract(run.causes, '$.at'), created_at) < renewed_at"
# Whether the run's ref points to the run's commit at present.
_IS_CURRENT_COMMIT: Final = """EXISTS (
  SELECT 1 FROM head WHERE head.repository_id = run.repository_id AND ref = git_ref AND commit_id = git_commit)"""
# An impostor who had taken the name may have pushed a commit from before the renewal. The renewal restores the rights
# of the ref as it is, so it covers the current commit, but no earlier one.
_IS_MISSED_BY_RENEWAL: Final = f"{_ARRIVED_BEFORE_RENEWAL} AND NOT {_IS_CURRENT_COMMIT}"
# Whether a suspension is in force for a run: it is still open, or its renewal does not cover the run's commit.
_IS_IN_FORCE: Final = f"(renewed_at IS NULL OR {_IS_MISSED_BY_RENEWAL})"
# A suspension that is in force blocks a run in these three cases. In other cases, a run may outlive its branch. For
# example, it can still get identity tokens after a merge has deleted the branch.
_ARRIVED_TOO_LATE: Final = f"COALESCE({_ARRIVED}, created_at) > trusted_until"
_WANTS_SECRET_OF_DELETED_BRANCH: Final = "former_id = '' AND ?2 != ''"  # ?2 is as in `_BLOCKING`
_IS_STILL_UNPROTECTED: Final = "former_id = 'unprotected' AND renewed_at IS NULL"
# The suspensions that block the run ?1. ?2 is a secret's name, or '' if no secret is asked for.
#
# In an open suspension, `is_move` means that the Git provider may still clear it: its cause is an unconfirmed move or
# 'unanswered'. `is_named` means that the branch was the default branch, or that a rule named it exactly.
#
# The second SELECT adds the suspensions that older releases recorded for the secret ?2 alone. Their table
# lacks the last four columns, so they get `is_move` = 0, `at` = 0, `is_named` = 1 and `lacks_protection` = 0.
#
# Callers report the first row that affects them. So the order puts the whole repository before a branch, a definite
# cause before one with `is_move`, an open suspension (NULL) before a renewed one, and then a lack of protection first.
_BLOCKING: Final = f"""
SELECT branch, one.reason, renewed_at, former_id NOT IN ('', 'unprotected') AS is_move, one.at, is_named,
  {LACKS_PROTECTION} AS lacks_protection
FROM run JOIN branch_suspension AS one ON {_OF_RUN} WHERE run.id = ?1 AND {_IS_IN_FORCE}
AND ({_ARRIVED_TOO_LATE} OR {_WANTS_SECRET_OF_DELETED_BRANCH} OR {_IS_STILL_UNPROTECTED})
UNION ALL
SELECT branch, one.reason, renewed_at, 0, 0, 1, 0
FROM run JOIN suspension AS one ON one.project = run.project AND secret = ?2 AND {_OF_RUN}
WHERE run.id = ?1 AND {_IS_IN_FORCE}
ORDER BY branch, is_move, renewed_at, lacks_protection DESC
"""
# The time of the latest open unconfirmed move in the repository ?1, or 0.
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
    rows = await snapshot.rows(_SUSPENDED, (project, first_name, last_name, repository))
    return [_binding_view(row) for row in rows]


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


async def suspended_branches(snapshot: Snapshot, repository_id: str) -> list[SuspendedBranch]:
    """List the suspended branches that exist in a repository. The name "" stands for the whole repository."""
    rows = await snapshot.rows(_BRANCHES, (repository_id,))
    return [{"branch": branch, "reason": displayed(reason)} for branch, reason in rows]


async def blocking_suspensions(snapshot: Snapshot, run_id: str, secret: str) -> list[Row]:
    """Return the suspensions that block a run. `secret` names the secret that it asks for, or is "".

    Suspensions of the whole repository come first. The columns are explained at `_BLOCKING`.
    """
    return await snapshot.rows(_BLOCKING, (run_id, secret))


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
