"""Queries for the metadata of run logs: which attempts they belong to, their sizes, and whether they are archived or
deleted.

A task may take its result from an earlier run, through a retry or through `reuse`. Its `kept_from` then names that run,
which has the logs. `ORIGINAL_TASK` is the run and position of the task that really ran.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from sqlite3 import Row
from typing import Final, NamedTuple

from pistage.core.machine.repository_runs import IS_REMOTE
from pistage.core.machine.runs.matrix import MATRIX_NAME, ORIGINAL_TASK
from pistage.core.plans.calls import calls_around
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.call_queries import WITH_MEMBERS, callers_in
from pistage.master.state.queries.history_queries import reads_details


@reads_details
async def output_sources(snapshot: Snapshot, run_id: str, task: str | None = None) -> list[str]:
    """Return the ids of the runs whose logs together make up the displayed logs of the run `run_id`.

    The order is as follows. If the run is a retry, the earlier runs from which it took finished tasks come first. Next
    is the run itself. Last are the runs that supplied task results through the `reuse` setting.

    The last group is added only after the run, or the given `task`, has finished. Before that, the run's own logs still
    grow, which would shift the offsets at which clients resume reading.
    """
    rows = await snapshot.rows(_SOURCES, (run_id,))
    retried = [source for source, first_reuse in rows if first_reuse is None]
    reused = [source for source, first_reuse in rows if first_reuse is not None]
    if reused and await snapshot.row(_ENDED, (run_id, task)) is not None:
        return [*retried, run_id, *reused]
    return [*retried, run_id]


# Selects the earlier runs that supplied tasks to a run. `task_key` has the leader's decisions for tasks with `reuse`,
# and `decided` is a decision's Raft log index. The minimum is therefore the first reuse of the earlier run's results.
# It is NULL if that run's tasks were only carried over by a retry, which needs no decision.
_SOURCES: Final = """
SELECT kept_from, MIN(task_key.decided) AS decided FROM task LEFT JOIN task_key USING (run_id, position)
WHERE run_id = ? AND kept_from IS NOT NULL GROUP BY kept_from ORDER BY decided, kept_from
"""
# Selects the position of the task named ?2 in the run ?1, but only if that task has finished.
_IF_FINISHED: Final = "SELECT position FROM task WHERE run_id = ?1 AND name = ?2 AND finished_at IS NOT NULL"
# Answers whether `output_sources` adds the runs with reused results. ?1 is the run's id, and ?2 a task's name or NULL.
# A row is selected if the run has finished. It is also selected if the task has finished and has logs in such a run,
# because one of these has reused a result (`reuse_state = 'hit'`):
# - the task itself or, if it calls another pipeline, one of the called tasks (`WITH_MEMBERS` gives their positions);
# - one of the task's matrix jobs, whose `leg_of` is the task's position.
_ENDED: Final = f"""
SELECT 1 FROM run WHERE id = ?1 AND (finished_at IS NOT NULL OR EXISTS (
  SELECT 1 FROM task WHERE run_id = ?1 AND reuse_state = 'hit'
  AND (position IN {WITH_MEMBERS.format(_IF_FINISHED)} OR leg_of IN ({_IF_FINISHED}))))
