"""Queries for pipeline statistics. Each reads a bounded number of rows, regardless of the number of runs."""

from __future__ import annotations

import json
from collections.abc import Sequence
from sqlite3 import Row
from typing import Final

from pistage.core.machine.repository_runs import IS_PARTIAL, IS_REMOTE
from pistage.core.machine.runs.matrix import SPEC
from pistage.core.plans.git import BRANCHES
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.pipeline_list_sql import PIPELINES_BY_ACTIVITY, PIPELINES_BY_NAME
from pistage.master.state.queries.reuse_queries import SAVED_MS
from pistage.master.state.queries.run_queries import TIMED_COLUMNS

#: Row limits. If a pipeline exceeds one of them, only its newest runs are examined.
_TASKS_MAX = 10_000
_SPECS_MAX = 200
_REPORTS_MAX = 300
_STEPS_MAX: Final = 10_000
_RUNS_AT_ONCE: Final = 10


async def pipelines(
    snapshot: Snapshot,
    project: str,
    after: str,
    count: int,
    *,
    name_part: str,
    among: Sequence[str] | None = None,
    is_by_activity: bool = False,
    only_existing: bool = False,
    with_unrun: bool = False,
) -> list[Row]:
    """Return a page of the pipelines that have runs, optionally restricted to those in `among`.

    They are sorted by name, or by their latest run on any branch. Each row has `name`, `repository`, `active_at`,
    `is_absent`, and the `cursor` to pass as `after` for the next page.

    A pipeline is "absent" if its repository was removed, or no longer has it on the default branch. `only_existing`
    omits such pipelines. `with_unrun` adds the pipelines that are on a default branch but have never run.
    """
    sql = PIPELINES_BY_ACTIVITY if is_by_activity else PIPELINES_BY_NAME
    among_json = None if among is None else json.dumps(among)
    return await snapshot.rows(sql, (project, after, name_part, count, among_json, only_existing, with_unrun))


async def pipelines_of_repository(snapshot: Snapshot, repository_id: str) -> tuple[str, ...] | None:
    """Return the names of the pipelines on a repository's default branch, or None if they were not read."""
    stored = await snapshot.value("SELECT pipelines FROM repository WHERE id = ?", (repository_id,))
    return None if stored is None else tuple(json.loads(stored))


async def default_branch(snapshot: Snapshot, project: str, name: str) -> str | None:
    """Return the default branch of the pipeline's repository if the pipeline has run on that branch, otherwise None."""
    # The name starts with its repository's, which may contain slashes too: "a/b/ci" belongs to "a" or to "a/b".
    prefixes = [name[:at] for at, char in enumerate(name) if char == "/"]
    branch: str | None = None
    if prefixes:
        branch = await snapshot.value(_DEFAULT_BRANCH, (project, json.dumps(prefixes), name, BRANCHES))
    return branch


async def last_runs(snapshot: Snapshot, project: str, name: str, branch: str | None, count: int) -> list[Row]:
    """Return up to `count` of a pipeline's latest runs for its statistics, newest first.

    `branch`, if given, restricts them to that branch.

    Ordinary trusted runs are preferred. If there are none, backfill runs are returned, and if there are none of those
    either, untrusted runs.
    """
    sql = _LAST_RUNS if branch is None else _LAST_RUNS_OF_REF
    ref_parameter = () if branch is None else (BRANCHES + branch,)
    # Each kind of run is a pair of the columns `is_untrusted`, which is NULL for a trusted run, and `is_backfill`.
    ordinary = (None, 0)
    backfill = (None, 1)
    untrusted = (1, 0)
    for is_untrusted, is_backfill in (ordinary, backfill, untrusted):
        if runs := await snapshot.rows(sql, (project, name, count, is_untrusted, is_backfill, *ref_parameter)):
            return runs
    return []


async def schedules_of(snapshot: Snapshot, project: str, names: Sequence[str]) -> list[Row]:
    """Load the enabled schedules of the named pipelines.

    Each row has the `pipeline`, the schedule's settings (`spec`), and the time up to which its occurrences have been
    processed (`decided_until`).
    """
    return await snapshot.rows(_SCHEDULES, (project, json.dumps(names), BRANCHES))


