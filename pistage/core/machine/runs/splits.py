"""Stores what `split` learns from runs: the durations of files, and partitions.

A task with `split` divides its test files among several jobs, so that the jobs take about equally long. A partition
assigns each file to a job, and a share is the files of one job. Durations and partitions only affect which job gets a
file, never whether it runs.

The column `rerun` holds what a job's next attempt must run. Only masters of version 0.5.0 read it. Newer masters still
write it, so that all masters have the same state.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from pistage.core import codec, limits
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.repository_runs import home_repository_sql
from pistage.core.machine.runs.matrix import SPEC
from pistage.core.plans.git import BRANCHES
from pistage.core.plans.plan import Task
from pistage.core.plans.resolved_tasks import with_runtime_values
from pistage.core.plans.splits import UNMEASURED, Rerun, ShareReport
from pistage.core.splitting.partition import timing_key

#: SQL: the three values that identify the pipeline of `run` in `split_timing`. They are the repository's id (or ''),
#: the project, and the pipeline's file in that repository (or its name, if it has no repository).
PIPELINE: Final = f"""
COALESCE({home_repository_sql()}, ''), run.project, IIF({home_repository_sql()} IS NULL, run.name, run.git_file)
"""
#: Selects the durations for a pipeline and the title of a share.
TIMES: Final = "SELECT times_ms FROM split_timing WHERE (repository_id, project, pipeline, title) = (?, ?, ?, ?)"
# SQL: whether the durations that `run` has measured are worth storing. It must be trusted and not debugged (both
# columns store false as NULL), and either have no repository or be of the default branch.
_ARE_TIMES_RELIABLE: Final = f"""run.is_untrusted IS NULL AND run.debugged IS NULL AND (run.repository_id IS NULL
  OR run.git_ref = (SELECT '{BRANCHES}' || default_branch FROM repository WHERE id = run.repository_id))"""
# Selects the `_Job` of an attempt.
_JOB: Final = f"""
SELECT task.run_id, task.position, {SPEC}, task_values.late,
  {_ARE_TIMES_RELIABLE}, {PIPELINE}
FROM attempt JOIN task USING (run_id, position) JOIN task_values USING (run_id, position)
JOIN run ON run.id = task.run_id WHERE attempt.id = ?
"""
_SET_RERUN: Final = "UPDATE task_values SET rerun = ? WHERE run_id = ? AND position = ?"
_PUT_TIMES: Final = """
INSERT OR REPLACE INTO split_timing (repository_id, project, pipeline, title, times_ms, at) VALUES (?, ?, ?, ?, ?, ?)
"""
# Stores a partition, unless the run is untrusted. The parameters are the key, the partition, the time and the run's id.
_PUT_PARTITION: Final = """
INSERT OR REPLACE INTO split_partition (key, numbers, at) SELECT ?, ?, ? FROM run WHERE id = ? AND is_untrusted IS NULL
"""
# Nothing is copied from a run that was debugged, because a user could have changed its results in the debug shell.
_COPY_RERUNS: Final = """
UPDATE task_values SET rerun = (
  SELECT rerun FROM task_values AS earlier WHERE earlier.run_id = :source AND earlier.position = task_values.position)
WHERE run_id = :run_id AND (SELECT debugged IS NULL FROM run WHERE id = :source)
"""
_UNUSED_MS: Final = 1000 * limits.SPLIT_UNUSED_S


def note_report(tx: Transaction, attempt_id: str, report: ShareReport) -> None:
    """Record what the job's next attempt must run, and the durations of a trusted run of the default branch."""
    if (row := tx.db.execute(_JOB, (attempt_id,)).fetchone()) is None:
        return
    job = _Job(*row)
    task: Task | None = codec.from_json_or_none(Task, job.task_json)
    split = with_runtime_values(task, json.loads(job.runtime_values_json)).split if task else None
    if split is None or split.share is None:
        return
    rerun = None if report.rerun is None else codec.to_json(Rerun, report.rerun)
    tx.db.execute(_SET_RERUN, (rerun, job.run_id, job.position))
    if not job.are_times_reliable:
        return
    file_times = zip(split.share.files, report.times_ms, strict=False)
    times_ms = {timing_key(file): time_ms for file, time_ms in file_times if time_ms != UNMEASURED}
    if times_ms:
        _store_times(tx, job, split.share.title, times_ms)


def note_partitions(tx: Transaction, run_id: str, partitions: Mapping[str, Sequence[int]]) -> None:
    """Record how a trusted run has divided the files of a task with `reuse`, so that later runs can do the same."""
    for key in sorted(partitions):
        tx.db.execute(_PUT_PARTITION, (key, json.dumps(partitions[key]), tx.at, run_id))
        tx.db.execute("DELETE FROM split_partition WHERE at < ?", (tx.at - _UNUSED_MS,))


def copy_reruns(tx: Transaction, run_id: str, source_id: str) -> None:
    """Let the jobs that a retry has copied continue with the files that failed in the run `source_id`."""
    tx.db.execute(_COPY_RERUNS, {"run_id": run_id, "source": source_id})


class _Job(NamedTuple):
    """A job of a task with `split`. The last three fields are those of `PIPELINE`."""

    run_id: str
    position: int
    task_json: str
    runtime_values_json: str  # the results of its runtime expressions
    are_times_reliable: bool | None
    repository_id: str
    project: str
    pipeline: str


def _store_times(tx: Transaction, job: _Job, share_title: str, times_ms: dict[str, int]) -> None:
    """Merge `times_ms` into the stored durations of a task. Past the limit, the oldest measurements are dropped."""
    key = (job.repository_id, job.project, job.pipeline, share_title)
    (stored_json,) = tx.db.execute(TIMES, key).fetchone() or ("{}",)
    older = [(file_key, time_ms) for file_key, time_ms in json.loads(stored_json).items() if file_key not in times_ms]
    latest = [*older, *times_ms.items()][-limits.SPLIT_FILES_MAX :]
    tx.db.execute(_PUT_TIMES, (*key, json.dumps(dict(latest)), tx.at))
    tx.db.execute("DELETE FROM split_timing WHERE at < ?", (tx.at - _UNUSED_MS,))
