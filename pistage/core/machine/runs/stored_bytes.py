"""Tracks each project's storage usage: the logs of its finished runs, its artifacts and its caches.

The table `project_stored` has each project's total, and `untrusted_stored` the part that comes from untrusted runs.

Only the scheduler reads these totals. No command may depend on them, because masters recompute them at different Raft
log positions: each does so when it upgrades its own database.
"""

from __future__ import annotations

import sqlite3
from typing import Final

from pistage.core.changes import StorageUseChanged
from pistage.core.machine.outcome import Transaction
from pistage.core.model import COUNT_MAX
from pistage.core.plans.git import STORED_CHECKOUT

# An SQL condition for the artifacts that count. It excludes the checkouts that are stored for rollbacks: users cannot
# remove these, so they must not fill a quota.
_COUNTS: Final = f"artifact.name NOT GLOB '{STORED_CHECKOUT}*'"
# Selects the size of the logs of the run ?1, unless they were deleted, and the size of each of its artifacts.
_OF_RUN: Final = f"""
SELECT output_bytes FROM run WHERE id = ?1 AND output_dropped_at IS NULL AND output_bytes IS NOT NULL
UNION ALL SELECT size FROM artifact WHERE run_id = ?1 AND {_COUNTS}
"""
# Selects the bytes of each project. The parameter says whether to count everything, or only what untrusted runs stored.
# `TOTAL` adds in floating point, so it cannot overflow. The sum is capped, and then converted back to an integer.
_SUMS: Final = f"""
SELECT project, CAST(MIN(TOTAL(size), {COUNT_MAX}) AS INTEGER) FROM (
  SELECT project, output_bytes AS size, is_untrusted FROM run WHERE output_dropped_at IS NULL
  UNION ALL SELECT run.project, artifact.size, is_untrusted FROM artifact JOIN run ON run.id = artifact.run_id
    WHERE {_COUNTS}
  UNION ALL SELECT project, size, is_untrusted FROM cache)
WHERE is_untrusted OR ? GROUP BY project HAVING TOTAL(size) > 0
"""


def count(tx: Transaction, project: str, added_bytes: int, *, is_untrusted: bool = False) -> None:
    """Add `added_bytes`, which may be negative, to a project's storage usage."""
    if added_bytes:
        total = _add(tx.db, "project_stored", project, added_bytes)
        of_untrusted = _add(tx.db, "untrusted_stored", project, added_bytes if is_untrusted else 0)
        tx.changes.append(StorageUseChanged(project, total, of_untrusted))


def count_for_run(tx: Transaction, run_id: str, added_bytes: int) -> None:
    """Add `added_bytes`, which may be negative, to the storage usage of a run's project."""
    if added_bytes:
        project, is_untrusted = tx.db.execute(
            "SELECT project, is_untrusted FROM run WHERE id = ?", (run_id,)
        ).fetchone()
        count(tx, project, added_bytes, is_untrusted=bool(is_untrusted))


def forget(tx: Transaction, project: str) -> None:
    """Reset a project's storage usage to zero."""
    # Subtract the largest possible amount from both totals. They cannot go below zero.
    count(tx, project, -COUNT_MAX, is_untrusted=True)


def of_run(db: sqlite3.Connection, run_id: str) -> int:
    """Return the number of bytes that a run's logs and artifacts add to its project's storage usage."""
    return sum(size for (size,) in db.execute(_OF_RUN, (run_id,)))


def count_again(db: sqlite3.Connection) -> None:
    """Recompute the storage usage of all projects from their runs, artifacts and caches.

    This is for restoring a backup. It bypasses the Raft log, so no master may have the state open.
    """
    for table, is_of_all in (("project_stored", True), ("untrusted_stored", False)):
        db.execute(f"DELETE FROM {table}")
        db.execute(f"INSERT INTO {table} (project, stored_bytes) {_SUMS}", (is_of_all,))


def _add(db: sqlite3.Connection, table: str, project: str, added_bytes: int) -> int:
    """Add to a project's total in `table`, and return the new total, which stays between 0 and `COUNT_MAX`.

    Adding 0 only reads the total. A project whose total is 0 has no row.
    """
    row = db.execute(f"SELECT stored_bytes FROM {table} WHERE project = ?", (project,)).fetchone()
    previous = 0 if row is None else int(row[0])
    total = max(0, min(COUNT_MAX, previous + added_bytes))
    if not added_bytes:
        return total
    if total:
        db.execute(f"INSERT OR REPLACE INTO {table} (project, stored_bytes) VALUES (?, ?)", (project, total))
    else:
        db.execute(f"DELETE FROM {table} WHERE project = ?", (project,))
    return total
