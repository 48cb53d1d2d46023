"""Stores what `split` learns from runs: the durations of files, partitions, and the files that a retry must repeat.

Durations and partitions only affect which job gets a file, never whether it runs.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Final

from pistage.core import codec, limits
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.runs.matrix import SPEC
from pistage.core.plans.git import BRANCHES
from pistage.core.plans.plan import Task
from pistage.core.plans.resolved_tasks import with_runtime_values
from pistage.core.plans.splits import UNMEASURED, Rerun, ShareReport
from pistage.core.splitting.partition import timing_key
from pistage.value import replace

#: SQL expression: the columns of `split_timing` that identify the pipeline of `run`.
PIPELINE: Final = "COALESCE(run.repository_id, ''), run.project, IIF(run.repository_id IS NULL, run.name, run.git_file)"
#: Selects the durations and the fingerprints for a pipeline and the title of a share.
TIMES: Final = """
SELECT times_ms, fingerprints FROM split_timing WHERE (repository_id, project, pipeline, title) = (?, ?, ?, ?)
"""
_JOB: Final = f"""
SELECT task.run_id, task.position, {SPEC}, task_values.late,
  run.is_untrusted IS NULL AND run.debugged IS NULL AND (run.repository_id IS NULL
  OR run.git_ref = (SELECT '{BRANCHES}' || default_branch FROM repository WHERE id = run.repository_id)), {PIPELINE}
FROM attempt JOIN task USING (run_id, position) JOIN task_values USING (run_id, position)
JOIN run ON run.id = task.run_id WHERE attempt.id = ?
"""
_SET_RERUN: Final = "UPDATE task_values SET rerun = ? WHERE run_id = ? AND position = ?"
_PUT_TIMES: Final = """
INSERT OR REPLACE INTO split_timing (repository_id, project, pipeline, title, times_ms, fingerprints, at)
VALUES (?, ?, ?, ?, ?, ?, ?)
"""
_PUT_PARTITION: Final = """
INSERT OR REPLACE INTO split_partition (key, numbers, at) SELECT ?, ?, ? FROM run WHERE id = ? AND is_untrusted IS NULL
"""
# What a user did in a debug shell must not count in a run that has no mark of it.
_COPY_RERUNS: Final = """
UPDATE task_values SET rerun = (
  SELECT rerun FROM task_values AS earlier WHERE earlier.run_id = :source AND earlier.position = task_values.position)
WHERE run_id = :run_id AND (SELECT debugged IS NULL FROM run WHERE id = :source)
"""
_UNUSED_MS: Final = 1000 * limits.SPLIT_UNUSED_S


def note_report(tx: Transaction, attempt_id: str, report: ShareReport) -> None:
    """Record what the job's next attempt must run, and what a trusted run of the default branch has found."""
    if (row := tx.db.execute(_JOB, (attempt_id,)).fetchone()) is None:
        return
    run_id, position, spec, late, is_measuring, *pipeline = row
    task: Task | None = codec.from_json_or_none(Task, spec)
    split = with_runtime_values(task, json.loads(late)).split if task else None
    if split is None or split.share is None:
        return
    keys, task_key = [timing_key(unit) for unit in split.share.files], (*pipeline, split.share.title)
    times_ms, fingerprints = map(json.loads, tx.db.execute(TIMES, task_key).fetchone() or ("{}", "{}"))
    rerun = _with_unfinished(report, [fingerprints.get(key) for key in keys])
    tx.db.execute(_SET_RERUN, (rerun and codec.to_json(Rerun, rerun), run_id, position))
    measured = {key: time_ms for key, time_ms in zip(keys, report.times_ms, strict=False) if time_ms != UNMEASURED}
    if is_measuring and measured:
        passed = {key: one for key, one in zip(keys, report.fingerprints, strict=False) if one and not report.rerun}
        tx.db.execute(_PUT_TIMES, (*task_key, _renewed(times_ms, measured), _renewed(fingerprints, passed), tx.at))
        tx.db.execute("DELETE FROM split_timing WHERE at < ?", (tx.at - _UNUSED_MS,))


def _with_unfinished(report: ShareReport, passed: Sequence[str | None]) -> Rerun | None:
    """Add the files that may be half done to those that have failed. `passed` has their fingerprints at the last pass.

    A runner may stop at a failure, and no report shows that. A file therefore counts as finished only if it has the
    same content and the same reported tests as in an attempt without any failure.
    """
    if report.rerun is None or len(report.fingerprints) != len(passed):
        return None
    unfinished = (at for at, one in enumerate(report.fingerprints) if one and one != passed[at])
    return replace(report.rerun, failed=tuple(sorted({*report.rerun.failed, *unfinished})))


def _renewed(old: Mapping[str, object], new: Mapping[str, object]) -> str:
    older = [one for one in old.items() if one[0] not in new]
    return json.dumps(dict([*older, *new.items()][-limits.SPLIT_FILES_MAX :]))  # removed files drop out


def note_partitions(tx: Transaction, run_id: str, partitions: Mapping[str, Sequence[int]]) -> None:
    """Record how a trusted run has divided the files of a task with `reuse`, so that later runs can do the same."""
    for key in sorted(partitions):
        tx.db.execute(_PUT_PARTITION, (key, json.dumps(partitions[key]), tx.at, run_id))
        tx.db.execute("DELETE FROM split_partition WHERE at < ?", (tx.at - _UNUSED_MS,))


def copy_reruns(tx: Transaction, run_id: str, source_id: str) -> None:
    """Let the jobs that a retry has copied continue with the files that failed in the run `source_id`."""
    tx.db.execute(_COPY_RERUNS, {"run_id": run_id, "source": source_id})
