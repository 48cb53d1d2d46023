"""Suspends a branch or repository whose name may have been reused, until an admin renews it.

A suspension keeps a branch from satisfying the rules of secrets, environments and cloud providers. This module only
writes suspensions, and `master.secrets.suspended_branches` enforces them when a task needs a secret. There are three
kinds, each with its own section below:

- Deletion. A branch that was deleted and created again may belong to someone else. It no longer satisfies rules that
  name it exactly, such as `main`. It still satisfies a pattern such as `release/*`, which covers new branches too.
- Missing protection. A branch was once protected at the Git provider, and no longer is. This affects patterns too.
- Unconfirmed move. The Git provider's history does not explain how a branch got to its commit. Only command version 6,
  which does not track protection, opens this kind.

Each suspension is a row of `branch_suspension`, and is open until `renewed_at` is set. Its `branch` is "" for the whole
repository. Commits that arrived up to `trusted_until` keep their rights. Despite its name, the column `former_id` holds
the cause: one of the three constants below, or for a move the commit that the branch came from.

Command versions from before that table suspend each affected secret instead of the branch, in the table `suspension`.
"""

from __future__ import annotations

from typing import Final

from pistage.core.commands import versions
from pistage.core.machine.audited_settings import detail_of
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import Transaction
from pistage.core.plans.git import BRANCHES
from pistage.core.plans.secrets import name_of_value
from pistage.core.repositories.pushes import RefSpan
from pistage.errors import Code, PistageError

# The causes of suspensions. The SQL below also has them as literals.
_DELETED: Final = ""
_UNPROTECTED: Final = "unprotected"  # the branch has lost its protection
_UNANSWERED: Final = "unanswered"  # the Git provider has not confirmed that the branch is still protected

#: SQL condition: whether `rule`, of a secret or an environment, lists the repository `repository_id` and the exact name
#: `branch`. The branch "", which is the whole repository, always counts as listed. An unreadable rule lists nothing.
NAMES_BRANCH: Final = """
repository_id IN (SELECT value FROM json_each(IIF(json_valid(rule), rule, '{}'), '$.repository_ids'))
AND branch IN (SELECT '' UNION ALL SELECT value FROM json_each(IIF(json_valid(rule), rule, '{}'), '$.branches'))
"""
#: SQL table: `branch_suspension`, read through the index that serves `IS_UNCONFIRMED`.
MOVES: Final = "branch_suspension INDEXED BY unconfirmed_move"
#: SQL condition: whether a row is an open suspension of the repository ?1 with any cause except a deletion. That is an
#: unconfirmed move, "unprotected" or "unanswered".
IS_UNCONFIRMED: Final = "repository_id = ?1 AND former_id != '' AND renewed_at IS NULL"
#: SQL condition: whether a suspension is for a missing protection, or a missing answer about it. The `*` matches the
#: suffix that `_MAKE_ENDED_CAUSE_UNIQUE` adds.
LACKS_PROTECTION: Final = "(former_id GLOB 'unprotected*' OR former_id GLOB 'unanswered*')"

# SQL conditions: the open suspensions of one branch, and all rows of that branch. :id is the repository's id.
_OPEN: Final = "repository_id = :id AND branch = :branch AND renewed_at IS NULL"
_OF_BRANCH: Final = "repository_id = :id AND branch = :branch"


# --- deletion --------------------------------------------------------------------------------------------------------

# Selects the secrets that are currently suspended for a branch: those with a row in the older table `suspension`, and
# those whose rule names the branch while it is suspended for a deletion.
_SUSPENDED_SECRETS: Final = f"""
SELECT project, secret FROM suspension WHERE project = (SELECT project FROM repository WHERE id = :id) AND {_OPEN}
UNION SELECT project, name FROM secret, branch_suspension
WHERE project = (SELECT project FROM repository WHERE id = :id) AND {_OPEN} AND former_id = '' AND {NAMES_BRANCH}
"""
# For earlier command versions: suspends each secret whose rule names the repository and the branch.
_SUSPEND_SECRETS: Final = """
INSERT INTO suspension (project, secret, repository_id, branch, reason)
SELECT project, name, :id, :branch, :reason FROM secret
WHERE project = (SELECT project FROM repository WHERE id = :id) AND json_valid(rule)
  AND :id IN (SELECT value FROM json_each(rule, '$.repository_ids'))
  AND (:branch = '' OR :branch IN (SELECT value FROM json_each(rule, '$.branches')))
ON CONFLICT (project, secret, repository_id, branch) DO UPDATE SET reason = :reason, renewed_at = NULL
"""


