"""Tracks the downstream runs ("followers") that `after` triggers start for a scheduled run.

The result of a schedule occurrence includes their results. Each such run has a database row with these columns:

- `path` lists the triggers that led to the run. It is empty for the scheduled run itself.
- `run_id` is the run's id, or a placeholder from `due_key` until the run exists.
- `first_run_id` is the original run, before any retry.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from pistage.core.cron.backfills import TimeState
from pistage.core.machine.outcome import Transaction

#: Identifies a schedule occurrence by the schedule's id and the scheduled time.
TimeKey = tuple[str, int]

_PUT: Final = """
INSERT INTO time_follower (schedule_id, nominal, path, run_id, first_run_id, state) VALUES (?1, ?2, ?3, ?4, ?4, ?5)
ON CONFLICT (schedule_id, nominal, path) DO UPDATE SET run_id = ?4, state = ?5
"""
_OF_TIME: Final = "SELECT path, run_id, state FROM time_follower WHERE schedule_id = ? AND nominal = ? ORDER BY path"
# Selects the occurrence that the run ?1 belongs to, and the run's path in it.
_PLACE: Final = """
SELECT schedule_id, nominal, path FROM time_follower WHERE run_id = ?1
UNION ALL SELECT schedule_id, nominal, '' FROM time_result WHERE run_id = ?1
"""
# Replaces the downstream run or placeholder ?2 with the run ?1. `retried` has ?2 and all runs that it is a retry of, so
# the row is found even if it names another retry of the same original. ?3 says that ?2 is a placeholder, and so that ?1
# is the original run.
_HAND_OVER: Final = f"""
WITH RECURSIVE retried (id) AS (SELECT ?2 UNION SELECT retry_of FROM retried JOIN run USING (id))
UPDATE time_follower SET run_id = ?1, first_run_id = IIF(?3, ?1, first_run_id), state = '{TimeState.RUNNING}'
WHERE (run_id = ?2 OR first_run_id IN (SELECT id FROM retried)) AND path != ''
RETURNING schedule_id, nominal, path
"""
# Deletes the followers whose path starts with the given prefix.
_DELETE_BELOW: Final = "DELETE FROM time_follower WHERE schedule_id = ? AND nominal = ? AND instr(path, ?) = 1"
_REOPEN: Final = f"UPDATE time_result SET state = '{TimeState.RUNNING}' WHERE schedule_id = ? AND nominal = ?"


def due_key(after_id: str, run_id: str) -> str:
    """Return a placeholder id for a downstream run that does not exist yet.

    The `after` trigger `after_id` will create that run because the run `run_id` has finished.
    """
    return f"{after_id}/{run_id}"


def is_due_key(run_id: str) -> bool:
    """Return whether `run_id` is a placeholder for a downstream run that has not been created yet (see `due_key`)."""
    return "/" in run_id


def hand_over(tx: Transaction, former: str, run_id: str) -> None:
    """Make the downstream run `run_id` replace `former` in the overall result of a scheduled execution.

    For a retry, `former` is the id of the original run. Otherwise `former` is the placeholder id that was used while
    the downstream run did not exist yet. Runs further downstream of `former` no longer count towards the result.
    """
    for schedule_id, nominal, path in tx.db.execute(_HAND_OVER, (run_id, former, is_due_key(former))).fetchall():
        tx.db.execute(_DELETE_BELOW, (schedule_id, nominal, f"{path}/"))
        tx.db.execute(_REOPEN, (schedule_id, nominal))


def note_end(
    tx: Transaction, run_id: str, state: str, afters: Sequence[tuple[str, bool]]
) -> tuple[TimeKey, str] | None:
    """Record a finished run as part of the overall result of one scheduled execution (an occurrence).

    The run is either the scheduled run itself, or a downstream run that an `after` trigger started. `afters` has a pair
    for each `after` trigger that the finished run activated: the trigger's id, and True if the trigger will start a run
    or False if the trigger failed.

    Return the occurrence's key and the combined state of its runs so far. Return None if the run belongs to no
    occurrence.
    """
    if (place := tx.db.execute(_PLACE, (run_id,)).fetchone()) is None:
        return None
    schedule_id, nominal, path = place
    key = (schedule_id, nominal)
    if not path and not afters:
        return key, state
    tx.db.execute(_PUT, (*key, path, run_id, state))
    for after_id, is_due in afters:
        pending = TimeState.RUNNING if is_due else TimeState.FAILED
        tx.db.execute(_PUT, (*key, f"{path}/{after_id}", due_key(after_id, run_id), pending))
    states = [one for _, _, one in tx.db.execute(_OF_TIME, key)]
    if TimeState.RUNNING in states:
        return key, TimeState.RUNNING
    return key, next((one for one in states if one != TimeState.SUCCEEDED), TimeState.SUCCEEDED)


def unfinished_after(tx: Transaction, run_id: str) -> list[str]:
    """Return the ids of the unfinished runs that `after` triggers start downstream of a scheduled run.

    A run that is due but has not been created yet is listed with a placeholder id.
    """
    place = tx.db.execute(_PLACE, (run_id,)).fetchone()
    rows = tx.db.execute(_OF_TIME, place[:2]).fetchall() if place else ()
    return [follower for _, follower, state in rows if state == TimeState.RUNNING]


def clear(tx: Transaction, key: TimeKey) -> None:
    """Stop tracking the downstream runs of the schedule occurrence `key`.

    Call this when the occurrence is rerun or its result is deleted.
    """
    tx.db.execute("DELETE FROM time_follower WHERE schedule_id = ? AND nominal = ?", key)
