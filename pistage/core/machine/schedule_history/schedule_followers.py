"""Tracks the downstream runs ("followers") that `after` triggers start for a scheduled run.

An "occurrence" is one scheduled time of a schedule, such as Monday at 02:00. Its result includes the results of its
followers. Each of its runs has a row in `time_follower` with these columns:

- `schedule_id` and `nominal`, the scheduled time, identify the occurrence.
- `path` lists the ids of the triggers that led to the run. It is "" for the scheduled run itself, "/A" for the run that
  the trigger A started after it, and "/A/B" for the run that the trigger B started after that.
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

# Stores the run ?4, with the state ?5, at the path ?3 of the occurrence (?1, ?2). An existing row keeps `first_run_id`.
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
# Makes a new run take over the row of a follower.
# ?1 is the new run, and ?2 the run or placeholder that it replaces.
# ?3 is true if ?2 is a placeholder. The new run is then no retry, so it also becomes `first_run_id`.
#
# `retried` holds ?2, the run that ?2 retried, and so on back to the original run. For example, after run 7 was retried
# as run 8, the row names run 8. If run 7 is retried once more, the row is still found by its `first_run_id`, 7.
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
    replaces_placeholder = is_due_key(former)
    for schedule_id, nominal, path in tx.db.execute(_HAND_OVER, (run_id, former, replaces_placeholder)).fetchall():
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
    is_scheduled_run = not path
    if is_scheduled_run and not afters:  # nothing follows the run, so its state is the whole result
        return key, state
    tx.db.execute(_PUT, (*key, path, run_id, state))
    for after_id, is_due in afters:
        follower_state = TimeState.RUNNING if is_due else TimeState.FAILED
        tx.db.execute(_PUT, (*key, f"{path}/{after_id}", due_key(after_id, run_id), follower_state))
    states = [run_state for _, _, run_state in tx.db.execute(_OF_TIME, key)]
    return key, _combined_state(states)


def unfinished_after(tx: Transaction, run_id: str) -> list[str]:
    """Return the ids of the unfinished runs that `after` triggers start downstream of a scheduled run.

    A run that is due but has not been created yet is listed with a placeholder id.
    """
    place = tx.db.execute(_PLACE, (run_id,)).fetchone()
    if place is None:
        return []
    schedule_id, nominal, _path = place
    rows = tx.db.execute(_OF_TIME, (schedule_id, nominal)).fetchall()
    return [follower for _, follower, state in rows if state == TimeState.RUNNING]


def clear(tx: Transaction, key: TimeKey) -> None:
    """Stop tracking the downstream runs of the schedule occurrence `key`.

    Call this when the occurrence is rerun or its result is deleted.
    """
    tx.db.execute("DELETE FROM time_follower WHERE schedule_id = ? AND nominal = ?", key)


def _combined_state(states: Sequence[str]) -> str:
    """Return `running` while any run is running, then the first unsuccessful state, or else `succeeded`."""
    if TimeState.RUNNING in states:
        return TimeState.RUNNING
    return next((state for state in states if state != TimeState.SUCCEEDED), TimeState.SUCCEEDED)
