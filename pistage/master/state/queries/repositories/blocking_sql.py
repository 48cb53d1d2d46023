"""The SQL that decides which suspensions block a run. `suspension_queries` describes the tables.

Somebody may have taken over the name of a suspended branch. A suspension is therefore *in force* for a run while it is
open, and even after its renewal for older commits. A suspension that is in force *blocks* the run in three cases.
Otherwise a run may outlive its branch. For example, it still gets identity tokens after a merge has deleted the branch.

In all fragments, `one` is the suspension, ?1 is the run's id, and ?2 is a secret's name or '' if none is asked for.
"""

from __future__ import annotations

from typing import Final

from pistage.core.machine.suspensions import LACKS_PROTECTION

# Whether the suspension `one` is of the run's whole repository ('') or of its branch. `substr` removes `refs/heads/`.
# A run of any other ref, such as a tag, matches only ''.
_IS_OF_RUN: Final = """
one.repository_id = run.repository_id AND branch IN ('', IIF(git_ref GLOB 'refs/heads/*', substr(git_ref, 12), ''))
"""

# When the commit of a run reached its branch, or NULL. `run.causes` is JSON that records who pushed the commit, and
# when (`at`). An `at` of 0 means unknown, as for a commit that was already there when the repository was added.
# If `at` is absent or 0, the time comes from another run of the same commit and ref.
_ARRIVED_AT: Final = """
COALESCE(NULLIF(json_extract(run.causes, '$.at'), 0), (
  SELECT NULLIF(MAX(json_extract(other.causes, '$.at')), 0) FROM run AS other
  WHERE other.project = run.project AND other.git_commit = run.git_commit
  AND other.repository_id = run.repository_id AND other.git_ref = run.git_ref))
"""
# Whether the run's commit arrived before the suspension was renewed. If `_ARRIVED_AT` is NULL, a `causes.at` of 0
# counts as before any renewal. A run without any `causes.at` uses the time of its own creation.
_ARRIVED_BEFORE_RENEWAL: Final = f"COALESCE({_ARRIVED_AT}, json_extract(run.causes, '$.at'), created_at) < renewed_at"
# Whether the run's ref points to the run's commit at present.
_IS_CURRENT_COMMIT: Final = """EXISTS (
  SELECT 1 FROM head WHERE head.repository_id = run.repository_id AND ref = git_ref AND commit_id = git_commit)"""
# An impostor who had taken the name may have pushed a commit from before the renewal. The renewal restores the rights
# of the ref as it is, so it covers the current commit, but no earlier one.
_IS_MISSED_BY_RENEWAL: Final = f"{_ARRIVED_BEFORE_RENEWAL} AND NOT {_IS_CURRENT_COMMIT}"
# Whether a suspension is in force for a run: it is still open, or its renewal does not cover the run's commit.
_IS_IN_FORCE: Final = f"(renewed_at IS NULL OR {_IS_MISSED_BY_RENEWAL})"

# The three cases. Commits that arrived up to `trusted_until` are known to belong to the original branch.
_ARRIVED_TOO_LATE: Final = f"COALESCE({_ARRIVED_AT}, created_at) > trusted_until"
_WANTS_SECRET_OF_DELETED_BRANCH: Final = "former_id = '' AND ?2 != ''"
_IS_STILL_UNPROTECTED: Final = "former_id = 'unprotected' AND renewed_at IS NULL"

# In an open suspension, `is_move` means that the Git provider may still clear it: its cause is an unconfirmed move or
# 'unanswered'. `is_named` means that the branch was the default branch, or that a rule named it exactly.
_OF_BRANCH: Final = f"""
SELECT branch, one.reason, renewed_at, former_id NOT IN ('', 'unprotected') AS is_move, one.at, is_named,
  {LACKS_PROTECTION} AS lacks_protection
FROM run JOIN branch_suspension AS one ON {_IS_OF_RUN} WHERE run.id = ?1 AND {_IS_IN_FORCE}
AND ({_ARRIVED_TOO_LATE} OR {_WANTS_SECRET_OF_DELETED_BRANCH} OR {_IS_STILL_UNPROTECTED})
"""
# Older releases suspended single secrets instead. Their table lacks the last four columns.
_OF_SINGLE_SECRET: Final = f"""
SELECT branch, one.reason, renewed_at, 0 AS is_move, 0 AS at, 1 AS is_named, 0 AS lacks_protection
FROM run JOIN suspension AS one ON one.project = run.project AND secret = ?2 AND {_IS_OF_RUN}
WHERE run.id = ?1 AND {_IS_IN_FORCE}
"""
#: Selects the suspensions that block the run. Callers report the first row that affects them. So the order puts the
#: whole repository before a branch, a definite cause before one with `is_move`, an open suspension (NULL) before a
#: renewed one, and then a lack of protection first.
BLOCKING_SUSPENSIONS: Final = f"""
{_OF_BRANCH} UNION ALL {_OF_SINGLE_SECRET}
ORDER BY branch, is_move, renewed_at, lacks_protection DESC
"""