def suspend(tx: Transaction, repository_id: str, ref: str, reason: str, trusted_until: int = 0) -> None:
    """Suspend the branch `ref`, or the whole repository if `ref` is "", because its name may have been reused.

    Commits that arrived up to the time `trusted_until` are known to belong to the original branch; with 0, none are.
    Each affected secret gets an audit log entry. Tags and pull requests are ignored.
    """
    if not ref or ref.startswith(BRANCHES):
        branch = ref.removeprefix(BRANCHES)
        parameters = {"id": repository_id, "branch": branch, "reason": reason}
        already_suspended = set(tx.db.execute(_SUSPENDED_SECRETS, parameters))
        if command_version(tx.db) >= versions.ENVIRONMENT_RULES_SINCE:
            _open_suspension(tx, repository_id, branch, cause=_DELETED, reason=reason, trusted_until=trusted_until)
        else:  # earlier command versions suspend each secret instead
            tx.db.execute(_SUSPEND_SECRETS, parameters)
        newly_suspended = set(tx.db.execute(_SUSPENDED_SECRETS, parameters)) - already_suspended
        for project, key in sorted(newly_suspended):
            secret = name_of_value(key)  # a secret with several values has keys such as NAME#2
            # `decide` writes an audit log entry for a change that no user has requested.
            tx.decide("secrets.suspend", project, secret, repository_id=repository_id, reason=detail_of(reason))


# --- missing protection ----------------------------------------------------------------------------------------------

# `protected_branch` lists the branches that have been seen protected. Only those can lose their protection.
_REMEMBER_PROTECTION: Final = "INSERT OR IGNORE INTO protected_branch (repository_id, branch) VALUES (:id, :branch)"
# Deletes the branch's open "unanswered" suspension.
_DELETE_UNANSWERED: Final = (
    f"DELETE FROM branch_suspension WHERE {_OPEN} AND former_id = 'unanswered' RETURNING trusted_until"
)
# Ends the branch's suspensions for a missing protection.
_END_PROTECTION_SUSPENSIONS: Final = (
    f"UPDATE branch_suspension SET renewed_at = :at WHERE {_OPEN} AND {LACKS_PROTECTION}"
)
# Appends the Raft log index to the cause of an ended suspension: "unprotected" becomes "unprotected 4711". A new
# suspension with the same cause then gets its own row instead of reopening the old row. That way, the commits that
# arrived between the two suspensions keep their rights.
_MAKE_ENDED_CAUSE_UNIQUE: Final = f"""
UPDATE branch_suspension SET former_id = former_id || ' ' || :index
WHERE {_OF_BRANCH} AND former_id = :cause AND renewed_at IS NOT NULL
"""


def note_protection(tx: Transaction, repository_id: str, branch: str, *, is_protected: bool | None) -> None:
    """Record whether a branch is protected. Losing the protection suspends the branch, and regaining it ends that.

    `is_protected` is None if the Git provider has not answered.

    For example, `main` loses its protection at 10:00 and regains it at 11:00. The first call opens a suspension that
    trusts at most the commits before 10:00. The second sets its `renewed_at`, and keeps the row.
    """
    parameters = {"id": repository_id, "branch": branch, "at": tx.at}
    # Remove an open "unanswered" suspension. If a new suspension is opened below, it inherits `trusted_until`.
    trusted_until = _just_before(tx)
    for (inherited_until,) in tx.db.execute(_DELETE_UNANSWERED, parameters).fetchall():
        trusted_until = inherited_until
    if is_protected:
        tx.db.execute(_REMEMBER_PROTECTION, parameters)
        tx.db.execute(_END_PROTECTION_SUSPENSIONS, parameters)
        return
    was_ever_protected = tx.db.execute(f"SELECT 1 FROM protected_branch WHERE {_OF_BRANCH}", parameters).fetchone()
    if not was_ever_protected:
        return
    if is_protected is None:
        cause = _UNANSWERED
        reason = f"the Git provider has not confirmed that branch {branch} is still protected"
    else:
        cause = _UNPROTECTED
        reason = f"branch {branch} lost its protection at the Git provider"
    tx.db.execute(_MAKE_ENDED_CAUSE_UNIQUE, parameters | {"cause": cause, "index": tx.index})
    _open_suspension(tx, repository_id, branch, cause=cause, reason=reason, trusted_until=trusted_until)


