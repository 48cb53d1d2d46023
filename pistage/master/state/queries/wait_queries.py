"""Queries for the tasks with `wait`, and for the scheduled runs that they wait for.

An "occurrence" is one scheduled time (`nominal`) of a schedule. Its run can start further runs through `after` rules. A
"path" identifies one of these runs by the ids of the rules that lead to it, such as "/RULE1/RULE2". The path "" means
the scheduled run itself.

- `time_result` has a row per occurrence: the id of its latest scheduled run, and the combined state of all its runs.
- `time_follower` has a row per path: the id and state of that one run.

A wait is "due" at `wait_due_at`, when the leader must check it again. A column `definition` is a pipeline's name. CROSS
JOIN only fixes the order in which SQLite reads the tables. The SQL uses three imported fragments:

- `WAIT` is a task's key `wait` as JSON, or NULL.
- `RUN_DEADLINES` is a SELECT of the running runs that have a `run_timeout`, each with its `deadline`.
- `ORIGINAL_TASK` is the (run id, position) of the task that really ran. That is an earlier task if a retry of the run
  has carried its result over, or if `reuse` has. Otherwise it is the task itself.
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
_SCHEDULED: Final = "IIF(json_valid(plan), json_extract(plan, '$.scheduled'), NULL)"
_SCHEDULE_COLUMNS: Final = "id, name, spec, is_enabled, decided_until"
_WAITING: Final = "wait_due_at IS NOT NULL AND task.finished_at IS NULL"
_NEXT_DUE_AT: Final = f"""
SELECT MIN(at) FROM (
  SELECT MIN(wait_due_at) AS at FROM task WHERE {_WAITING}
  UNION ALL
  SELECT deadline FROM ({RUN_DEADLINES} ORDER BY deadline LIMIT 1)
)
"""
_DUE: Final = f"""
SELECT run_id, position, wait_version, {WAIT} AS wait, project, is_untrusted, repository,
  {_SCHEDULED} AS scheduled
FROM task CROSS JOIN run ON run.id = run_id WHERE {_WAITING} AND wait_due_at <= ? ORDER BY wait_due_at LIMIT ?
"""
# Selects the repository of a pipeline, such as `shop` for `shop/CI`. ?1 is the project and ?2 the pipeline's name.
# `instr(...) = 1` means "starts with". If several repositories match, the longest name wins.
_REPOSITORY: Final = """
SELECT id, default_branch FROM repository WHERE project = ?1 AND instr(?2, name || '/') = 1
ORDER BY length(name) DESC LIMIT 1
"""
# Selects the schedules of a repository's pipeline. ?1 is the project, ?2 the pipeline's name, ?3 the repository's id
# and ?4 its default branch. A schedule matches if it has the pipeline's name, or if it is declared in the file that the
# pipeline's latest run on the default branch came from.
_OF_FILE: Final = f"""
SELECT {_SCHEDULE_COLUMNS} FROM schedule WHERE repository_id = ?3 AND (name = ?2 OR file = (
  SELECT git_file FROM run WHERE project = ?1 AND name = ?2 AND git_ref = 'refs/heads/' || ?4 AND repository_id = ?3
  ORDER BY id DESC LIMIT 1))
"""
# Selects the pipelines after which a pipeline runs, each with the id of the `after` rule that says so. The parameters
# are the project and the name of the downstream pipeline.
_UPSTREAMS: Final = """
SELECT after_rule.id, pipeline FROM after_rule JOIN after_pipeline ON after_id = after_rule.id
WHERE after_rule.project = ? AND definition = ? ORDER BY pipeline
"""
# Selects the schedules that a pipeline declares. If it declares none, selects the schedule with the pipeline's name.
# ?1 is the project and ?2 the pipeline's name.
_OF_PIPELINE: Final = f"""
SELECT {_SCHEDULE_COLUMNS} FROM schedule WHERE project = ?1 AND definition = ?2
UNION SELECT {_SCHEDULE_COLUMNS} FROM schedule WHERE project = ?1 AND name = ?2
  AND NOT EXISTS (SELECT 1 FROM schedule WHERE project = ?1 AND definition = ?2)
"""
# In the next two queries, ?1 is the schedule, ?2 the path, and ?3 and ?4 the first and last scheduled time. `result` is
# the occurrence as a whole, and `own` is the one run at the path.
#
# `_RESULTS` selects the state of that one run. The state of the whole occurrence will not do: it includes all
# downstream runs, and the waiting run may be one of them. A scheduled run (path '') may have no row in `time_follower`,
# and only then are the values of `result` used. Untrusted runs are left out.
_RESULTS: Final = """
SELECT result.nominal, COALESCE(own.state, result.state), COALESCE(own.run_id, result.run_id) FROM time_result AS result
LEFT JOIN time_follower AS own ON (own.schedule_id, own.nominal, own.path) = (?1, result.nominal, ?2)
WHERE result.schedule_id = ?1 AND result.nominal BETWEEN ?3 AND ?4 AND (?2 = '' OR own.path IS NOT NULL)
AND NOT EXISTS (SELECT 1 FROM run WHERE id = COALESCE(own.run_id, result.run_id) AND is_untrusted)
"""
# Unlike `_RESULTS`, this selects every occurrence with its combined state. `run_id` is NULL if no run is at the path.
_CURRENT_RUNS: Final = """
SELECT result.nominal, result.state, IIF(?2 = '', result.run_id, own.run_id) AS run_id FROM time_result AS result
LEFT JOIN time_follower AS own ON (own.schedule_id, own.nominal, own.path) = (?1, result.nominal, ?2)
WHERE result.schedule_id = ?1 AND result.nominal BETWEEN ?3 AND ?4
"""
# Selects the occurrence that the run ?1 belongs to, and the run's path in it.
_PLACE: Final = """
SELECT schedule_id, nominal, path FROM time_follower WHERE run_id = ?1
UNION ALL SELECT schedule_id, nominal, '' FROM time_result WHERE run_id = ?1
"""
# Selects the tasks of a run that have waited for other runs, and whose wait is over.
#
# - `awaited` is a JSON object with an entry for each awaited run. The subquery removes the key `tasks` from each entry.
# - `ended_at` is when the wait ended: when `ORIGINAL_TASK` started or, if it never started, when it finished. If that
#   task was removed, the task's own `finished_at` is used.
_ENDED: Final = f"""
SELECT task.name, task.run_id, {WAIT} AS wait, project, repository, {_SCHEDULED} AS scheduled,
  (SELECT json_group_object(key, json_remove(value, '$.tasks')) FROM json_each(awaited)) AS awaited,
  COALESCE(
    (SELECT COALESCE(original.started_at, original.finished_at) FROM task AS original
     WHERE (original.run_id, original.position) = {ORIGINAL_TASK}),
    task.finished_at
  ) AS ended_at
