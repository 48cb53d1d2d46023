"""Queries for result reuse, which skips a task if an earlier run already has its result.

A task's *reuse key* is a digest of its inputs. Its `reuse_state` is `due` when the leader must compute that key, and
then `hit` if an earlier result has the same key, or `miss` if the task must run. The *source* is the run that produced
a result, and the *reader* is the run that wants to reuse it. The sections below follow these steps.

A task is identified by its `run_id` and `position`. The table `task_key` has its reuse key, and `task_result` has its
success, which is reusable `until` a time. `CROSS JOIN` and `INDEXED BY` only fix SQLite's query plan.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from sqlite3 import Row
from typing import Final

from pistage.api_types.explanations import TaskReuse
from pistage.core.machine.deployment_tests import IS_TEST
from pistage.core.machine.last_passes import REUSE_NAME
from pistage.core.machine.repository_runs import IS_REMOTE, home_pipeline_sql, home_repository_sql
from pistage.core.machine.runs.cache_owners import OWNER_OF_TASK, CacheOwner, cache_owner
from pistage.core.machine.runs.matrix import SPEC
from pistage.core.machine.secret_values import values_for_task
from pistage.core.machine.task_results import HAS_FAILED_STEP, IF_MERGED_RESULTS, IS_READABLE, REUSABLE
from pistage.core.paths.matrix_values import has_matrix_values, pattern_for_job
from pistage.core.plans.resolved_tasks import texts_of
from pistage.core.values.parameters import loads
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.history_queries import reads_details

# --- finding the due tasks -----------------------------------------------------------------------------------------

_IS_DUE: Final = "reuse_state = 'due' AND state = 'pending'"
#: SQL expression: whether `run` is waiting for other runs in its concurrency group, which may produce results that it
#: can reuse.
IS_HELD: Final = """
(run.state = 'queued' AND run.concurrency IS NOT NULL AND run.concurrency_limit <= (
  SELECT COUNT(*) FROM run AS other WHERE other.concurrency = run.concurrency AND other.state = 'running'))
"""
_DUE_RUNS: Final = f"""
SELECT id, {IS_HELD} FROM run WHERE id IN (SELECT run_id FROM task INDEXED BY task_key_due WHERE {_IS_DUE}) ORDER BY id
"""


async def due_runs(snapshot: Snapshot) -> dict[str, bool]:
    """Return the runs in which a task awaits the leader's check for a reusable earlier result.

    The result maps each run id to whether the run is blocked by its concurrency group. The oldest run comes first.
    """
    return {run_id: bool(is_held) for run_id, is_held in await snapshot.rows(_DUE_RUNS)}


# The due tasks of a run. The parameters are the run's id and the number of rows.
# - `demand` holds the task's requirements on an agent, and `spec` its plan as JSON.
# - `late` and `matrix` have the values of its runtime expressions and of its matrix variables.
# - `pass_name` is the name under which the task's successes are recorded. The jobs of a matrix share the name of the
#   matrix, unless their `reuse.paths` differ.
# - `planned`, which `REUSE_NAME` reads, is the task itself or, for a matrix job, its matrix task at position `leg_of`.
# - `is_test` is true if the task follows a deployment in the same run, and checks what that has deployed.
_DUE_TASKS: Final = f"""
SELECT task.position, task.name, task.demand, {SPEC} AS spec, task_values.late, task_values.matrix,
  (SELECT {REUSE_NAME} FROM task AS planned WHERE planned.run_id = task.run_id
   AND planned.position = COALESCE(task.leg_of, task.position)) AS pass_name,
  json_extract({SPEC}, '$.reuse.paths') AS paths,
  EXISTS (SELECT 1 FROM deployment WHERE {IS_TEST}) AS is_test