# --- unconfirmed moves (command version 6) ---------------------------------------------------------------------------

# Makes the branch's unconfirmed move end at the commit :moved_to. Version 6 has no other cause that is not "".
_EXTEND_MOVE: Final = f"UPDATE branch_suspension SET commit_id = :moved_to WHERE {_OPEN} AND former_id != ''"
_UNCONFIRMED: Final = f"SELECT branch, former_id, commit_id FROM {MOVES} WHERE {IS_UNCONFIRMED} ORDER BY branch"
# ?1 is the repository and ?2 the current time.
_RESTART_WAIT: Final = f"UPDATE {MOVES} SET at = ?2 WHERE {IS_UNCONFIRMED}"
_DELETE_MOVE: Final = "DELETE FROM branch_suspension WHERE repository_id = ? AND branch = ? AND former_id = ?"
# Follows the pushes to the ref ?2 of the repository ?1 backwards from the commit ?3. For example, after the pushes
# a -> b and b -> c, starting from c selects b and a.
_EARLIER_COMMITS: Final = """
WITH RECURSIVE earlier (id) AS (
  SELECT former_id FROM push WHERE repository_id = ?1 AND ref = ?2 AND commit_id = ?3
  UNION SELECT former_id FROM earlier JOIN push ON repository_id = ?1 AND ref = ?2 AND commit_id = earlier.id)
SELECT id FROM earlier
"""


def note_move(tx: Transaction, repository_id: str, move: RefSpan, *, stays_default: bool) -> None:
    """Suspend a branch that is about to move, unless the recorded pushes explain the move.

    If an earlier move is still unconfirmed, the pushes must explain both.

    `stays_default` says that this is the default branch both before and after the move. Only an admin can replace a
    default branch: Git providers do not delete it, and renaming it changes the default too. It is therefore suspended
    only if the pushes show that it was created again.
    """
    branch = move.ref.removeprefix(BRANCHES)
    earlier = _earlier_commits(tx, repository_id, branch, move.after)
    was_created = "" in earlier
    is_explained = move.before in earlier or (stays_default and not was_created)
    if is_explained:
        return
    # If the branch has an open suspension that is not for a deletion, extend that one instead of adding another.
    extended = tx.db.execute(_EXTEND_MOVE, {"id": repository_id, "branch": branch, "moved_to": move.after})
    if extended.rowcount > 0:
        return
    _open_suspension(
        tx,
        repository_id,
        branch,
        cause=move.before,
        moved_to=move.after,
        reason=f"the Git provider reports no push that moved branch {branch} from commit {move.before[:7]}",
        trusted_until=_just_before(tx),
    )


def confirm_moves(tx: Transaction, repository_id: str) -> None:
    """End the suspensions for unconfirmed moves that the recorded pushes explain.

    The query also returns the suspensions for a missing protection. They stay, because their cause is not a commit.
    """
    for branch, moved_from, moved_to in tx.db.execute(_UNCONFIRMED, (repository_id,)).fetchall():
        if moved_from in _earlier_commits(tx, repository_id, branch, moved_to):
            tx.db.execute(_DELETE_MOVE, (repository_id, branch, moved_from))


def await_moves_again(tx: Transaction, repository_id: str) -> None:
    """Give the Git provider more time to explain the unconfirmed moves, because it is reachable again.

    A task of such a branch waits for the explanation until a fixed time after the suspension's `at`, which is reset.
    """
    tx.db.execute(_RESTART_WAIT, (repository_id, tx.at))


def _earlier_commits(tx: Transaction, repository_id: str, branch: str, commit: str) -> set[str]:
    """Return the commits from which an unbroken chain of pushes moved a branch to `commit`. "" is its creation."""
    return {one for (one,) in tx.db.execute(_EARLIER_COMMITS, (repository_id, BRANCHES + branch, commit))}


# --- renewal ---------------------------------------------------------------------------------------------------------

