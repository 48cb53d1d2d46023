"""Queries for what is newer than a run: another run that forbids its retry, and later versions of its actions.

In the SQL, CROSS JOIN only fixes the order in which SQLite reads the tables.
"""

from __future__ import annotations

from sqlite3 import Row
from typing import Final

from pistage.core.machine.runs.retry_rivals import RIVAL_QUERIES
from pistage.errors import PistageError
from pistage.master.state.database import Snapshot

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


async def load_rival_refusal(snapshot: Snapshot, run_id: str) -> PistageError | None:
    """Return the error with which a retry of a run would be refused because of another run, or None."""
    for sql, error_of in RIVAL_QUERIES:
        if row := await snapshot.row(sql, (run_id,)):
            return error_of(tuple(row))
    return None


async def newer_actions(snapshot: Snapshot, run_id: str) -> list[Row]:
    """Return the `name` and the latest `version` of each action whose text has changed since a run was planned."""
    return await snapshot.rows(_NEWER_ACTIONS, (run_id,))
