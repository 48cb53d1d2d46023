"""Records the last successful run of each task with `paths` or `reuse`, so that the leader can detect stale file
patterns.

A pattern is stale if it matched files in that run and matches none now, for example because a directory has moved. The
record outlives its run, so that neither retention nor a series of failures can hide this.

A row of `last_pass` is identified by its repository, ref, project, pipeline, task and key:

- The key is the pipeline key that has the patterns: `paths` or `reuse.paths`.
- The task "" stands for a filter on the whole file (`paths` under `on`).
- A run of a local working tree has "" as its repository and ref, and the run's name as its pipeline.

The records are built from two other tables:

- `task_result` points to the runs whose results may let later runs skip a task. Its column `key` is unrelated to the
  key above: for `reuse` it is the digest of the task's inputs, and for `paths` it is ''. The row for `paths` is written
  when the run is created, so here it only shows that the task has such a filter.
- `task_key` has a row for each task with `reuse` in a run. Its `patterns` are those of `reuse.paths` that match files.

In the SQL, `planned` is the task as the pipeline file declares it. For a matrix job, that is the matrix task, whose
position is in the job's column `leg_of`. For any other task, it is the task itself. Plain `?` parameters are always the
run id and the position of the task that has passed, which together are its `TaskKey`.
"""

from __future__ import annotations

import sqlite3
from typing import Final

from pistage.core import limits
from pistage.core.machine.outcome import TaskKey, Transaction
from pistage.core.machine.repository_runs import IS_REMOTE

