"""Tracks which pull requests need their comment updated. The leader derives the comment's text from the runs.

Each comment has a row in `pull_comment`. The comment is due, which means that it needs an update, until the row's
`is_final` is set. A new commit or run clears `is_final`, and stores the Raft log index of that change as `fence`.

The fence keeps a change from being missed. Suppose that the leader reads a row with fence 10, and a new run raises the
fence to 12 while the leader posts the comment. The leader then reports fence 10, so the comment stays due.

The table `head` has the latest commit of each open pull request. In the queries, ?1 is the repository's id.
"""

from __future__ import annotations

from typing import Final

from pistage.core import commands as c
from pistage.core import limits
from pistage.core.machine.changed_subjects import Subject
from pistage.core.machine.outcome import Transaction
from pistage.core.plans.git import PULL_REQUESTS

# SQL expression: whether the repository's settings ask for comments.
_IS_ENABLED: Final = "(SELECT json_extract(spec, '$.has_comments') FROM repository WHERE id = ?1)"
# Creates or updates the `pull_comment` rows of pull requests from their `head` rows, and makes the comments due.
#   ?2  the latest commit of the pull requests
#   ?3  the ref of a single pull request, or '' for all pull requests at that commit
#   ?4  the Raft log index of the change
#   ?5  the time of the change
_MARK: Final = f"""
INSERT INTO pull_comment (repository_id, ref, commit_id, pull_request, files, skips, fence, at, is_final, problem)
SELECT repository_id, ref, commit_id, pull_request, files, skips, ?4, ?5, 0, '' FROM head
WHERE repository_id = ?1 AND ref GLOB '{PULL_REQUESTS}*' AND commit_id = ?2 AND ?3 IN ('', ref)
ON CONFLICT (repository_id, ref) DO UPDATE SET commit_id = ?2, pull_request = excluded.pull_request,
  files = excluded.files, skips = excluded.skips, fence = ?4, at = ?5, is_final = 0
"""
# SQL condition: the row belongs to the pull request whose ref is ?2.
_OF_REF: Final = "repository_id = ?1 AND ref = ?2"
# Deletes a comment's row if the comment is final and the pull request is closed, and so has no row in `head`.
_FORGET_CLOSED: Final = f"""
DELETE FROM pull_comment WHERE {_OF_REF} AND is_final AND NOT EXISTS (SELECT 1 FROM head WHERE {_OF_REF})
"""
_NAME: Final = "SELECT project, name FROM repository WHERE id = ?"
# Stores ?3, the error of the latest attempt to post, or '' after a success. It changes no row if the text is the same.
_SET_PROBLEM: Final = f"UPDATE pull_comment SET problem = ?3 WHERE {_OF_REF} AND problem != ?3"
# Makes all comments of a repository due again whose latest attempt to post failed.
_TRY_AGAIN: Final = "UPDATE pull_comment SET is_final = 0, fence = ?, at = ? WHERE repository_id = ? AND problem != ''"


def mark_outdated(tx: Transaction, repository_id: str, commit: str, ref: str = "") -> None:
    """Request an update of the comments of the pull requests whose head is `commit`, or only of the one at `ref`."""
    if tx.db.execute(f"SELECT {_IS_ENABLED}", (repository_id,)).fetchone()[0]:
        tx.db.execute(_MARK, (repository_id, commit, ref, tx.index, tx.at))


def record_move(tx: Transaction, repository_id: str, move: c.HeadMove) -> None:
    """Record that a pull request has a new commit, or was closed.

    If a closed pull request's comment is still due, its row stays until the leader has posted the final text.
    """
    if not move.after:  # the pull request was closed
        tx.db.execute(_FORGET_CLOSED, (repository_id, move.ref))
    elif move.pull_request is not None:
        mark_outdated(tx, repository_id, move.after, move.ref)


def record(tx: Transaction, command: c.RecordComment) -> dict[str, object]:
    """Record the outcome of posting a comment."""
    key = (command.repository_id, command.ref)
    problem = command.problem[: limits.REASON_CHARS_MAX]
    has_changed = tx.db.execute(_SET_PROBLEM, (*key, problem)).rowcount
    if has_changed or command.problem:
        # Tell the clients that watch the cluster that the repository has changed.
        rows = tx.db.execute(_NAME, (command.repository_id,))
        tx.subjects += [Subject("repository", project, name) for project, name in rows]
    if command.is_final:
        # ?3 is the fence that the leader read before it posted. If the row has a newer fence, the comment stays due.
        tx.db.execute(f"UPDATE pull_comment SET is_final = 1 WHERE {_OF_REF} AND fence = ?3", (*key, command.fence))
        tx.db.execute(_FORGET_CLOSED, key)
    return {}


def try_again(tx: Transaction, repository_id: str) -> bool:
    """Retry a repository's failed comments after its settings or credentials changed. Return whether there are any.

    If the new settings turn comments off, the repository's rows are deleted instead.
    """
    tx.db.execute(f"DELETE FROM pull_comment WHERE repository_id = ?1 AND {_IS_ENABLED} IS NOT 1", (repository_id,))
    return tx.db.execute(_TRY_AGAIN, (tx.index, tx.at, repository_id)).rowcount > 0
