"""Records the last success of each task with `paths` or `reuse`, so that the leader can detect stale file patterns.

A pattern is stale if it matched files in that run and matches none now, for example because a directory has moved. The
record outlives its run, so that neither retention nor a series of failures can hide this.

A row of the table `last_pass` says, for example: on refs/heads/main of this repository, the task `test` of the pipeline
.pistage/ci.yaml last passed in this run, and of its `reuse.paths`, the pattern `src` matched files. The column `key` is
the pipeline key that has the patterns: `paths` or `reuse.paths`. The task "" stands for `paths` on the whole file.
"""

from __future__ import annotations

import sqlite3
from typing import Final

from pistage.core import limits
from pistage.core.machine import earlier_results
from pistage.core.machine.outcome import TaskKey, Transaction
from pistage.core.machine.repository_runs import IS_REMOTE

#: A pseudo-ref for the latest success of a trusted run on any ref. Its record outlives a closed pull request.
ANY_REF: Final = "*"
#: SQL expression: the name under which the passes of a task with `reuse` are recorded. Matrix jobs normally share the
#: name of their matrix. If the patterns contain a template (`{{`), they differ between jobs, so each job uses its own.
REUSE_NAME: Final = "IIF(instr(json_extract(planned.spec, '$.reuse.paths'), '{{'), task.name, planned.name)"


def record(tx: Transaction, task: TaskKey) -> None:
    """Record that a task has just passed, as the baseline for detecting stale file patterns.

    Reusing an earlier result counts as passing. Only tasks that run on a commit or in a local run are recorded.
    """
    recorded = tx.db.execute(_RECORD_PATHS, task.id).rowcount
    recorded += tx.db.execute(_RECORD_REUSE, task.id).rowcount
    if recorded:
        tx.db.execute(_COPY_TO_ANY_REF, task.id)


def trim(tx: Transaction, matrix: TaskKey) -> None:
    """Delete the oldest records of a matrix's jobs, if there are far more than one run can have."""
    own_ref = None  # in `_DELETE_OLDEST_JOBS`, NULL selects the ref of the run
    tx.db.executemany(_DELETE_OLDEST_JOBS, [(matrix.run_id, matrix.position, ref) for ref in (own_ref, ANY_REF)])


def replace_earlier_results(db: sqlite3.Connection) -> None:
    """Upgrade the task results that earlier releases stored, deleting those that later runs could reuse.

    Before the deletion, the last successful run of each task is recorded.

    The old results are unsafe to reuse for two reasons. The task may have had a failed attempt. Also, a later failure
    could not find and invalidate these results, because they lack the lookup key `files_key`.
    """
    for statement in earlier_results.UPGRADE:
        db.execute(statement)


# --- Parts of the statements ---

_INSERT: Final = "INSERT INTO last_pass (project, repository_id, ref, pipeline, task, key, run_id, commit_id, patterns)"
# An existing record is replaced only by that of a newer run. Run ids sort by time.
_REPLACE_IF_NEWER: Final = """
ON CONFLICT (repository_id, ref, project, pipeline, task, key) DO UPDATE
SET run_id = excluded.run_id, commit_id = excluded.commit_id, patterns = excluded.patterns
WHERE excluded.run_id > last_pass.run_id
"""
# Where the records of `run` belong. A run of a local working tree has no repository and no ref, and goes by its name.
_REPOSITORY: Final = "COALESCE(run.repository_id, '')"
_REF: Final = "IIF(run.repository_id IS NULL, '', run.git_ref)"
_PIPELINE: Final = "IIF(run.repository_id IS NULL, run.name, run.git_file)"
# `planned` is the task as the pipeline file declares it: the matrix (`leg_of`) of a matrix job, or else `task` itself.
_TASK_WITH_RUN: Final = """
task JOIN run ON run.id = task.run_id
JOIN task AS planned ON planned.run_id = task.run_id AND planned.position = COALESCE(task.leg_of, task.position)
"""
# The run's branch, tag or pull request must still exist. The table `head` has the latest commit of each. A retry must
# also be for that commit, so that a retry of an older commit does not replace the record of a newer one.
_HEAD_OF_REF: Final = "head WHERE head.repository_id = run.repository_id AND head.ref = run.git_ref"
_IS_CURRENT: Final = f"""
EXISTS (SELECT 1 FROM {_HEAD_OF_REF})
AND (run.retry_of IS NULL OR run.git_commit = (SELECT commit_id FROM {_HEAD_OF_REF}))
"""