#: A pseudo-ref for the latest success of a trusted run on any ref. Its record outlives a closed pull request.
ANY_REF: Final = "*"
#: SQL expression: the name under which the passes of a task with `reuse` are recorded. Matrix jobs normally share the
#: name of their matrix. If the patterns contain a template (`{{`), they differ between jobs, so each job uses its own.
REUSE_NAME: Final = "IIF(instr(json_extract(planned.spec, '$.reuse.paths'), '{{'), task.name, planned.name)"
# The template for recording a pass. `{task}`, `{commit}` and `{patterns}` are SQL expressions, and `{source}` is a FROM
# clause with its conditions.
# - SELECT takes the repository, ref and pipeline from the run. The `IIF`s handle a run without a repository.
# - ON CONFLICT replaces an existing record only if that is from an older run. Run ids sort by time.
_RECORD: Final = """
INSERT INTO last_pass (project, repository_id, ref, pipeline, task, key, run_id, commit_id, patterns)
SELECT run.project, COALESCE(run.repository_id, ''), IIF(run.repository_id IS NULL, '', run.git_ref),
  IIF(run.repository_id IS NULL, run.name, run.git_file), {task}, '{key}', run.id, {commit}, {patterns}
FROM {source}
ON CONFLICT (repository_id, ref, project, pipeline, task, key) DO UPDATE
SET run_id = excluded.run_id, commit_id = excluded.commit_id, patterns = excluded.patterns
WHERE excluded.run_id > last_pass.run_id
"""
# The start of a FROM clause: a `task`, its `run`, and its `planned` task.
_TASK: Final = """
task JOIN run ON run.id = task.run_id
JOIN task AS planned ON planned.run_id = task.run_id AND planned.position = COALESCE(task.leg_of, task.position)
"""
# Whether the run's branch, tag or pull request still exists. The table `head` has the latest commit of each.
_HAS_HEAD: Final = "EXISTS (SELECT 1 FROM head WHERE head.repository_id = run.repository_id AND head.ref = run.git_ref)"
# Whether the run's ref exists, and the run is either no retry or is for the ref's latest commit. A retry of an older
# commit must not replace the record of a newer one.
_IS_LATEST: Final = f"""
{_HAS_HEAD} AND (run.retry_of IS NULL OR run.git_commit = (
  SELECT commit_id FROM head WHERE head.repository_id = run.repository_id AND head.ref = run.git_ref))
"""
# Records a pass for each `paths` filter that applies to a task.
# - `patterns`: the plan describes each filter in its list `fingerprints`. There, `selecting` has the patterns that
#   match files in the run's commit.
# - The JOIN yields the `task_result` rows for `paths` (key '') of the run's ref and file. It takes at most two: that of
#   the task itself, and that of the whole file (task ''). One passing task is thus enough to record the file's filter.
# - WHERE admits only runs of pushes and pull requests, because `paths` is not checked for other runs.
_FOR_PATHS: Final = _RECORD.format(
    key="paths",
    task="result.task",
    commit="run.git_commit",
    patterns="""COALESCE((SELECT json_extract(value, '$.selecting') FROM json_each(run.plan, '$.fingerprints')
WHERE json_extract(value, '$.task') = result.task), '[]')""",
    source=f"""{_TASK} JOIN task_result AS result
ON (result.repository_id, result.ref, result.file, result.key) = (run.repository_id, run.git_ref, run.git_file, '')
AND result.task IN (planned.name, '')
WHERE task.run_id = ? AND task.position = ? AND run.git_event IN ('push', 'pull_request') AND {_IS_LATEST}""",
)
# Records a pass for a task with `reuse`.
# - The JOIN yields a row only for such a task.
# - WHERE excludes manual runs, and remote runs, which are untrusted runs of a user's working tree. It also excludes
#   runs without a Git context, whose `git_event` is NULL.
# - A run without a repository is recorded only if the task has patterns. Any other run must satisfy `_IS_LATEST`.
_FOR_REUSE: Final = _RECORD.format(
    key="reuse.paths",
    task=REUSE_NAME,
    commit="run.git_commit",
    patterns="task_key.patterns",
    source=f"""{_TASK} JOIN task_key ON task_key.run_id = task.run_id AND task_key.position = task.position
WHERE task.run_id = ? AND task.position = ? AND run.git_event != 'manual' AND NOT {IS_REMOTE}
AND IIF(run.repository_id IS NULL, task_key.patterns != '[]', {_IS_LATEST})""",
)
# Copies the records that a trusted run has just written to the pseudo-ref `ANY_REF`.
# - The JOIN finds the records under each name that the two statements above can use for the task.
# - WHERE keeps those that this run wrote. `is_untrusted` is NULL for a trusted run.
# - ON CONFLICT is the same as in `_RECORD`.
_FOR_ANY_REF: Final = f"""
INSERT INTO last_pass (project, repository_id, ref, pipeline, task, key, run_id, commit_id, patterns)
SELECT pass.project, pass.repository_id, '{ANY_REF}', pass.pipeline, pass.task, pass.key, run.id, pass.commit_id,
  pass.patterns
FROM {_TASK} JOIN last_pass AS pass
ON (pass.repository_id, pass.ref, pass.project, pass.pipeline)
 = (run.repository_id, run.git_ref, run.project, run.git_file) AND pass.task IN (planned.name, task.name, '')
WHERE task.run_id = ? AND task.position = ? AND pass.run_id = run.id AND run.is_untrusted IS NULL
ON CONFLICT (repository_id, ref, project, pipeline, task, key) DO UPDATE
SET run_id = excluded.run_id, commit_id = excluded.commit_id, patterns = excluded.patterns
WHERE excluded.run_id > last_pass.run_id
"""
# The jobs of a dynamic matrix may have new names in every run, so only the newest records of a matrix are kept.
# - ?1 is the id of the matrix's run, and ?2 is the matrix's position in that run.
# - ?3 is the ref whose records are trimmed. NULL selects the ref of the run.
# - The jobs of the matrix `test` have names that start with "test:". These are exactly the names between "test:" and
#   "test;", because `;` is the next character after `:`.
# - `LIMIT -1 OFFSET n` selects all rows after the first n. Here n is twice the number of jobs that a matrix may have.
# - `CROSS JOIN` is an ordinary join that makes SQLite read `task` and `run` first.
_OLDEST_JOBS: Final = f"""
DELETE FROM last_pass WHERE (repository_id, ref, project, pipeline, task, key) IN (
  SELECT pass.repository_id, pass.ref, pass.project, pass.pipeline, pass.task, pass.key
  FROM task JOIN run ON run.id = task.run_id CROSS JOIN last_pass AS pass
  WHERE task.run_id = ?1 AND task.position = ?2 AND pass.repository_id = COALESCE(run.repository_id, '')
  AND pass.ref = COALESCE(?3, IIF(run.repository_id IS NULL, '', run.git_ref)) AND pass.project = run.project
  AND pass.pipeline = IIF(run.repository_id IS NULL, run.name, run.git_file)
  AND pass.task > task.name || ':' AND pass.task < task.name || ';'
  ORDER BY pass.run_id DESC, pass.task, pass.key LIMIT -1 OFFSET {2 * limits.LEGS_MAX})
"""
# For the upgrade: a `{source}` for `_RECORD`, with the successful results that earlier releases stored.
# - The LEFT JOINs add the result's task, if it has one, and that task's matrix, if it is a matrix job. Unlike above,
#   `planned` is NULL for any other task, so `_ADOPT` then takes the name from the result.
# - WHERE keeps the results of a repository that are stored under their run's own ref. The task must have succeeded, or
#   the run if there is no task.
# - `{}` becomes `= ''` to select the results for `paths`, or `!= ''` for those of `reuse`.
_FROM_RESULTS: Final = """
task_result AS result JOIN run ON run.id = result.run_id
LEFT JOIN task ON task.run_id = result.run_id AND task.position = result.position
LEFT JOIN task AS planned ON planned.run_id = task.run_id AND planned.position = task.leg_of
WHERE result.ref = run.git_ref AND result.repository_id != '' AND COALESCE(task.state, run.state) = 'succeeded'
AND result.key {} ORDER BY result.repository_id, result.ref, result.file, result.task, result.key
"""
# For the upgrade: two statements that copy those results to `last_pass`, one for `paths` and one for `reuse`.
_ADOPT: Final = tuple(
    _RECORD.format(
        key=key,
        task="COALESCE(planned.name, result.task)",
        commit="run.git_commit",
        patterns="'[]'",
        source=_FROM_RESULTS.format(condition),
    )
    for key, condition in (("paths", "= ''"), ("reuse.paths", "!= ''"))
)
# For the upgrade: keeps the results of unfinished tasks from being stored for reuse. `files` is a digest that a task's
# agent must confirm, and no digest equals 'incomplete'.
_UNFINISHED_LEAVE_NO_RESULT: Final = """
UPDATE task_key SET files = 'incomplete' WHERE (run_id, position) IN (
  SELECT run_id, position FROM task WHERE state IN ('pending', 'queued', 'running'))
"""