"""


class AttemptOrigin(NamedTuple):
    """Identifies an attempt by its task and attempt number, and by the matrix and the calls around the task."""

    task: str
    number: int
    matrix: str | None = None
    calls: tuple[str, ...] = ()

    def is_of(self, task: str | None) -> bool:
        """Return whether this attempt belongs to the task named `task`, for filtering logs by task.

        The name of a matrix or call matches the attempts of all tasks within it, and None matches every attempt.
        """
        return task is None or task in {self.task, self.matrix, *self.calls}


@reads_details
async def attempts_with_output(snapshot: Snapshot, run_id: str) -> dict[str, AttemptOrigin]:
    """Return the task name and attempt number of each attempt in a run's logs, keyed by attempt id.

    If the run is a retry that took some task results from an earlier run, the earlier attempts of those tasks are
    included.
    """
    rows = await snapshot.rows(_ATTEMPTS_WITH_OUTPUT, (run_id,))
    callers = await callers_in(snapshot, run_id) if any(row["call_of"] is not None for row in rows) else {}
    return {
        attempt_id: AttemptOrigin(task, number, matrix, tuple(calls_around(task, callers)))
        for attempt_id, task, number, matrix, _call_of in rows
    }


_ATTEMPTS_WITH_OUTPUT = f"""
SELECT attempt.id, task.name, attempt.number, {MATRIX_NAME}, task.call_of
FROM task JOIN attempt ON (attempt.run_id, attempt.position) = {ORIGINAL_TASK}
WHERE task.run_id = ?
"""


async def output_dropped(snapshot: Snapshot, run_ids: Sequence[str]) -> dict[str, tuple[int, str]]:
    """Map the id of each given run whose logs were deleted to the time and reason of the deletion.

    The time is in milliseconds UTC. Runs that were themselves deleted are included.
    """
    ids = json.dumps(list(run_ids))
    return {row["id"]: (row["at"], row["reason"]) for row in await snapshot.rows(DROPPED, (ids, ids))}


#: Both parameters are the same JSON list of run ids: once for runs that exist, and once for runs that were deleted.
DROPPED = """
SELECT run.id, run.output_dropped_at AS at, run.output_dropped_reason AS reason
FROM json_each(?) AS asked JOIN run ON run.id = asked.value WHERE run.output_dropped_at IS NOT NULL
UNION ALL
SELECT removed_run.id, removed_run.at, removed_run.reason
FROM json_each(?) AS asked JOIN removed_run ON removed_run.id = asked.value
"""


@reads_details
async def ended_steps(snapshot: Snapshot, run_id: str) -> list[Row]:
    """Return a run's finished steps with the sizes of their logs. The result is empty if the run's logs were deleted.

    Each row is (attempt id, step id, stdout bytes, missing stdout bytes, stderr bytes, missing stderr bytes, finish
    time).
    """
    return await snapshot.rows(_FINISHED_STEPS, (run_id,))


@reads_details
async def kept_tasks(snapshot: Snapshot, run_id: str, kept_from: str) -> list[Row]:
    """Return the tasks that the retry `run_id` skipped by taking their results from an earlier run.

    `kept_from` is the id of the earlier run. Each row includes the task's last attempt in the earlier run.
    """
    return await snapshot.rows(_KEPT_TASKS, (run_id, kept_from))


_FINISHED_STEPS: Final = """
SELECT step.attempt_id, step.id, step.stdout_bytes, COALESCE(step.stdout_missing, 0), step.stderr_bytes,
  COALESCE(step.stderr_missing, 0), step.finished_at
FROM run JOIN attempt ON attempt.run_id = run.id JOIN step ON step.attempt_id = attempt.id
WHERE run.id = ? AND run.output_dropped_at IS NULL AND step.finished_at IS NOT NULL ORDER BY step.attempt_id, step.id
"""
_KEPT_TASKS: Final = f"""
SELECT task.name, {MATRIX_NAME} AS leg_of, (
  SELECT attempt.id FROM attempt WHERE (attempt.run_id, attempt.position) = {ORIGINAL_TASK}
  ORDER BY attempt.number DESC LIMIT 1) AS attempt_id
FROM task WHERE task.run_id = ? AND task.kept_from = ? ORDER BY task.position
"""


async def runs_to_search(
    snapshot: Snapshot,
    project: str,
    *,
    state: str | None,
    name: str | None,
    before: str,
    since: int,
    until: int,
    count: int,
    hides_remote: bool = False,
) -> list[Row]:
    """Return the newest runs with logs that were active between `since` and `until`, with ids below `before`.

    A filter that is None matches everything. `hides_remote` leaves out the runs of a user's uploaded working tree
    (`pistage run --remote`).
    """
    requested = {"project": project, "state": state, "name": name}
    filters = {column: value for column, value in requested.items() if value is not None}
    conditions = [f"{column} = ?" for column in filters]
    if hides_remote:
        conditions.append(f"NOT {IS_REMOTE}")
    sql = _TO_SEARCH.format(" AND ".join(conditions))
    return await snapshot.rows(sql, (*filters.values(), before, until, since, count))


# `{}` takes the filters. A run was active in the period if it was created before `until` and did not finish before
# `since`, so the parameters come in that order.
_TO_SEARCH: Final = """
SELECT id, name, number FROM run
WHERE {} AND id < ? AND started_at IS NOT NULL AND output_dropped_at IS NULL
  AND created_at < ? AND (finished_at IS NULL OR finished_at >= ?)
