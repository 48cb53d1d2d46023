"""Queries for the tasks with `wait`, and for the scheduled runs that they wait for.

An "occurrence" is one scheduled time (`nominal`) of a schedule. Its run can start further runs through `after` rules. A
"path" identifies one of these runs by the ids of the rules that lead to it. For example, a schedule starts `extract`,
and the rule RULE starts `load` after it. The run of `extract` then has the path "", and that of `load` has "/RULE".

- `time_result` has a row per occurrence: the id of its latest scheduled run, and the combined state of all its runs.
- `time_follower` has a row per path: the id and state of that one run.

CROSS JOIN only fixes the order in which SQLite reads the tables.
"""

from __future__ import annotations

import json
from collections.abc import Collection
from sqlite3 import Row
from typing import Final

from pistage.core.machine.runs.matrix import ORIGINAL_TASK
from pistage.core.machine.runs.waits import RUN_DEADLINES, WAIT
from pistage.errors import Code, PistageError
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.history_queries import reads_details

_PATHS_MAX: Final = 200
# The occurrence of a schedule that a run is for, as JSON. It is NULL for other runs, and if the plan is unreadable.
_OCCURRENCE_JSON: Final = "IIF(json_valid(plan), json_extract(plan, '$.scheduled'), NULL)"
_SCHEDULE_COLUMNS: Final = "id, name, spec, is_enabled, decided_until"
# A task that is still waiting. `wait_due_at` is when the leader must check its wait again.
_IS_WAITING: Final = "wait_due_at IS NOT NULL AND task.finished_at IS NULL"


# `RUN_DEADLINES` selects the running runs that have a `run_timeout`, each with its `deadline`.
_NEXT_DUE_AT: Final = f"""
SELECT MIN(at) FROM (
  SELECT MIN(wait_due_at) AS at FROM task WHERE {_IS_WAITING}
  UNION ALL
  SELECT deadline FROM ({RUN_DEADLINES} ORDER BY deadline LIMIT 1)
)
"""


async def next_due_at(snapshot: Snapshot) -> int | None:
    """Return the time at which the next wait or `run_timeout` is due, or None if there is none."""
    at: int | None = await snapshot.value(_NEXT_DUE_AT)
    return at


# `WAIT` is the task's key `wait` as JSON.
_DUE_WAITS: Final = f"""
SELECT run_id, position, wait_version, {WAIT} AS wait, project, is_untrusted, repository,
  {_OCCURRENCE_JSON} AS scheduled
FROM task CROSS JOIN run ON run.id = run_id WHERE {_IS_WAITING} AND wait_due_at <= ? ORDER BY wait_due_at LIMIT ?
"""


async def due_waits(snapshot: Snapshot, now: int, count: int) -> list[Row]:
    """Return up to `count` tasks whose wait must be checked by `now`, the most overdue first."""
    return await snapshot.rows(_DUE_WAITS, (now, count))


# Selects the repository of a pipeline, such as `shop` for `shop/CI`. ?1 is the project and ?2 the pipeline's name.
# `instr(...) = 1` means "starts with". If several repositories match, the longest name wins.
_REPOSITORY_OF_PIPELINE: Final = """
SELECT id, default_branch FROM repository WHERE project = ?1 AND instr(?2, name || '/') = 1
ORDER BY length(name) DESC LIMIT 1
"""
# Selects the schedules of a repository's pipeline. ?1 is the project, ?2 the pipeline's name, ?3 the repository's id
# and ?4 its default branch. A schedule matches if it has the pipeline's name, or if it is declared in the file that the
# pipeline's latest run on the default branch came from.
_SCHEDULES_IN_REPOSITORY: Final = f"""
SELECT {_SCHEDULE_COLUMNS} FROM schedule WHERE repository_id = ?3 AND (name = ?2 OR file = (
  SELECT git_file FROM run WHERE project = ?1 AND name = ?2 AND git_ref = 'refs/heads/' || ?4 AND repository_id = ?3
  ORDER BY id DESC LIMIT 1))
"""
# Selects the schedules that a pipeline (`definition`) declares, or else the schedule with the pipeline's name.
# ?1 is the project and ?2 the pipeline's name.
_SCHEDULES_OF_PIPELINE: Final = f"""
SELECT {_SCHEDULE_COLUMNS} FROM schedule WHERE project = ?1 AND definition = ?2
UNION SELECT {_SCHEDULE_COLUMNS} FROM schedule WHERE project = ?1 AND name = ?2
  AND NOT EXISTS (SELECT 1 FROM schedule WHERE project = ?1 AND definition = ?2)
"""
# Selects the pipelines after which a pipeline runs, each with the id of the `after` rule that says so. The parameters
# are the project and the name of the downstream pipeline.
_UPSTREAMS: Final = """
SELECT after_rule.id, pipeline FROM after_rule JOIN after_pipeline ON after_id = after_rule.id
WHERE after_rule.project = ? AND definition = ? ORDER BY pipeline
"""