def record(tx: Transaction, task: TaskKey) -> None:
    """Record that a task has just passed, as the baseline for detecting stale file patterns.

    Reusing an earlier result counts as passing. Only tasks that run on a commit or in a local run are recorded.
    """
    recorded = tx.db.execute(_FOR_PATHS, task.id).rowcount
    recorded += tx.db.execute(_FOR_REUSE, task.id).rowcount
    if recorded:
        tx.db.execute(_FOR_ANY_REF, task.id)


def trim(tx: Transaction, matrix: TaskKey) -> None:
    """Delete the oldest records of a matrix's jobs, if there are far more than one run can have."""
    own_ref = None  # in `_OLDEST_JOBS`, NULL selects the ref of the run
    tx.db.executemany(_OLDEST_JOBS, [(matrix.run_id, matrix.position, ref) for ref in (own_ref, ANY_REF)])


def replace_earlier_results(db: sqlite3.Connection) -> None:
    """Upgrade the task results that earlier releases stored, deleting those that later runs could reuse.

    Before the deletion, the last successful run of each task is recorded.

    The old results are unsafe to reuse for two reasons. The task may have had a failed attempt. Also, a later failure
    could not find and invalidate these results, because they lack the lookup key `files_key`.
    """
    for statement in (*_ADOPT, "DELETE FROM task_result WHERE key != ''", _UNFINISHED_LEAVE_NO_RESULT):
        db.execute(statement)