FROM task CROSS JOIN task_values USING (run_id, position) CROSS JOIN run ON run.id = task.run_id
WHERE task.run_id = ? AND task_values.awaited IS NOT NULL ORDER BY task.position
"""
_RUNS: Final = f"""
SELECT run.id, number, created_at, {_SCHEDULED} AS scheduled FROM json_each(?) AS asked
CROSS JOIN run ON run.id = asked.value
"""


async def next_due_at(snapshot: Snapshot) -> int | None:
    """Return the time at which the next wait or `run_timeout` is due, or None if there is none."""
    at: int | None = await snapshot.value(_NEXT_DUE_AT)
    return at


async def due_waits(snapshot: Snapshot, now: int, count: int) -> list[Row]:
    """Return up to `count` tasks whose wait must be checked by `now`, the most overdue first."""
    return await snapshot.rows(_DUE, (now, count))


async def schedules_of(snapshot: Snapshot, project: str, pipeline: str) -> list[tuple[Row, str]] | None:
    """Return the schedules that start a pipeline, each with the path of the `after` triggers in between.

    For example, if a schedule starts `extract`, and `load` runs after `extract`, the result for `load` is that schedule
    with the path "/RULE", where RULE is the id of the `after` rule of `load`.

    Return None if it is certain that no schedule starts the pipeline. Return an empty list if none was found but one
    may exist, because a repository's pipeline may be unknown until its first run.
    """
    found = list[tuple[Row, str]]()
    # This is a breadth-first search. Each item is a pipeline, with the path that leads from it to `pipeline`.
    to_visit = [(pipeline, "")]
    is_certain = True
    for name, path in to_visit:  # the list grows during the loop
        repository = await snapshot.row(_REPOSITORY, (project, name))
        if repository:
            repository_id, default_branch = repository
            rows = await snapshot.rows(_OF_FILE, (project, name, repository_id, default_branch))
            is_certain = False
        else:
            rows = await snapshot.rows(_OF_PIPELINE, (project, name))
            if not rows:  # follow the pipeline's `after` rule upstream, unless that would be a cycle
                upstreams = await snapshot.rows(_UPSTREAMS, (project, name))
                followed_ids = path.split("/")
                to_visit += [
                    (upstream, f"/{after_id}{path}") for after_id, upstream in upstreams if after_id not in followed_ids
                ]
        if len(to_visit) > _PATHS_MAX:
            raise PistageError(Code.INVALID, f"too many chains of 'after' start {pipeline!r}; wait for their schedules")
        found += [(row, path) for row in rows]
    return None if is_certain and not found else found


async def own_results(
    snapshot: Snapshot, schedule_id: str, path: str, first: int, last: int
) -> dict[int, tuple[str, str]]:
    """Map a schedule's times from `first` to `last` to the state and the id of the trusted run at `path`."""
    rows = await snapshot.rows(_RESULTS, (schedule_id, path, first, last))
    return {nominal: (state, run_id) for nominal, state, run_id in rows}


async def current_runs(snapshot: Snapshot, schedule_id: str, path: str, first: int, last: int) -> dict[int, Row]:
    """Map a schedule's times from `first` to `last` to their overall `state` and the `run_id` at `path`, if any."""
    return {row["nominal"]: row for row in await snapshot.rows(_CURRENT_RUNS, (schedule_id, path, first, last))}


async def place_of(snapshot: Snapshot, run_id: str) -> Row | None:
    """Return a run's occurrence (`schedule_id`, `nominal`) and its `path`, or None if no occurrence lists the run."""
    return await snapshot.row(_PLACE, (run_id,))


@reads_details
async def ended_waits(snapshot: Snapshot, run_id: str) -> list[Row]:
    """Return the tasks of a run whose wait for other runs has been satisfied.

    The column `awaited` describes those runs as JSON, without their `tasks`.
    """
    return await snapshot.rows(_ENDED, (run_id,))


async def runs_by_id(snapshot: Snapshot, run_ids: Collection[str]) -> dict[str, Row]:
    """Return the `number`, `created_at` and `scheduled` of each of these runs that still exists."""
    return {row["id"]: row for row in await snapshot.rows(_RUNS, (json.dumps(sorted(run_ids)),))}