FROM task INDEXED BY task_key_due LEFT JOIN task_values USING (run_id, position)
WHERE task.run_id = ? AND {_IS_DUE} ORDER BY task.position LIMIT ?
"""


async def due_tasks(snapshot: Snapshot, run_id: str, count: int) -> list[Row]:
    """Return up to `count` due tasks of a run."""
    return await snapshot.rows(_DUE_TASKS, (run_id, count))


# --- loading what their reuse keys depend on -----------------------------------------------------------------------


async def repository_id_of(snapshot: Snapshot, run_id: str) -> str | None:
    """Return the id of a run's home repository, or None if it has none or the run was deleted.

    A run reads the results of its home repository and pipeline. These are its own, except for a remote run, which
    executes an uploaded working tree: the home of `remote/shop/CI` is the pipeline `shop/CI`.
    """
    found: str | None = await snapshot.value(f"SELECT {home_repository_sql()} FROM run WHERE id = ?", (run_id,))
    return found


# `nominal` is the time of the schedule's occurrence that the run is for, or NULL. `is_scheduled` is true if the run has
# such a time, is a backfill, or has the Git event 'schedule'.
_RUN: Final = f"""
SELECT id, project, name, plan, is_untrusted, {home_repository_sql()} AS repository_id, retry_of, nominal,
  nominal IS NOT NULL OR is_backfill OR git_event IS 'schedule' AS is_scheduled,
  git_event IN ('push', 'tag', 'pull_request') AS is_pushed
FROM run WHERE id = ?
"""


async def run(snapshot: Snapshot, run_id: str) -> Row:
    """Load the details of a run that the leader needs to decide whether its tasks can reuse earlier results.

    The run must exist.
    """
    [row] = await snapshot.rows(_RUN, (run_id,))
    return row


# Follows `retry_of` back from a run. Ids sort by time, so the smallest one is the original run's.
_FIRST_RUN: Final = """
WITH RECURSIVE chain (id) AS (SELECT ? UNION SELECT retry_of FROM run JOIN chain USING (id)) SELECT MIN(id) FROM chain
"""


async def first_run_id(snapshot: Snapshot, run_id: str) -> str:
    """Return the id of the original run in a series of retries."""
    [(first_id,)] = await snapshot.rows(_FIRST_RUN, (run_id,))
    return str(first_id)


# The distinct `reuse.paths` lists of a run's unfinished tasks. A matrix counts once, and its jobs are left out.
_PATTERNS: Final = """
SELECT DISTINCT json_extract(spec, '$.reuse.paths') FROM task
WHERE run_id = ? AND leg_of IS NULL AND reuse_state IS NOT NULL AND finished_at IS NULL
"""


async def patterns_of(snapshot: Snapshot, run_id: str, due: Sequence[Row]) -> list[tuple[str, ...]]:
    """Return the distinct `reuse.paths` lists of a run's unfinished tasks.

    A list that reads matrix values, such as `src/{{ .matrix.app }}/**`, is returned once for each matrix job in `due`,
    with that job's values filled in.
    """
    planned = [tuple(json.loads(paths)) for (paths,) in await snapshot.rows(_PATTERNS, (run_id,))]
    found = [paths for paths in planned if not has_matrix_values(paths)]
    for row in due:
        if row["matrix"]:
            job_paths = json.loads(row["paths"])
            job_values = texts_of(loads(row["matrix"]))
            found.append(tuple(pattern_for_job(pattern, job_values) for pattern in job_paths))
    return list(dict.fromkeys(found))


async def owners_in(snapshot: Snapshot, run_id: str, due: Sequence[Row]) -> dict[int, CacheOwner]:
    """Return the `CacheOwner` of each task in `due`, keyed by task position.

    Tasks with the same owner share their caches. The owner also limits whose results a task may reuse, because a cache
    can influence a task's result.
    """
    [row] = await snapshot.rows(OWNER_OF_TASK, (run_id, due[0]["position"]))
    # Only two columns of `OWNER_OF_TASK` depend on the task rather than its run: the spec and the approver. A task with
    # `reuse` has no approver. So one query is enough: put each task's spec into the row of the first task.
    spec_column = 5  # the index of the task's spec in a row of `OWNER_OF_TASK`
    before_spec = row[:spec_column]
    after_spec = row[spec_column + 1 :]
    specs = {one["spec"] for one in due}
    by_spec = {spec: cache_owner((*before_spec, spec, *after_spec)) for spec in specs}
    return {one["position"]: by_spec[one["spec"]] for one in due}


# Selects each requested secret's name, version string and rule. ?1 is the project, ?2 a JSON list of secret names, and
# ?3 and ?4 are the task's run id and position. `asked.value` is one of the names.
_SECRETS: Final = f"""
SELECT asked.value, version || ' ' || value_index, rule FROM {values_for_task("?1", "?2", "?3", "?4")}
"""


async def secrets(
    snapshot: Snapshot, project: str, names: Iterable[str], run_id: str = "", position: int = 0
) -> dict[str, tuple[str, str]]:
    """Map the name of each secret in `names` to (version string, access restrictions as JSON).

    If a secret has several values, the one for the task at `run_id` and `position` is described. The defaults name no
    task, and so select the first value.

    The version string changes whenever the secret's value or restrictions change. Result reuse can thus detect a
    changed secret without reading its value.
    """
    rows = await snapshot.rows(_SECRETS, (project, json.dumps(list(names)), run_id, position))
    return {name: (version, rule) for name, version, rule in rows}


# --- finding an earlier result -------------------------------------------------------------------------------------


async def result(snapshot: Snapshot, run_id: str, key: str, now_ms: int) -> tuple[str, str, Row] | None:
    """Find the newest earlier result that the run `run_id` may reuse instead of running a task.

    `key` is the task's reuse key, which the earlier task must share. Return (id of the earlier run, title of the
    earlier run, row with details of the earlier task), or None if there is no such result.
    """
    found = await snapshot.row(REUSABLE, (run_id, key, now_ms))
    return None if found is None else await with_source(snapshot, found)


# A run of the default branch may reuse a pull request's result, provided that the pull request has been merged. This
# selects the candidates, without checking for the merge: the source's run id, the task's position, and the source's
# title, ref and commit. ?1 is the reader's run id, ?2 the reuse key and ?3 the current time.
_RESULTS_IF_MERGED: Final = f"""
SELECT result.run_id, result.position, source.name || '#' || source.number, source.git_ref, source.git_commit
{IF_MERGED_RESULTS} ORDER BY result.until DESC, result.ref LIMIT 20
"""


async def results_if_merged(snapshot: Snapshot, run_id: str, key: str, now_ms: int) -> list[Row]:
    """List the newest results of other refs that a run of the default branch may accept if they were merged."""
    return await snapshot.rows(_RESULTS_IF_MERGED, (run_id, key, now_ms))


# The images, runtime, agent and artifacts of the task that produced a result. ?1 is its run id and ?2 its position.
_SOURCE_TASK: Final = """
SELECT task_key.images, attempt.runtime, attempt.agent_id, agent.info,
  (SELECT json_group_array(bundle) FROM artifact WHERE run_id = ?1 AND position = ?2) AS bundles
