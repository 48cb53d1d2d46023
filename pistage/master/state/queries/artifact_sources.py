"""Finds the tasks behind an entry of `files`: a task, the jobs of a matrix, or the tasks within a call.

Tasks form a tree. A matrix has jobs (`leg_of`). A call has members (`call_of`), which are either the tasks of the
called pipeline, or "items": one call for each combination of matrix values. Only the leaves have artifacts.

For example, if `build` is a matrix with two jobs, the entry `build.wheel` stands for the artifact `wheel` of both jobs.

In the queries, ?1 is the run id, ?2 a task's name and ?3 an artifact's name. `POSITION_OF` looks up the position of a
task by its name. `CROSS JOIN` and `INDEXED BY` only fix the order in which SQLite reads the tables.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Final, NamedTuple

from pistage.core.machine.runs.calls import POSITION_OF
from pistage.core.machine.runs.matrix import ORIGINAL_TASK
from pistage.core.plans.resolved_tasks import texts_of
from pistage.core.values.parameters import loads
from pistage.master.state.database import Snapshot

# SQL expression: the matrix values of `task` as JSON. A matrix job has them in `task_values`, and an item has them in
# its definition (`spec`). Any other task gives '{}'.
_VALUES: Final = """COALESCE(
  (SELECT matrix FROM task_values WHERE run_id = ?1 AND position = task.position),
  IIF(task.call_kind IS NULL, NULL, NULLIF(json_extract(task.spec, '$.call.values'), '')), '{}')"""
# SQL expression: the JSON list `source.jobs`, with an entry for `task`, the child of `parent`, appended ('$[#]').
# See `ArtifactSource.jobs`.
_CHILD_JOBS: Final = f"json_insert(source.jobs, '$[#]', json_array(parent.name, task.name, {_VALUES}))"
# Joins each row that the recursion has found so far (`source`) to its task, named `parent`.
_PARENT: Final = "source CROSS JOIN task AS parent ON parent.run_id = ?1 AND parent.position = source.position"
# Starts at the named task and descends the tree. Each row of `source` is a task's position, the name of the artifact
# to look for in that task, and the `jobs` on the way there. The three `UNION ALL` branches lead:
# 1. from a matrix to its jobs;
# 2. from a call with items to those items;
# 3. from a call to the member whose artifact it exports. If the call `ci` has {"dist": ["build", "wheel"]} in
#    `call.artifacts`, then its artifact `dist` is the artifact `wheel` of the task `ci/build`.
# `legs_max IS NULL` keeps only the leaves. If a task has its result from an earlier run, `ORIGINAL_TASK` finds its
# artifacts in that run.
_SOURCES: Final = f"""
WITH RECURSIVE source (position, artifact, jobs) AS (
  SELECT {POSITION_OF.format("?2")}, ?3, '[]'
  UNION ALL SELECT task.position, source.artifact, {_CHILD_JOBS} FROM {_PARENT} CROSS JOIN task INDEXED BY task_leg
  WHERE task.run_id = ?1 AND task.leg_of = parent.position
  UNION ALL SELECT task.position, source.artifact, {_CHILD_JOBS} FROM {_PARENT} CROSS JOIN task INDEXED BY task_member
  WHERE parent.call_kind = 'items' AND task.run_id = ?1 AND task.call_of = parent.position
  UNION ALL SELECT {POSITION_OF.format("parent.name || '/' || json_extract(export.value, '$[0]')")},
    json_extract(export.value, '$[1]'), source.jobs
  FROM {_PARENT}
  CROSS JOIN json_each(IIF(parent.call_kind = 'tasks', parent.spec, '{{}}'), '$.call.artifacts') AS export
  WHERE export.key = source.artifact)
SELECT task.name, source.artifact, artifact.bundle, source.jobs
FROM source CROSS JOIN task ON task.run_id = ?1 AND task.position = source.position
LEFT JOIN artifact ON (artifact.run_id, artifact.position) = {ORIGINAL_TASK} AND artifact.name = source.artifact
WHERE task.legs_max IS NULL ORDER BY task.position
"""
# The matrix values of the named task and of each call that encloses it, outermost first.
_VALUES_AROUND: Final = f"""
WITH RECURSIVE around (position) AS (
  SELECT {POSITION_OF.format("?2")}
  UNION ALL SELECT call_of FROM around CROSS JOIN task USING (position) WHERE run_id = ?1)
SELECT {_VALUES} FROM around CROSS JOIN task USING (position) WHERE run_id = ?1 ORDER BY position
"""


class ArtifactSource(NamedTuple):
    """An artifact of one task. `bundle` is empty if it is not stored.

    `jobs` has one entry for each matrix job or item on the way down to the task: the name of the matrix, the name of
    the job or item, and its matrix values as JSON.
    """

    task: str
    artifact: str
    bundle: str
    jobs: list[tuple[str, str, str]]

    @property
    def values(self) -> Mapping[str, str]:
        """Return the matrix values of all `jobs` together. The innermost value of a name wins."""
        merged: dict[str, str] = {}
        for _matrix_name, _job_name, values_json in self.jobs:
            merged.update(texts_of(loads(values_json)))
        return merged


async def sources_of(snapshot: Snapshot, run_id: str, task: str, artifact: str) -> list[ArtifactSource]:
    """Return what `TASK.ARTIFACT` stands for in an unfinished run."""
    rows = await snapshot.rows(_SOURCES, (run_id, task, artifact))
    return [
        ArtifactSource(task_name, artifact_name, bundle or "", json.loads(jobs))
        for task_name, artifact_name, bundle, jobs in rows
    ]


async def matrix_values_of(snapshot: Snapshot, run_id: str, task: str) -> Mapping[str, str]:
    """Return the matrix values of a task and of the items around it. The innermost value of a name wins."""
    rows = await snapshot.rows(_VALUES_AROUND, (run_id, task))
    return {name: text for (values,) in rows for name, text in texts_of(loads(values)).items()}
