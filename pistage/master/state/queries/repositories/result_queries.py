"""Queries for the last results of tasks, by which `paths` skips them."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final

from pistage.core.definition.planner.skips import LastResult
from pistage.core.machine.environments.deployments import IS_REPLACED
from pistage.core.plans.git import BRANCHES, GitFacts
from pistage.master.state.database import Snapshot

_COUNTS: Final = "run.debugged IS NULL AND (run.is_untrusted IS NULL OR ?4)"  # for a run that ?4 says is untrusted
# A deployment has passed only for as long as it is what its environment has.
_IS_UNDONE: Final = f"""
EXISTS (SELECT 1 FROM task WHERE task.run_id = result.run_id AND {IS_REPLACED}
        AND COALESCE(COALESCE(task.leg_of, task.position) = result.position, 1))
"""
_LAST: Final = f"""
SELECT result.task, result.run_id, run.name || '#' || run.number AS title, result.commit_id, result.definitions,
  {_COUNTS} AND COALESCE(task.state, run.state) = 'succeeded' AND NOT {_IS_UNDONE} AS has_passed,
  {_COUNTS} AND task.state = 'skipped' AND (task.is_skip_planned OR task.run_when = 'failure')
    AS was_not_needed
FROM task_result AS result JOIN run ON run.id = result.run_id
LEFT JOIN task ON task.run_id = result.run_id AND task.position = result.position
WHERE result.repository_id = ?1 AND result.ref = ?2 AND result.file = ?3 AND result.key = ''
"""


async def last_results(
    snapshot: Snapshot, repository_id: str, git: GitFacts, stands_for: Sequence[str] = ()
) -> dict[str, LastResult]:
    """By task of the file in `git`, its last result on that ref; without one there, on the default branch.

    There is none if the task has not passed in a later run on one of the refs that this run `stands_for`.
    """
    found = await _of_ref(snapshot, repository_id, BRANCHES + git.default_branch, git)
    found |= await _of_ref(snapshot, repository_id, git.ref, git)
    for ref in stands_for:
        for task, other in (await _of_ref(snapshot, repository_id, ref, git)).items():
            if task in found and other.run_id > found[task].run_id and not (other.has_passed or other.was_not_needed):
                del found[task]
    return found


async def _of_ref(snapshot: Snapshot, repository_id: str, ref: str, git: GitFacts) -> dict[str, LastResult]:
    rows = await snapshot.rows(_LAST, (repository_id, ref, git.file, git.is_untrusted))
    return {
        row["task"]: LastResult(
            run_id=row["run_id"],
            title=row["title"],
            commit=row["commit_id"],
            definitions=frozenset(json.loads(row["definitions"])),
            has_passed=bool(row["has_passed"]),
            was_not_needed=bool(row["was_not_needed"]),
        )
        for row in rows
    }