ORDER BY id DESC LIMIT ?
"""


async def ended_among(snapshot: Snapshot, attempt_ids: Sequence[str]) -> list[str]:
    """Return the ids of the given attempts that have finished."""
    return [attempt_id for (attempt_id,) in await snapshot.rows(_ENDED_AMONG, (json.dumps(attempt_ids),))]


async def end_of_probing_run(snapshot: Snapshot, run_id: str) -> int | None:
    """Return when a run finished, if it has the logs of deleted probes. Return None for any other or unfinished run.

    A probe is one attempt of a task that polls for a condition. Old probes are deleted from the state, but their logs
    remain.
    """
    sql = "SELECT finished_at FROM run WHERE id = ? AND probe_log_bytes IS NOT NULL AND output_dropped_at IS NULL"
    row = await snapshot.row(sql, (run_id,))
    return None if row is None else row["finished_at"]


async def reported_streams(snapshot: Snapshot, attempt_ids: Sequence[str]) -> list[Row]:
    """Return the size and digest of each step's log streams, for the given attempts that have finished and still have
    their logs.
    """
    return await snapshot.rows(_REPORTED, (json.dumps(list(attempt_ids)),))


@reads_details
async def attempts_with_logs(snapshot: Snapshot, run_id: str) -> set[str]:
    """Return the ids of a run's attempts for which the agent reported any log output."""
    return {attempt_id for (attempt_id,) in await snapshot.rows(_PRINTED, (run_id,))}


async def archivable(snapshot: Snapshot, run_ids: Sequence[str]) -> list[Row]:
    """Select from `run_ids` the runs whose logs can be archived: those that have finished and still have their logs.

    Each row has the run's id, finish time, archive URL and archive location. The last two are "" if the run is not
    archived yet.
    """
    return await snapshot.rows(_ARCHIVABLE, (json.dumps(run_ids),))


async def archived(snapshot: Snapshot, after: str, count: int, *, is_dropped: bool) -> list[Row]:
    """Return a page of archived runs, ordered by id.

    If `is_dropped` is true, return only runs whose logs were deleted. Otherwise return only runs whose logs are
    retained.
    """
    return await snapshot.rows(_ARCHIVED, (is_dropped, after, count))


async def has_archived(snapshot: Snapshot) -> bool:
    """Return whether any run is archived."""
    return await snapshot.row("SELECT 1 FROM archived LIMIT 1") is not None


_ENDED_AMONG = """
SELECT attempt.id FROM json_each(?) AS asked
JOIN attempt ON attempt.id = asked.value AND attempt.state NOT IN ('queued', 'running')
"""
_REPORTED = """
SELECT attempt.id, attempt.run_id, attempt.finished_at, step.id AS step,
  step.stdout_bytes, step.stdout_sha256, step.stderr_bytes, step.stderr_sha256
FROM json_each(?) AS asked
JOIN attempt ON attempt.id = asked.value AND attempt.state NOT IN ('queued', 'running')
JOIN run ON run.id = attempt.run_id AND run.output_dropped_at IS NULL
LEFT JOIN step ON step.attempt_id = attempt.id
ORDER BY attempt.id, step.id
"""
# A stream's size includes its missing bytes, so a stream whose bytes are all missing does not count.
_PRINTED: Final = """
SELECT DISTINCT attempt.id FROM attempt JOIN step ON step.attempt_id = attempt.id
WHERE attempt.run_id = ? AND (
  step.stdout_bytes > COALESCE(step.stdout_missing, 0) OR step.stderr_bytes > COALESCE(step.stderr_missing, 0))
"""
_ARCHIVABLE: Final = """
SELECT run.id, run.finished_at, COALESCE(archived.url, '') AS url, COALESCE(archived.place, '') AS place
FROM json_each(?) AS asked JOIN run ON run.id = asked.value LEFT JOIN archived ON archived.run_id = run.id
WHERE run.finished_at IS NOT NULL AND run.output_dropped_at IS NULL ORDER BY run.id
"""
# The expression in parentheses is true if the run or its logs were deleted. It must equal the parameter `is_dropped`.
_ARCHIVED: Final = """
SELECT archived.run_id, archived.url, archived.place FROM archived LEFT JOIN run ON run.id = archived.run_id
WHERE (run.id IS NULL OR run.output_dropped_at IS NOT NULL) = ? AND archived.run_id > ? ORDER BY archived.run_id LIMIT ?
"""
