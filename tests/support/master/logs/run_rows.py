"""Rows of finished runs, for tests that need a long history."""

import sqlite3
from collections.abc import Sequence


def add_finished_runs(db: sqlite3.Connection, run_ids: Sequence[str], name: str = "Hello") -> None:
    """Insert the rows of runs with ten bytes of logs each. The nth run finished at the time n."""
    db.executemany(
        "INSERT INTO run (id, project, name, number, owner, started_by, state, reason, priority, queue, notes, plan,"
        " source, concurrency_limit, is_pinned, output_dropped_reason, output_bytes, created_at, finished_at)"
        " VALUES (?2, 'default', ?3, ?1, '', '{}', 'succeeded', '', 0, 'default', '[]', '', '', 0, 0, '', 10, 0, ?1)",
        [(number, run_id, name) for number, run_id in enumerate(run_ids)],
    )