async def tasks_of(snapshot: Snapshot, run_ids: Sequence[str]) -> list[Row]:
    """Return the tasks that were executed in these runs or reused a result, in run order."""
    return await _first_rows(snapshot, _TASKS, run_ids, _TASKS_MAX)


async def specs_of(snapshot: Snapshot, run_ids: Sequence[str]) -> list[Row]:
    """Load the definitions of the tasks that were executed in the given runs, for step statistics.

    The number of rows is limited.

    Each row has the task's `run_id` and `name`, its plan as JSON (`spec`), and its `attempt_id`.
    """
    return await _first_rows(snapshot, _SPECS, run_ids, _SPECS_MAX)


async def steps_of(snapshot: Snapshot, attempt_ids: Sequence[str]) -> list[Row]:
    """Return the steps that were executed in the attempts `attempt_ids`, for pipeline statistics.

    `snapshot` must come from `Snapshot.of_runs` for their runs, which unpacks the steps of compacted runs.
    """
    return await snapshot.rows(_STEPS, (json.dumps(attempt_ids), _STEPS_MAX))


async def reports_of(snapshot: Snapshot, run_ids: Sequence[str]) -> list[Row]:
    """Load the test reports of the runs in `run_ids`, in run order.

    Each row has `run_id`, `task`, `attempt` and the report's `summary`.
    """
    return await _first_rows(snapshot, _REPORTS, run_ids, _REPORTS_MAX)


async def _first_rows(snapshot: Snapshot, sql: str, run_ids: Sequence[str], count: int) -> list[Row]:
    """Return the first `count` rows that a query finds for the runs `run_ids`.

    The details of old runs are compacted, and `of_runs` must unpack them. The query therefore takes a few runs at a
    time, so that no more are unpacked once there are enough rows.
    """
    rows: list[Row] = []
    for start in range(0, len(run_ids), _RUNS_AT_ONCE):
        if len(rows) >= count:
            break
        batch = run_ids[start : start + _RUNS_AT_ONCE]
        details = await snapshot.of_runs(batch)
        rows += await details.rows(sql, (json.dumps(batch), count - len(rows)))
    return rows


