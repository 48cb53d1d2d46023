"""Queries for the last results of tasks, by which `paths` skips them."""

from __future__ import annotations

import json
from typing import Final

from pistage.core.definition.planner.skips import LastResult
from pistage.core.plans.git import BRANCHES, GitFacts
from pistage.master.state.database import Snapshot

_LAST: Final = """
SELECT result.task, result.run_id, run.name || '#' || run.number AS title, result.commit_id, result.definitions,
  run.debugged IS NULL AND COALESCE(task.state, run.state) = 'succeeded' AS has_passed,
  run.debugged IS NULL AND task.state = 'skipped' AND (task.is_skip_planned OR task.run_when = 'failure')
    AS was_not_needed
FROM task_result AS result JOIN run ON run.id = result.run_id
LEFT JOIN task ON task.run_id = result.run_id AND task.position = result.position
WHERE result.repository_id = ?1 AND result.ref IN (?2, ?3) AND result.file = ?4 ORDER BY result.ref = ?2
"""


async def last_results(snapshot: Snapshot, repository_id: str, git: GitFacts) -> dict[str, LastResult]:
    """By task of the file in `git`, its last result on that ref; without one there, on the default branch."""
    rows = await snapshot.rows(_LAST, (repository_id, git.ref, BRANCHES + git.default_branch, git.file))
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
