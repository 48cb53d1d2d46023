"""Tracks which pull requests need their comment updated. The leader derives the comment's text from the runs.

A comment is due until `is_final` is set in its `pull_comment` row. Each change clears that flag, and stores its log
index as `fence`. The leader reports the fence that it has read, so a change during the posting keeps the comment due.
In the queries, ?1 is the repository's id.
"""

from __future__ import annotations

from typing import Final

from pistage.core import commands as c
from pistage.core import limits
from pistage.core.machine.changed_subjects import Subject
from pistage.core.machine.outcome import Transaction
from pistage.core.plans.git import PULL_REQUESTS

_IS_ENABLED: Final = "(SELECT json_extract(spec, '$.has_comments') FROM repository WHERE id = ?1)"
# Copies the pull requests whose head is the commit ?2 from `head`, and makes their comments due. ?3 is the only ref to
# copy, or '' for all. ?4 and ?5 are the log index and the time of the change.
_MARK: Final = f"""
INSERT INTO pull_comment (repository_id, ref, commit_id, pull_request, files, skips, fence, at, is_final, problem)
SELECT repository_id, ref, commit_id, pull_request, files, skips, ?4, ?5, 0, '' FROM head
WHERE repository_id = ?1 AND ref GLOB '{PULL_REQUESTS}*' AND commit_id = ?2 AND ?3 IN ('', ref)
ON CONFLICT (repository_id, ref) DO UPDATE SET commit_id = ?2, pull_request = excluded.pull_request,
  files = excluded.files, skips = excluded.skips, fence = ?4, at = ?5, is_final = 0
"""
_OF_REF: Final = "repository_id = ?1 AND ref = ?2"
_FORGET_CLOSED: Final = f"""
DELETE FROM pull_comment WHERE {_OF_REF} AND is_final AND NOT EXISTS (SELECT 1 FROM head WHERE {_OF_REF})
"""
_NAME: Final = "SELECT project, name FROM repository WHERE id = ?"
_SET_PROBLEM: Final = f"UPDATE pull_comment SET problem = ?3 WHERE {_OF_REF} AND problem != ?3"
_TRY_AGAIN: Final = "UPDATE pull_comment SET is_final = 0, fence = ?, at = ? WHERE repository_id = ? AND problem != ''"


def mark_outdated(tx: Transaction, repository_id: str, commit: str, ref: str = "") -> None:
    """Request an update of the comments of the pull requests whose head is `commit`, or only of the one at `ref`."""
    if tx.db.execute(f"SELECT {_IS_ENABLED}", (repository_id,)).fetchone()[0]:
        tx.db.execute(_MARK, (repository_id, commit, ref, tx.index, tx.at))


def record_move(tx: Transaction, repository_id: str, move: c.HeadMove) -> None:
    """Follow a pull request to its new head. If it was closed, a comment that is not final yet is still completed."""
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
        tx.subjects += [Subject("repository", *row) for row in tx.db.execute(_NAME, (command.repository_id,))]
    if command.is_final:
        tx.db.execute(f"UPDATE pull_comment SET is_final = 1 WHERE {_OF_REF} AND fence = ?3", (*key, command.fence))
        tx.db.execute(_FORGET_CLOSED, key)
    return {}


def try_again(tx: Transaction, repository_id: str) -> bool:
    """Apply new settings or credentials, and return whether that makes a failed comment due again."""
    tx.db.execute(f"DELETE FROM pull_comment WHERE repository_id = ?1 AND {_IS_ENABLED} IS NOT 1", (repository_id,))
    return tx.db.execute(_TRY_AGAIN, (tx.index, tx.at, repository_id)).rowcount > 0
