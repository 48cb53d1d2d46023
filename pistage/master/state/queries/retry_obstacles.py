"""Finds what keeps a finished run from being retried, so that clients offer only retries that can work."""

from __future__ import annotations

import json
from collections.abc import Sequence
from sqlite3 import Row
from typing import Final, Literal

from pistage.core import codec
from pistage.core.machine.commit_statuses import CLAIMED_FOR, claim_key, is_edited_since
from pistage.core.machine.repository_runs import IS_REMOTE
from pistage.core.machine.runs.uploaded_trees import TREE_OF_RUN
from pistage.core.plans.git import GitFacts
from pistage.core.repositories.settings import ForkRule, Repository
from pistage.master.state.database import Snapshot

#: Why no retry of a run can work. A `refused` run has no plan, for example because its pipeline file is invalid.
RetryObstacle = Literal["refused", "repository_removed", "fork_rule_changed", "pull_request_edited", "tree_expired"]

# Where a run's code came from. `settings` are those of the run's own repository, or NULL if it was removed.
# `has_repository` is true if the project has any repository of that name. A remote run has an uploaded working tree.
_ORIGIN: Final = f"""
SELECT needs_approval, repository_id, (SELECT spec FROM repository WHERE id = run.repository_id) AS settings,
  EXISTS (SELECT 1 FROM repository WHERE project = run.project AND name = run.repository) AS has_repository,
  {IS_REMOTE} AS is_remote
FROM run WHERE id = ?
"""


async def load_retry_obstacle(snapshot: Snapshot, head: Row, tasks: Sequence[Row]) -> RetryObstacle | None:
    """Return why no retry of a run can work, or None. A temporary obstacle, such as a full queue, does not count.

    `head` is the run's summary row, and `tasks` are the rows of its tasks.
    """
    if head["is_refused"]:
        return "refused"
    if head["finished_at"] is None or head["git"] is None:
        return None
    origin = await snapshot.row(_ORIGIN, (head["id"],))
    if origin is not None and origin["is_remote"]:
        return None if await snapshot.row(TREE_OF_RUN, (head["id"],)) else "tree_expired"
    if origin is None or origin["repository_id"] is None:
        return None
    if not origin["has_repository"] and any(json.loads(task["spec"]).get("checkout") for task in tasks):
        return "repository_removed"
    return await _obstacle_of_pull_request(snapshot, codec.from_json(GitFacts, head["git"]), origin)


async def _obstacle_of_pull_request(snapshot: Snapshot, git: GitFacts, origin: Row) -> RetryObstacle | None:
    """Return the obstacle if the repository's rule for forks, or the pull request itself, has changed since the run."""
    if git.is_of_fork and origin["settings"] is not None:
        settings: Repository = codec.from_json(Repository, origin["settings"])
        # The repository now wants runs of forks to be approved, but this run was created without that step.
        lacks_approval = settings.forks is ForkRule.APPROVE and not origin["needs_approval"]
        if settings.forks is ForkRule.IGNORE or lacks_approval:
            return "fork_rule_changed"
    if git.pull_request is None:
        return None
    newest = await snapshot.value(CLAIMED_FOR, claim_key(origin["repository_id"], git, git.pull_request))
    return "pull_request_edited" if is_edited_since(git.pull_request, newest) else None
