"""Notes which run each status of a commit is of, in the transaction that makes the run, so that none is lost."""

from __future__ import annotations

from typing import Final

from pistage.core import commands as c
from pistage.core import limits
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.subjects import Subject
from pistage.core.plans.git import GitFacts
from pistage.core.repositories.statuses import context_of, rank_of

_CLAIM: Final = """
INSERT INTO commit_status (repository_id, commit_id, context, run_id, rank, is_final, posted, problem)
SELECT id, :commit, :context, :run_id, :rank, 0, '', '' FROM repository
WHERE id = (SELECT repository_id FROM run WHERE id = :run_id) AND forge != ''
ON CONFLICT (repository_id, commit_id, context) DO UPDATE
SET run_id = :run_id, rank = :rank, is_final = 0, posted = '', problem = '' WHERE rank <= :rank
"""
_WITH_OTHER_PROBLEM: Final = """
SELECT project, name FROM commit_status JOIN repository ON repository.id = repository_id
WHERE run_id = ? AND commit_status.problem != ?
"""
_RECORD: Final = "UPDATE commit_status SET posted = COALESCE(?, posted), problem = ?, is_final = ? WHERE run_id = ?"


def claim(tx: Transaction, project: str, run_id: str, git: GitFacts | None) -> None:
    """Let the status of a commit at its forge follow a new run, in place of an older one of the same file."""
    if git is None:
        return
    about = {"commit": git.commit, "context": context_of(git)}
    tx.db.execute(_CLAIM, about | {"run_id": run_id, "rank": rank_of(git)})
    tx.subjects.append(Subject("repository", project, git.repository))


def record(tx: Transaction, command: c.RecordStatus) -> dict[str, object]:
    """Record a try."""
    problem = command.problem[: limits.REASON_CHARS_MAX]
    if (shown := tx.db.execute(_WITH_OTHER_PROBLEM, (command.run_id, problem)).fetchone()) is not None:
        tx.subjects.append(Subject("repository", *shown))
    tx.db.execute(_RECORD, (command.posted, problem, command.is_final, command.run_id))
    return {}
