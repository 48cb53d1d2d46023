"""Queries for what is newer than a run: a later run for its scheduled time, and later versions of its actions.

A scheduled time is a schedule's id with the time at which it was due (`nominal`). `time_result` has the run that is
currently the result of each such time, and `time_follower` has the runs downstream of it. In the SQL, CROSS JOIN only
fixes the order in which SQLite reads the tables.
"""

from __future__ import annotations

from sqlite3 import Row
from typing import Final

from pistage.master.state.database import Snapshot

# Selects the scheduled run behind the run ?1, with its schedule and time. That may be the run ?1 itself.
#
# A downstream run is one that an `after` trigger started. Its plan has the `schedule_id` ''.
#
# - `chain` starts with the run ?1. For each downstream run in it, it adds the run that `started_by` names. It thus
#   leads back through triggers and retries.
# - The first SELECT picks the run of the chain whose plan names a schedule.
# - The SELECT after `UNION ALL` is for a scheduled run whose plan lacks `scheduled`, and reads the run's own columns.
_SCHEDULED_ORIGIN: Final = """
WITH RECURSIVE chain (id) AS (
  SELECT ?1 UNION SELECT json_extract(started_by, '$.run_id') FROM chain CROSS JOIN run USING (id)
  WHERE json_extract(plan, '$.scheduled.schedule_id') = '')
SELECT id, json_extract(plan, '$.scheduled.schedule_id') AS schedule_id,
  json_extract(plan, '$.scheduled.nominal') AS nominal
FROM chain CROSS JOIN run USING (id) WHERE json_extract(plan, '$.scheduled.schedule_id') != ''
UNION ALL SELECT id, schedule_id, nominal FROM run
WHERE id = ?1 AND schedule_id IS NOT NULL AND json_extract(plan, '$.scheduled') IS NULL
"""
# The columns that `newer_run` returns. ?1 is the schedule's id.
_COLUMNS: Final = """
run_id, name, number, json_extract(plan, '$.scheduled.at') AS at, (SELECT name FROM schedule WHERE id = ?1) AS schedule
"""
# The current result of the time ?2 of the schedule ?1.
_LATEST: Final = f"""
SELECT {_COLUMNS} FROM time_result LEFT JOIN run ON run.id = run_id
WHERE time_result.schedule_id = ?1 AND time_result.nominal = ?2
"""
# Of the downstream runs for the time ?2 of the schedule ?1, this selects one that has the same pipeline as the run ?3.
# `path` lists the triggers that led to a run, so `path != ''` excludes the scheduled run itself.
# `run_id = ?3 DESC` prefers the run ?3 itself. If that run is no longer listed, the newest one is selected.
_LATEST_DOWNSTREAM: Final = f"""
SELECT {_COLUMNS} FROM time_follower CROSS JOIN run ON run.id = run_id
WHERE time_follower.schedule_id = ?1 AND time_follower.nominal = ?2 AND path != ''
AND name = (SELECT name FROM run WHERE id = ?3) ORDER BY run_id = ?3 DESC, run_id DESC LIMIT 1
"""
# `used` has the name and hash of each action that the run ?1 used: the action that the run itself is made from, whose
# hash is `identity`, and the actions that it calls, which are in the plan's `pins`. The main SELECT keeps the actions
# whose latest version has another hash. A repository's run is made from no action, and its `identity` is not a hash.
_NEWER_ACTIONS: Final = """
WITH used (name, sha256) AS (
  SELECT name, identity FROM run WHERE id = ?1 AND repository_id IS NULL AND identity IS NOT NULL
  UNION SELECT json_extract(value, '$.name'), json_extract(value, '$.sha256') FROM run, json_each(plan, '$.pins')
  WHERE run.id = ?1 AND json_extract(value, '$.sha256') != '')
SELECT used.name, action.version FROM used CROSS JOIN run CROSS JOIN action
WHERE run.id = ?1 AND (action.project, action.name) = (run.project, used.name) AND action.sha256 != used.sha256
AND action.version = (SELECT MAX(version) FROM action WHERE project = run.project AND name = used.name)
ORDER BY used.name
"""


async def newer_run(snapshot: Snapshot, run_id: str) -> Row | None:
    """Return the run that has replaced a run as the result of its scheduled time, or None.

    The row has `run_id`, `name`, `number`, the time `at` and the name of the `schedule`. A column is None if its run or
    schedule was removed.

    A downstream run can be replaced in two ways: by a newer downstream run of its own pipeline, or by a newer run of
    the schedule for the same time.
    """
    origin = await snapshot.row(_SCHEDULED_ORIGIN, (run_id,))
    if origin is None:
        return None
    time = (origin["schedule_id"], origin["nominal"])
    is_downstream = origin["id"] != run_id
    if is_downstream:
        latest = await snapshot.row(_LATEST_DOWNSTREAM, (*time, run_id))
        if latest is not None:
            return None if latest["run_id"] == run_id else latest
    latest = await snapshot.row(_LATEST, time)
    return None if latest is None or latest["run_id"] == origin["id"] else latest


async def newer_actions(snapshot: Snapshot, run_id: str) -> list[Row]:
    """Return the `name` and the latest `version` of each action whose text has changed since a run was planned."""
    return await snapshot.rows(_NEWER_ACTIONS, (run_id,))
