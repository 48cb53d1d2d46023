"""Determines the initiators for a task of a rollback, which repeats a deployment of an earlier run, the "original".

A rollback is a retry of the original, and can itself be retried. For example, run A deployed a release, run B rolls
back to it, and run C retries B. The column `retry_of` then leads from C to B, and from B to A. The owners of both B and
C have asked for the rollback.
"""

from __future__ import annotations

import sqlite3
from typing import Final, NamedTuple

from pistage.core import codec
from pistage.core.approvals import ApprovalTerms, Approver
from pistage.core.commands import versions
from pistage.core.machine.access.rows import credential_holders
from pistage.core.machine.masters import command_version

# Selects a `_RollbackRun` for each run from ?1 back to the first run of its rollback, such as C and B above. There are
# no rows unless ?1 is a rollback, and the task at the position ?2 succeeded in the original.
#
# `is_first` marks B. `deployment.age` is not a duration but an id: B's deployment has its own id there, and its retries
# keep that value.
_ROLLBACK: Final = """
WITH RECURSIVE chain (retry_of, owner, known_by, is_first) AS (
  SELECT retry_of, owner, known_by, age = deployment.id FROM run
  JOIN deployment ON run_id = run.id AND is_rollback WHERE run.id = ?1
  UNION SELECT run.retry_of, run.owner, run.known_by, age = deployment.id FROM chain
  JOIN run ON run.id = chain.retry_of AND NOT is_first JOIN deployment ON run_id = run.id AND is_rollback
)
SELECT owner, known_by, IIF(is_first, retry_of, NULL) FROM chain WHERE EXISTS (
  -- CROSS JOIN keeps SQLite from starting with all tasks that ever succeeded.
  SELECT 1 FROM chain CROSS JOIN task ON run_id = retry_of WHERE is_first AND position = ?2 AND state = 'succeeded')
"""
# Selects the approval that a deployment got in the original run. ?1 is the rollback's run, ?2 is the task's position in
# both runs, and ?3 is the original run. There is no row unless the task is a rollback in ?1. An approval with inputs
# does not count, because the next approver could enter different inputs.
_EARLIER_APPROVAL: Final = """
SELECT approver, terms FROM approval WHERE run_id = ?3 AND position = ?2 AND state = 'approved' AND inputs = '{}'
AND EXISTS (SELECT 1 FROM deployment WHERE run_id = ?1 AND position = ?2 AND is_rollback)
"""


def initiators_of_rollback(db: sqlite3.Connection, task_id: tuple[str, int]) -> frozenset[str] | None:
    """Return the users who asked for a rollback, or None if the task does not repeat one that succeeded.

    If a second person approved the task in the original run, the result is empty, so that anyone may approve it again.
    """
    version = command_version(db)
    if version < versions.ENVIRONMENT_RULES_SINCE:
        return None
    runs = [_RollbackRun(*row) for row in db.execute(_ROLLBACK, task_id).fetchall()]
    if not runs:
        return None
    if version >= versions.PAUSES_SINCE:  # older masters ignore the earlier approval, and all must decide alike
        for run in runs:
            if run.original_id is not None and _was_approved_by_second_person(db, task_id, run.original_id):
                return frozenset()
    requesters: set[str] = set()
    for run in runs:
        requesters.update(credential_holders(run.owner, run.known_by))
    return frozenset(requesters)


class _RollbackRun(NamedTuple):
    owner: str
    known_by: str | None  # JSON: the other users who have seen the owner's credential
    original_id: str | None  # set only for the rollback's first run


def _was_approved_by_second_person(db: sqlite3.Connection, task_id: tuple[str, int], original_id: str) -> bool:
    row = db.execute(_EARLIER_APPROVAL, (*task_id, original_id)).fetchone()
    if row is None:
        return False
    approver_json, terms_json = row
    approver: Approver = codec.from_json(Approver, approver_json)
    return approver.is_person and not approver.is_named_in(codec.from_json(ApprovalTerms, terms_json).starters)