async def schedules_of(snapshot: Snapshot, project: str, pipeline: str) -> list[tuple[Row, str]] | None:
    """Return the schedules that start a pipeline, each with the path of the `after` triggers in between.

    Return None if it is certain that no schedule starts the pipeline. Return an empty list if none was found but one
    may exist, because a repository's pipeline may be unknown until its first run.
    """
    schedules: list[tuple[Row, str]] = []
    may_have_unknown_schedules = False
    # A breadth-first search upstream. Each item is a pipeline, with the path that leads from it to `pipeline`.
    to_visit = [(pipeline, "")]
    for name, path in to_visit:  # the list grows during the loop
        repository = await snapshot.row(_REPOSITORY_OF_PIPELINE, (project, name))
        if repository:
            repository_id, default_branch = repository
            rows = await snapshot.rows(_SCHEDULES_IN_REPOSITORY, (project, name, repository_id, default_branch))
            may_have_unknown_schedules = True
        else:
            rows = await snapshot.rows(_SCHEDULES_OF_PIPELINE, (project, name))
            if not rows:
                to_visit += await _upstreams_of(snapshot, project, name, path)
        if len(to_visit) > _PATHS_MAX:
            raise PistageError(Code.INVALID, f"too many chains of 'after' start {pipeline!r}; wait for their schedules")
        schedules += [(row, path) for row in rows]
    return schedules if schedules or may_have_unknown_schedules else None


async def _upstreams_of(snapshot: Snapshot, project: str, pipeline: str, path: str) -> list[tuple[str, str]]:
    """Return each pipeline after which `pipeline` runs, with `path` extended by that rule. Cycles are left out."""
    rows = await snapshot.rows(_UPSTREAMS, (project, pipeline))
    rule_ids_in_path = path.split("/")
    return [(upstream, f"/{rule_id}{path}") for rule_id, upstream in rows if rule_id not in rule_ids_in_path]


# ?1 is the schedule, ?2 the path, and ?3 and ?4 the first and last scheduled time.
# `result` is the occurrence as a whole, and `own` is the one run at the path.
#
# This selects the state of that one run. The state of the whole occurrence will not do: it includes all
# downstream runs, and the waiting run may be one of them. A scheduled run (path '') may have no row in `time_follower`,
# and only then are the values of `result` used. Untrusted runs are left out.
_RESULTS_AT_PATH: Final = """
SELECT result.nominal, COALESCE(own.state, result.state), COALESCE(own.run_id, result.run_id) FROM time_result AS result
LEFT JOIN time_follower AS own ON (own.schedule_id, own.nominal, own.path) = (?1, result.nominal, ?2)
WHERE result.schedule_id = ?1 AND result.nominal BETWEEN ?3 AND ?4 AND (?2 = '' OR own.path IS NOT NULL)
AND NOT EXISTS (SELECT 1 FROM run WHERE id = COALESCE(own.run_id, result.run_id) AND is_untrusted)
"""


