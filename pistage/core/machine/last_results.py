"""Tracks whether each pipeline is currently failing, to detect the run that fixes the pipeline.

The result is tracked separately for each "lane", which is a combination of pipeline, Git ref, event type and schedule.

A lane's result comes from the run with the highest number, which is not always the run that finished last. A retry
counts with the number of the original run, because both have the same commit. For example, if #9 is a retry of #7, it
cannot replace the result of #8.
"""

from __future__ import annotations

import sqlite3
from typing import Final

from pistage.core import codec

_NO_RUN_NUMBER: Final = 0  # lower than the number of any run
# Selects a finished run, if its result counts. The first six columns make up the lane. The sixth is the id of the run's
# schedule, or NULL. The last three are whether the run failed, the id of the run that it retries, and its number.
# Untrusted runs and backfills never count. A success counts only if at least one task succeeded and no debug shell was
# opened in the run.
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
    no_earlier_result = ("", _NO_RUN_NUMBER, False)
    last_id, last_number, was_failure = db.execute(_LAST, (lane,)).fetchone() or no_earlier_result
    if retry_of is not None:
        number = _first_number(db, retry_of, last_id, last_number)
    if number < last_number:
        return False
    db.execute(_PUT, (lane, run_id, number, is_failure))
    return bool(was_failure and not is_failure)


def _first_number(db: sqlite3.Connection, run_id: str, last_id: str, last_number: int) -> int:
    """Follow the chain of retries back from `run_id`, and return the number of the original run.

    Return `_NO_RUN_NUMBER` if a run of the chain was deleted.

    The search can stop at `last_id`, the lane's latest run, whose original number `last_number` is already known.
    """
    while run_id != last_id:
        if (row := db.execute("SELECT retry_of, number FROM run WHERE id = ?", (run_id,)).fetchone()) is None:
            return _NO_RUN_NUMBER
        retry_of, number = row
        if retry_of is None:
            return int(number)
        run_id = retry_of
    return last_number
