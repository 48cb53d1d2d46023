"""Tracks whether each pipeline is currently failing, to detect the run that fixes the pipeline.

The result is tracked separately for each Git ref, event type and schedule. It comes from the run that was created last,
which is not always the run that finished last. A retry takes the position of the original run in that order, because
both have the same commit. Each such combination of a pipeline, ref, event type and schedule is called a lane.
"""

from __future__ import annotations

import sqlite3
from typing import Final

from pistage.core import codec

# A success counts only if at least one task succeeded and no debug shell was opened in the run.
_RESULT: Final = """
SELECT project, name, repository_id, git_event, git_ref,
  NULLIF(IIF(json_valid(plan), json_extract(plan, '$.scheduled.schedule_id'), ''), ''),
  state != 'succeeded', retry_of, number FROM run
WHERE id = ? AND is_untrusted IS NULL AND NOT is_backfill AND (state IN ('failed', 'lost') OR (
  state = 'succeeded' AND debugged IS NULL
  AND EXISTS (SELECT 1 FROM task WHERE run_id = run.id AND state = 'succeeded')))
"""
_LAST: Final = "SELECT run_id, first_number, is_failure FROM last_result WHERE lane = ?"
_PUT: Final = "INSERT OR REPLACE INTO last_result (lane, run_id, first_number, is_failure) VALUES (?, ?, ?, ?)"


def note_result(db: sqlite3.Connection, run_id: str) -> bool:
    """Record the result of a run that has just finished. Return whether the run fixed a failing pipeline."""
    if (row := db.execute(_RESULT, (run_id,)).fetchone()) is None:
        return False
    *key, is_failure, retry_of, number = row
    lane = codec.canonical_json(key)
    last_id, last_number, was_failure = db.execute(_LAST, (lane,)).fetchone() or ("", 0, False)
    if retry_of is not None:
        number = _first_number(db, retry_of, last_id, last_number)
    if number < last_number:
        return False
    db.execute(_PUT, (lane, run_id, number, is_failure))
    return bool(was_failure and not is_failure)


def _first_number(db: sqlite3.Connection, run_id: str, last_id: str, last_number: int) -> int:
    """Return the number of the original run in the chain of retries that leads to `run_id`, or 0 if that run was
    deleted.

    The search can stop at `last_id`, the lane's latest run, whose original number `last_number` is already known.
    """
    while run_id != last_id:
        if (row := db.execute("SELECT retry_of, number FROM run WHERE id = ?", (run_id,)).fetchone()) is None:
            return 0
        run_id, number = row
        if run_id is None:
            return int(number)
    return last_number