# The query of `branches_of`. `NOT MAX(…)` means that none of the branch's open suspensions is for a missing protection.
_BRANCHES_OF_SECRET: Final = f"""
SELECT repository_id, branch FROM secret, branch_suspension
WHERE project = ? AND name = ? AND renewed_at IS NULL AND {NAMES_BRANCH}
GROUP BY repository_id, branch HAVING NOT MAX({LACKS_PROTECTION})
"""
_RENEW_SECRET: Final = "UPDATE suspension SET renewed_at = ? WHERE project = ? AND secret = ? AND renewed_at IS NULL"
# Forgets that the branch was ever protected, if it is currently suspended for having lost its protection.
_FORGET_PROTECTION: Final = f"""
DELETE FROM protected_branch WHERE {_OF_BRANCH}
AND EXISTS (SELECT 1 FROM branch_suspension WHERE {_OPEN} AND former_id = 'unprotected')
"""


def branches_of(tx: Transaction, project: str, secret: str) -> set[tuple[str, str]]:
    """Return the suspended branches that a secret's rule names, each as a repository id and a branch name.

    Branches that lack their protection are left out, so that rotating a secret does not end their suspension.
    """
    return set(tx.db.execute(_BRANCHES_OF_SECRET, (project, secret)))


def renew_branch(tx: Transaction, repository_id: str, branch: str) -> None:
    """End the suspension of a branch, or of the whole repository if `branch` is "".

    The records are retained, so that retrying the run of an earlier commit cannot expose a secret. Raises PistageError
    `not_found` if there is no such suspension.
    """
    parameters = {"id": repository_id, "branch": branch, "at": tx.at}
    tx.db.execute(_FORGET_PROTECTION, parameters)  # the admin accepts the branch as it is
    updates = [f"UPDATE {table} SET renewed_at = :at WHERE {_OPEN}" for table in ("branch_suspension", "suspension")]
    renewed_count = sum(tx.db.execute(update, parameters).rowcount for update in updates)
    if renewed_count == 0:
        message = f"branch {branch} is not suspended" if branch else "the repository as a whole is not suspended"
        raise PistageError(Code.NOT_FOUND, message, hint="pistage repo show lists the suspended branches")


def renew(tx: Transaction, project: str, secret: str) -> None:
    """End the suspensions that an earlier command version recorded for one secret. The records are retained."""
    tx.db.execute(_RENEW_SECRET, (tx.at, project, secret))


# --- opening a suspension of any kind --------------------------------------------------------------------------------

# The column `is_named`: whether the branch is the default branch or "", or the rule of a secret or an environment
# names it exactly. The one-row table in the last line turns :id and :branch into the columns that `NAMES_BRANCH` reads.
_IS_NAMED: Final = f"""
SELECT branch IN ('', default_branch) OR EXISTS (
  SELECT 1 FROM (SELECT project, rule FROM secret UNION ALL SELECT project, rule FROM environment) AS one
  WHERE one.project = repository.project AND {NAMES_BRANCH})
FROM repository JOIN (SELECT :id AS repository_id, :branch AS branch) ON id = repository_id
"""
# Opens a suspension with the cause :cause.
#
# - `MIN(:until, …)` is `trusted_until`. No commit that arrived after the branch's recorded head is trusted, so it is
#   the time of that head if that is earlier than :until.
# - `ON CONFLICT` reopens an existing row with the same cause. That can only make the row stricter: `trusted_until`
#   keeps the earlier time, and `is_named` stays true.
_SUSPEND_BRANCH: Final = f"""
INSERT INTO branch_suspension (repository_id, branch, former_id, commit_id, reason, trusted_until, is_named, at)
VALUES (:id, :branch, :cause, :moved_to, :reason,
  MIN(:until, COALESCE((SELECT at FROM head WHERE repository_id = :id AND ref = 'refs/heads/' || :branch), :until)),
  ({_IS_NAMED}), :at)
ON CONFLICT (repository_id, branch, former_id) DO UPDATE SET commit_id = :moved_to, reason = :reason,
  trusted_until = MIN(trusted_until, excluded.trusted_until), is_named = MAX(is_named, excluded.is_named),
  at = :at, renewed_at = NULL
"""


def _open_suspension(
    tx: Transaction, repository_id: str, branch: str, *, cause: str, reason: str, trusted_until: int, moved_to: str = ""
) -> None:
    parameters = {
        "id": repository_id,
        "branch": branch,
        "cause": cause,
        "moved_to": moved_to,
        "reason": reason,
        "until": trusted_until,
        "at": tx.at,
    }
    tx.db.execute(_SUSPEND_BRANCH, parameters)


def _just_before(tx: Transaction) -> int:
    """Return the `trusted_until` of a suspension that starts now. It also affects commits that arrive right now."""
    return tx.at - 1
