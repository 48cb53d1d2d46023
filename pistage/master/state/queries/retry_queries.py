"""Queries for what is newer than a run: a later run for its scheduled time, and later versions of its actions.

An "occurrence" is a schedule's id with one time at which it was due (`nominal`). A "downstream" run is one that an
`after` trigger started. For example, a schedule starts `extract` for Monday, and `load` runs downstream of that.

`time_result` has the latest scheduled run of each occurrence. `time_follower` lists the occurrence's current runs,
both scheduled and downstream. If `extract` is run again for Monday, the new run replaces the old one.

In the SQL, CROSS JOIN only fixes the order in which SQLite reads the tables.
"""

from __future__ import annotations

from sqlite3 import Row
from typing import Final

from pistage.master.state.database import Snapshot

# Selects the scheduled run behind the run ?1, with its schedule and time. That may be the run ?1 itself.
#
# In a plan, `scheduled.schedule_id` is the schedule's id for a scheduled run, and '' for a downstream run.
#
# - `chain` starts with the run ?1. For each downstream run in it, it adds the run that caused it (`started_by`): the
#   upstream run or, for a retry, the run that was retried.
# - The first SELECT picks the run of the chain whose plan names a schedule.
# - The SELECT after `UNION ALL` is for a scheduled run whose plan lacks `scheduled`, and reads the run's own columns.
_SCHEDULED_ORIGIN: Final = """
WITH RECURSIVE chain (id) AS (
  SELECT ?1
  UNION
  SELECT json_extract(started_by, '$.run_id') FROM chain CROSS JOIN run USING (id)
  WHERE json_extract(plan, '$.scheduled.schedule_id') = '')
SELECT id, json_extract(plan, '$.scheduled.schedule_id') AS schedule_id,
  json_extract(plan, '$.scheduled.nominal') AS nominal
FROM chain CROSS JOIN run USING (id) WHERE json_extract(plan, '$.scheduled.schedule_id') != ''
UNION ALL
SELECT id, schedule_id, nominal FROM run
WHERE id = ?1 AND schedule_id IS NOT NULL AND json_extract(plan, '$.scheduled') IS NULL
"""
# The next two queries look at one occurrence: ?1 is its schedule's id, and ?2 its `nominal`. Both select these columns,
# in which `name`, `number` and `plan` are those of the run. `at` is the scheduled time as text.
_COLUMNS: Final = """
run_id, name, number, json_extract(plan, '$.scheduled.at') AS at, (SELECT name FROM schedule WHERE id = ?1) AS schedule
"""
# Selects the occurrence's latest scheduled run.
_LATEST: Final = f"""
SELECT {_COLUMNS} FROM time_result LEFT JOIN run ON run.id = run_id
WHERE time_result.schedule_id = ?1 AND time_result.nominal = ?2
"""
# Selects the occurrence's current downstream run of the same pipeline (`name`) as the run ?3.
# `path` lists the triggers that led to a run, so `path != ''` excludes the scheduled run itself.
# `run_id = ?3 DESC` prefers the run ?3 itself. If that run was replaced, the newest one is selected.
_LATEST_DOWNSTREAM: Final = f"""
SELECT {_COLUMNS} FROM time_follower CROSS JOIN run ON run.id = run_id
WHERE time_follower.schedule_id = ?1 AND time_follower.nominal = ?2 AND path != ''
AND name = (SELECT name FROM run WHERE id = ?3) ORDER BY run_id = ?3 DESC, run_id DESC LIMIT 1
"""
# Selects the registered actions that have changed since the run ?1 was planned.
#
# - `used` has the name and hash of each action that the run used. Its first SELECT is for a run that was started from
#   a registered action: the run has that action's name, and its hash in `identity`. A repository's run is left out,
#   because its `identity` is not a hash. The second SELECT adds the plan's `pins`, the actions that the pipeline calls.
# - The main SELECT keeps the actions whose latest version has another hash.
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
    occurrence = (origin["schedule_id"], origin["nominal"])
    is_downstream = origin["id"] != run_id
    if is_downstream:
        downstream = await snapshot.row(_LATEST_DOWNSTREAM, (*occurrence, run_id))
        if downstream is not None:
            return None if downstream["run_id"] == run_id else downstream
    scheduled = await snapshot.row(_LATEST, occurrence)
    if scheduled is None or scheduled["run_id"] == origin["id"]:
        return None
    return scheduled


async def newer_actions(snapshot: Snapshot, run_id: str) -> list[Row]:
    """Return the `name` and the latest `version` of each action whose text has changed since a run was planned."""
    return await snapshot.rows(_NEWER_ACTIONS, (run_id,))
