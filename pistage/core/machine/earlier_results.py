"""The SQL that upgrades the task results of earlier releases. `last_passes.replace_earlier_results` runs it."""

from __future__ import annotations

from typing import Final

# Records the successful results of one kind in `last_pass`, without patterns.
# - The LEFT JOINs add the result's task, if it has one, and that task's matrix (`planned`), if it is a matrix job.
# - WHERE keeps the results of a repository that are stored under their run's own ref. The task must have succeeded, or
#   the run if there is no task.
# - ON CONFLICT keeps the record of the newest run. Run ids sort by time.
_RECORD_PASSES: Final = """
INSERT INTO last_pass (project, repository_id, ref, pipeline, task, key, run_id, commit_id, patterns)
SELECT run.project, COALESCE(run.repository_id, ''), IIF(run.repository_id IS NULL, '', run.git_ref),
  IIF(run.repository_id IS NULL, run.name, run.git_file), COALESCE(planned.name, result.task), '{pipeline_key}', run.id,
  run.git_commit, '[]'
FROM task_result AS result JOIN run ON run.id = result.run_id
LEFT JOIN task ON task.run_id = result.run_id AND task.position = result.position
LEFT JOIN task AS planned ON planned.run_id = task.run_id AND planned.position = task.leg_of
WHERE result.ref = run.git_ref AND result.repository_id != '' AND COALESCE(task.state, run.state) = 'succeeded'
AND {is_of_kind} ORDER BY result.repository_id, result.ref, result.file, result.task, result.key
ON CONFLICT (repository_id, ref, project, pipeline, task, key) DO UPDATE
SET run_id = excluded.run_id, commit_id = excluded.commit_id, patterns = excluded.patterns
WHERE excluded.run_id > last_pass.run_id
"""
# Keeps the results of unfinished tasks from being stored for reuse. `files` is a digest that a task's
# agent must confirm, and no digest equals 'incomplete'.
_UNFINISHED_LEAVE_NO_RESULT: Final = """
UPDATE task_key SET files = 'incomplete' WHERE (run_id, position) IN (
  SELECT run_id, position FROM task WHERE state IN ('pending', 'queued', 'running'))
"""

#: The statements of the upgrade, in order. A result's `key` is a digest for `reuse`, and '' for `paths`.
UPGRADE: Final = (
    _RECORD_PASSES.format(pipeline_key="paths", is_of_kind="result.key = ''"),
    _RECORD_PASSES.format(pipeline_key="reuse.paths", is_of_kind="result.key != ''"),
    "DELETE FROM task_result WHERE key != ''",
    _UNFINISHED_LEAVE_NO_RESULT,
)
