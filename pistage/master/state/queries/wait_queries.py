"""Queries for the tasks with `wait`, and for the scheduled runs that they wait for."""

from __future__ import annotations

from sqlite3 import Row
from typing import Final

from pistage.core.machine.runs.waits import RUN_DEADLINES, WAIT
from pistage.errors import Code, PistageError
from pistage.master.state.database import Snapshot

_PATHS_MAX: Final = 200
_WAITING: Final = "wait_due_at IS NOT NULL AND task.finished_at IS NULL"
_NEXT_DUE_AT: Final = f"""
SELECT MIN(at) FROM (SELECT MIN(wait_due_at) AS at FROM task WHERE {_WAITING}
  UNION ALL SELECT deadline FROM ({RUN_DEADLINES} ORDER BY deadline LIMIT 1))
"""
_DUE: Final = f"""
SELECT run_id, position, wait_version, {WAIT} AS wait, project, is_untrusted, repository,
  IIF(json_valid(plan), json_extract(plan, '$.scheduled'), NULL) AS scheduled
FROM task CROSS JOIN run ON run.id = run_id WHERE {_WAITING} AND wait_due_at <= ? ORDER BY wait_due_at LIMIT ?
"""
_REPOSITORY: Final = """
SELECT id, default_branch FROM repository WHERE project = ?1 AND instr(?2, name || '/') = 1
ORDER BY length(name) DESC LIMIT 1
"""
_OF_FILE: Final = """
SELECT id, spec, is_enabled FROM schedule WHERE repository_id = ?3 AND (name = ?2 OR file = (
  SELECT git_file FROM run WHERE project = ?1 AND name = ?2 AND git_ref = 'refs/heads/' || ?4 AND repository_id = ?3
  ORDER BY id DESC LIMIT 1))
"""
_UPSTREAMS: Final = """
SELECT after_rule.id, pipeline FROM after_rule JOIN after_pipeline ON after_id = after_rule.id
WHERE after_rule.project = ? AND definition = ? ORDER BY pipeline
"""
_OF_PIPELINE: Final = """
SELECT id, spec, is_enabled FROM schedule WHERE project = ?1 AND definition = ?2
UNION SELECT id, spec, is_enabled FROM schedule WHERE project = ?1 AND name = ?2
  AND NOT EXISTS (SELECT 1 FROM schedule WHERE project = ?1 AND definition = ?2)
"""
# The state in `time_result` includes the downstream runs, which may be the ones that wait.
_RESULTS: Final = """
SELECT result.nominal, COALESCE(own.state, result.state), COALESCE(own.run_id, result.run_id) FROM time_result AS result
LEFT JOIN time_follower AS own ON (own.schedule_id, own.nominal, own.path) = (?1, result.nominal, ?2)
WHERE result.schedule_id = ?1 AND result.nominal BETWEEN ?3 AND ?4 AND (?2 = '' OR own.path IS NOT NULL)
AND NOT EXISTS (SELECT 1 FROM run WHERE id = COALESCE(own.run_id, result.run_id) AND is_untrusted)
"""


async def next_due_at(snapshot: Snapshot) -> int | None:
    """Return the time at which the next wait or `run_timeout` is due, or None if there is none."""
    at: int | None = await snapshot.value(_NEXT_DUE_AT)
    return at


async def due_waits(snapshot: Snapshot, now: int, count: int) -> list[Row]:
    return await snapshot.rows(_DUE, (now, count))


async def schedules_of(snapshot: Snapshot, project: str, pipeline: str) -> list[tuple[Row, str]] | None:
    """Return the schedules that start a pipeline, each with the path of the `after` triggers in between.

    Return None if there is certainly none. A repository's pipeline may be unknown until its first run.
    """
    found, chain, is_certain = list[tuple[Row, str]](), [(pipeline, "")], True
    for name, path in chain:  # the list grows during the loop
        if repository := await snapshot.row(_REPOSITORY, (project, name)):
            rows, is_certain = await snapshot.rows(_OF_FILE, (project, name, *repository)), False
        elif not (rows := await snapshot.rows(_OF_PIPELINE, (project, name))):
            upstreams = await snapshot.rows(_UPSTREAMS, (project, name))
            chain += [(one, f"/{after_id}{path}") for after_id, one in upstreams if after_id not in path.split("/")]
        if len(chain) > _PATHS_MAX:
            raise PistageError(Code.INVALID, f"too many chains of 'after' start {pipeline!r}; wait for their schedules")
        found += [(row, path) for row in rows]
    return None if is_certain and not found else found


async def own_results(
    snapshot: Snapshot, schedule_id: str, path: str, first: int, last: int
) -> dict[int, tuple[str, str]]:
    """Map a schedule's times from `first` to `last` to the state and the id of the trusted run at `path`."""
    return {row[0]: (row[1], row[2]) for row in await snapshot.rows(_RESULTS, (schedule_id, path, first, last))}