FROM task_key JOIN task USING (run_id, position) JOIN attempt ON attempt.id = task.attempt_id
LEFT JOIN agent ON agent.id = attempt.agent_id WHERE task_key.run_id = ?1 AND task_key.position = ?2
"""


async def with_source(snapshot: Snapshot, found: Row) -> tuple[str, str, Row] | None:
    """Complete a row of `results_if_merged` to the form that `result` returns, unless its run was removed."""
    run_id, position, title, *_ = found
    details = await snapshot.of_runs([run_id])  # the run's details may have been compacted
    source = await details.row(_SOURCE_TASK, (run_id, position))
    return None if source is None else (run_id, title, source)


# --- explaining a miss ---------------------------------------------------------------------------------------------

# The latest miss with the key ?1; only a miss has a `reason`. If ?2 is true, remote runs are skipped. Only the 20
# latest misses are looked at, so that many remote runs of the same files cannot make the query slow. `decided` is the
# Raft log index of the miss.
_LAST_MISS: Final = f"""
SELECT miss.run_id, miss.position FROM (
  SELECT run_id, position, decided FROM task_key INDEXED BY task_key_missed
  WHERE key = ?1 AND reason != '' ORDER BY decided DESC LIMIT 20
) AS miss CROSS JOIN run ON run.id = miss.run_id WHERE NOT (?2 AND {IS_REMOTE}) ORDER BY miss.decided DESC LIMIT 1
"""
# Describes how a task ended, given its run id and position. `is_debugged` is true if somebody had a debug shell in the
# run, or if the task was paused on a failure (a `hold`, which is unrelated to `IS_HELD`). `until` is when its stored
# result expires, or NULL if it has none. Rows of `task_result` with an empty key belong to the `paths` filters.
_OUTCOME_OF_TASK: Final = f"""
SELECT run.id AS run_id, {HAS_FAILED_STEP} AS has_failed_step,
  EXISTS (SELECT 1 FROM attempt WHERE (attempt.run_id, attempt.position) = (task.run_id, task.position)
          AND attempt.state = 'failed') AS has_failed_attempt,
  run.name || '#' || run.number AS title, task.state, run.is_untrusted, run.git_ref,
  run.debugged IS NOT NULL
    OR EXISTS (SELECT 1 FROM hold WHERE hold.run_id = run.id AND hold.task = task.name) AS is_debugged,
  (SELECT until FROM task_result WHERE run_id = run.id AND task = task.name AND key != '') AS until