# --- The statements of `record`, whose parameters are the run id and the position of the task that has passed ---

# A `paths` filter has a row in `task_result` with the key ''. The join finds at most two: that of the task, and that of
# the whole file. The plan's `fingerprints` describe each filter, and `selecting` has its patterns that match files.
# `paths` is checked only for pushes and pull requests.
_RECORD_PATHS: Final = f"""
{_INSERT}
SELECT run.project, {_REPOSITORY}, {_REF}, {_PIPELINE}, result.task, 'paths', run.id, run.git_commit,
  COALESCE((SELECT json_extract(value, '$.selecting') FROM json_each(run.plan, '$.fingerprints')
            WHERE json_extract(value, '$.task') = result.task), '[]')
FROM {_TASK_WITH_RUN}
JOIN task_result AS result
  ON (result.repository_id, result.ref, result.file, result.key) = (run.repository_id, run.git_ref, run.git_file, '')
  AND result.task IN (planned.name, '')
WHERE task.run_id = ? AND task.position = ? AND run.git_event IN ('push', 'pull_request') AND {_IS_CURRENT}
{_REPLACE_IF_NEWER}
"""
# Only a task with `reuse` has a row in `task_key`, whose `patterns` are those of `reuse.paths` that match files.
# Nothing is recorded for a manual run, a run without a Git context (its `git_event` is NULL), a remote run of a user's
# working tree, or a local run without such patterns.
_RECORD_REUSE: Final = f"""
{_INSERT}
SELECT run.project, {_REPOSITORY}, {_REF}, {_PIPELINE}, {REUSE_NAME}, 'reuse.paths', run.id, run.git_commit,
  task_key.patterns
FROM {_TASK_WITH_RUN}
JOIN task_key ON task_key.run_id = task.run_id AND task_key.position = task.position
WHERE task.run_id = ? AND task.position = ? AND run.git_event != 'manual' AND NOT {IS_REMOTE}
  AND IIF(run.repository_id IS NULL, task_key.patterns != '[]', {_IS_CURRENT})
{_REPLACE_IF_NEWER}
"""
# Copies the records that the two statements above have written, if the run is trusted (`is_untrusted` is NULL).
_COPY_TO_ANY_REF: Final = f"""
{_INSERT}
SELECT pass.project, pass.repository_id, '{ANY_REF}', pass.pipeline, pass.task, pass.key, run.id, pass.commit_id,
  pass.patterns
FROM {_TASK_WITH_RUN}
JOIN last_pass AS pass
  ON (pass.repository_id, pass.ref, pass.project, pass.pipeline)
   = (run.repository_id, run.git_ref, run.project, run.git_file)
  AND pass.task IN (planned.name, task.name, '')
WHERE task.run_id = ? AND task.position = ? AND pass.run_id = run.id AND run.is_untrusted IS NULL
{_REPLACE_IF_NEWER}
"""

# --- The statement of `trim`, whose parameters are the run id and the position of a matrix, and a ref ---

# The jobs of a dynamic matrix may have new names in every run, so only the newest records of a matrix are kept.
_JOB_RECORDS_MAX: Final = 2 * limits.LEGS_MAX
# The jobs of the matrix `test` have names that start with "test:". In sort order, `;` is the next character after `:`.
_IS_JOB_OF_MATRIX: Final = "pass.task > task.name || ':' AND pass.task < task.name || ';'"
# `CROSS JOIN` makes SQLite read `task` and `run` first. `LIMIT -1 OFFSET n` selects all rows after the first n.
_DELETE_OLDEST_JOBS: Final = f"""
DELETE FROM last_pass WHERE (repository_id, ref, project, pipeline, task, key) IN (
  SELECT pass.repository_id, pass.ref, pass.project, pass.pipeline, pass.task, pass.key
  FROM task JOIN run ON run.id = task.run_id CROSS JOIN last_pass AS pass
  WHERE task.run_id = ?1 AND task.position = ?2 AND pass.repository_id = {_REPOSITORY}
    AND pass.ref = COALESCE(?3, {_REF}) AND pass.project = run.project AND pass.pipeline = {_PIPELINE}
    AND {_IS_JOB_OF_MATRIX}
  ORDER BY pass.run_id DESC, pass.task, pass.key LIMIT -1 OFFSET {_JOB_RECORDS_MAX})
"""