async def own_results(
    snapshot: Snapshot, schedule_id: str, path: str, first: int, last: int
) -> dict[int, tuple[str, str]]:
    """Map a schedule's times from `first` to `last` to the state and the id of the trusted run at `path`."""
    rows = await snapshot.rows(_RESULTS_AT_PATH, (schedule_id, path, first, last))
    return {nominal: (state, run_id) for nominal, state, run_id in rows}


# Selects every occurrence with its combined state. The parameters are those of `_RESULTS_AT_PATH`.
_CURRENT_RUNS: Final = """
SELECT result.nominal, result.state, IIF(?2 = '', result.run_id, own.run_id) AS run_id FROM time_result AS result
LEFT JOIN time_follower AS own ON (own.schedule_id, own.nominal, own.path) = (?1, result.nominal, ?2)
WHERE result.schedule_id = ?1 AND result.nominal BETWEEN ?3 AND ?4
"""


async def current_runs(snapshot: Snapshot, schedule_id: str, path: str, first: int, last: int) -> dict[int, Row]:
    """Map a schedule's times from `first` to `last` to their overall `state` and the `run_id` at `path`, if any."""
    return {row["nominal"]: row for row in await snapshot.rows(_CURRENT_RUNS, (schedule_id, path, first, last))}


# Selects the occurrence that the run ?1 belongs to, and the run's path in it.
_OCCURRENCE_OF_RUN: Final = """
SELECT schedule_id, nominal, path FROM time_follower WHERE run_id = ?1
UNION ALL SELECT schedule_id, nominal, '' FROM time_result WHERE run_id = ?1
"""


async def place_of(snapshot: Snapshot, run_id: str) -> Row | None:
    """Return a run's occurrence (`schedule_id`, `nominal`) and its `path`, or None if no occurrence lists the run."""
    return await snapshot.row(_OCCURRENCE_OF_RUN, (run_id,))


# Selects the tasks of a run that have waited for other runs, and whose wait is over.
#
# - `awaited` is a JSON object with an entry for each awaited run. The subquery removes the key `tasks` from each entry.
# - `ended_at` is when the wait ended: when `ORIGINAL_TASK` started or, if it never started, when it finished. If that
#   task was removed, the task's own `finished_at` is used.
# - `ORIGINAL_TASK` is the task itself, or the earlier task whose result a retry or `reuse` has carried over.
_ENDED_WAITS: Final = f"""
SELECT task.name, task.run_id, {WAIT} AS wait, project, repository, {_OCCURRENCE_JSON} AS scheduled,
  (SELECT json_group_object(key, json_remove(value, '$.tasks')) FROM json_each(awaited)) AS awaited,
  COALESCE(
    (SELECT COALESCE(original.started_at, original.finished_at) FROM task AS original
     WHERE (original.run_id, original.position) = {ORIGINAL_TASK}),
    task.finished_at
  ) AS ended_at
FROM task CROSS JOIN task_values USING (run_id, position) CROSS JOIN run ON run.id = task.run_id
WHERE task.run_id = ? AND task_values.awaited IS NOT NULL ORDER BY task.position
"""


@reads_details
async def ended_waits(snapshot: Snapshot, run_id: str) -> list[Row]:
    """Return the tasks of a run whose wait for other runs has been satisfied.

    The column `awaited` describes those runs as JSON, without their `tasks`.
    """
    return await snapshot.rows(_ENDED_WAITS, (run_id,))


_RUNS_BY_ID: Final = f"""
SELECT run.id, number, created_at, {_OCCURRENCE_JSON} AS scheduled FROM json_each(?) AS asked
CROSS JOIN run ON run.id = asked.value
"""


async def runs_by_id(snapshot: Snapshot, run_ids: Collection[str]) -> dict[str, Row]:
    """Return the `number`, `created_at` and `scheduled` of each of these runs that still exists."""
    return {row["id"]: row for row in await snapshot.rows(_RUNS_BY_ID, (json.dumps(sorted(run_ids)),))}