FROM task CROSS JOIN run ON run.id = task.run_id WHERE task.run_id = ? AND task.position = ?
"""


async def last_with_key(snapshot: Snapshot, key: str, *, hides_remote: bool) -> Row | None:
    """Return the latest task with this reuse `key` that ran because no earlier result was reusable.

    Tasks with the same reuse key can share a result. Return None if there is no such task.
    """
    miss = await snapshot.row(_LAST_MISS, (key, hides_remote))
    if miss is None:
        return None
    details = await snapshot.of_runs([miss["run_id"]])
    return await details.row(_OUTCOME_OF_TASK, (miss["run_id"], miss["position"]))


# The newest result of the task named ?2 on the ref ?3 that the run ?1 may read. `result.file` is the pipeline.
_LAST_RESULT: Final = f"""
SELECT source.name || '#' || source.number AS title, source.git_commit, task_key.inputs
FROM run AS reader CROSS JOIN task_result AS result INDEXED BY task_result_by_age
CROSS JOIN run AS source ON source.id = result.run_id
CROSS JOIN task_key ON task_key.run_id = result.run_id AND task_key.position = result.position
WHERE reader.id = ?1 AND result.file = {home_pipeline_sql("reader")} AND result.task = ?2 AND result.ref = ?3
AND {IS_READABLE}
ORDER BY result.until DESC LIMIT 1
"""


async def last_result(snapshot: Snapshot, run_id: str, task: str, refs: Iterable[str]) -> Row | None:
    """Return the latest result that was stored for reuse by a task, even if the task's inputs have changed.

    The result's reuse key is not compared with the task's current key. The Git refs in `refs` are tried in order.
    Return None if no ref has a result.
    """
    for ref in refs:
        row = await snapshot.row(_LAST_RESULT, (run_id, task, ref))
        if row is not None:
            return row
    return None


# --- reporting hits and misses -------------------------------------------------------------------------------------

#: SQL expression: the duration in milliseconds of the task whose result `task` reuses, or NULL if it is not a hit.
#: `kept_from` and `kept_position` identify that task.
SAVED_MS: Final = """
(SELECT attempt.finished_at - attempt.started_at FROM task AS ran JOIN attempt ON attempt.id = ran.attempt_id
 WHERE task.reuse_state = 'hit' AND ran.run_id = task.kept_from AND ran.position = task.kept_position)
"""
# The hit or miss of each task in a run.
_HITS_AND_MISSES: Final = f"""
SELECT position, reuse_state, task_key.reason, {SAVED_MS} AS saved_ms
FROM task_key JOIN task USING (run_id, position) WHERE run_id = ?
"""


@reads_details
async def of_run(snapshot: Snapshot, run_id: str) -> dict[int, TaskReuse]:
    """Report which tasks of a run reused an earlier result instead of running, keyed by task position.

    Only tasks with the `reuse` setting are included. Each entry also has the reason for a miss, and the time that a hit
    saved, which is None for a miss.
    """
    found: dict[int, TaskReuse] = {}
    for position, state, reason, saved_ms in await snapshot.rows(_HITS_AND_MISSES, (run_id,)):
        saved_s = max(0, saved_ms) / 1000 if saved_ms else saved_ms  # None and 0 stay as they are
        found[position] = {"is_hit": state == "hit", "reason": reason, "saved_s": saved_s}
    return found