# ?1 is the project, ?2 the possible repository names as JSON, ?3 the pipeline, and ?4 the ref prefix of branches.
# Manual runs do not count, because `_LAST_RUNS_OF_REF` would not return them.
# If several repositories qualify, the one with the longest name wins.
_DEFAULT_BRANCH: Final = """
SELECT default_branch FROM repository WHERE project = ?1 AND name IN (SELECT value FROM json_each(?2))
AND EXISTS (
  SELECT 1 FROM run INDEXED BY run_by_name_and_ref
  WHERE run.project = ?1 AND run.name = ?3 AND run.git_ref = ?4 || default_branch AND run.repository_id IS NOT NULL
    AND run.git_event IS NOT 'manual')
ORDER BY length(name) DESC LIMIT 1
"""
# The run columns for statistics:
# - `TIMED_COLUMNS` are the run's id, number, state and times, as needed to draw its duration.
# - `was_held` means that a failed step was paused for debugging.
# - `has_hits` means that a task was a "hit": it reused an earlier result instead of running. A `task_key` row exists
#   only for a task with `reuse`, and its reason is empty for a hit.
_RUN_COLUMNS: Final = f"""
{TIMED_COLUMNS}, idle_before_start_ms, retry_of, git_commit, debugged IS NOT NULL AS is_debugged,
EXISTS (SELECT 1 FROM hold WHERE hold.run_id = run.id) AS was_held,
EXISTS (SELECT 1 FROM task_key WHERE task_key.run_id = run.id AND task_key.reason = '') AS has_hits
"""
# In these two queries: ?1 project, ?2 pipeline, ?3 limit, ?4 `is_untrusted`, ?5 `is_backfill`, ?6 ref. The first
# leaves out remote runs, and runs of only some of the pipeline's tasks. The second leaves out manual runs.
_LAST_RUNS: Final = f"""
SELECT {_RUN_COLUMNS} FROM run INDEXED BY run_by_name WHERE project = ?1 AND name = ?2 AND is_untrusted IS ?4
  AND is_backfill = ?5 AND NOT {IS_PARTIAL} AND NOT {IS_REMOTE}
ORDER BY id DESC LIMIT ?3
"""
_LAST_RUNS_OF_REF: Final = f"""
SELECT {_RUN_COLUMNS} FROM run INDEXED BY run_by_name_and_ref
WHERE project = ?1 AND name = ?2 AND is_untrusted IS ?4 AND git_ref = ?6 AND repository_id IS NOT NULL
  AND git_event IS NOT 'manual' AND is_backfill = ?5
ORDER BY id DESC LIMIT ?3
"""
# ?1 is the project, ?2 the pipeline names as JSON, and ?3 the ref prefix of branches. A schedule's row does not have
# the name of the pipeline that it runs, so COALESCE takes the first of these that exists:
# 1. the name of the latest run of the schedule's file on the default branch,
# 2. the name of the schedule's own latest run,
# 3. the registered action that the schedule starts (`action`), or else the pipeline that it belongs to (`definition`).
_SCHEDULES: Final = """
SELECT pipeline, spec, decided_until FROM (
  SELECT spec, decided_until, COALESCE(
    (SELECT run.name FROM repository JOIN run INDEXED BY run_by_file
     ON run.project = ?1 AND run.repository = repository.name AND run.git_ref = ?3 || repository.default_branch
     WHERE repository.id = schedule.repository_id AND run.git_file = schedule.file ORDER BY run.id DESC LIMIT 1),
    (SELECT run.name FROM run WHERE run.schedule_id = schedule.id ORDER BY run.nominal DESC LIMIT 1),
    action, definition) AS pipeline
  FROM schedule WHERE project = ?1 AND is_enabled = 1)
WHERE pipeline IN (SELECT value FROM json_each(?2))
"""
# The remaining queries take a JSON list of ids (`asked`) and a limit. CROSS JOIN preserves the order of the list, so
# that LIMIT stops the scan early.
_FROM_TASKS_OF_RUNS: Final = "FROM json_each(?) AS asked CROSS JOIN task ON task.run_id = asked.value"
# The task was executed to its end in this run. `kept_from` is set if its result was taken from another run.
_WAS_EXECUTED: Final = "task.attempt_id IS NOT NULL AND task.kept_from IS NULL AND task.finished_at IS NOT NULL"
# The tasks that were executed or were hits. For a hit, `SAVED_MS` is the duration of the task whose result it reused.
_TASKS: Final = f"""
SELECT task.run_id, task.name, task.state, task.started_at, task.finished_at, task.reuse_state, {SAVED_MS} AS saved_ms,
  EXISTS (SELECT 1 FROM hold WHERE hold.run_id = task.run_id AND hold.task = task.name) AS was_held
{_FROM_TASKS_OF_RUNS} WHERE ({_WAS_EXECUTED}) OR task.reuse_state = 'hit' LIMIT ?
"""
# `SPEC` is the task's plan, or that of its matrix if it is a job without a plan of its own.
_SPECS: Final = f"""
SELECT task.run_id, task.name, task.attempt_id, {SPEC} AS spec {_FROM_TASKS_OF_RUNS} WHERE {_WAS_EXECUTED} LIMIT ?
"""
_STEPS: Final = """
SELECT attempt_id, step.id, state, started_at, finished_at, cpu_ms, memory_bytes, EXISTS (
  SELECT 1 FROM attempt CROSS JOIN hold ON hold.run_id = attempt.run_id AND hold.attempt_id = attempt.id
  WHERE attempt.id = step.attempt_id AND hold.step = step.id) AS was_held
FROM json_each(?) AS asked CROSS JOIN step ON step.attempt_id = asked.value WHERE started_at IS NOT NULL LIMIT ?
"""
_REPORTS: Final = """
SELECT report.run_id, task.name AS task, attempt.number AS attempt, report.summary
FROM json_each(?) AS asked CROSS JOIN test_report AS report ON report.run_id = asked.value
CROSS JOIN task ON task.run_id = report.run_id AND task.position = report.position
CROSS JOIN attempt ON attempt.id = report.attempt_id LIMIT ?
"""
