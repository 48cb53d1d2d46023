"""Queries for the uploaded working trees of remote runs."""

from __future__ import annotations

from typing import Final

from pistage.core.plans.git import UPLOADED_TREE
from pistage.master.state.database import Snapshot

_RUNS_MAX: Final = 200
# ?1 is the project, ?2 the user, ?3 the earliest creation time of a run, and ?4 the limit.
# CROSS JOIN keeps the order of the runs, so SQLite stops at the last tree that is wanted.
_RECENT_TREES: Final = f"""
SELECT DISTINCT artifact.bundle FROM (
  SELECT id, created_at FROM run INDEXED BY run_of_working_tree
  WHERE project = ?1 AND owner = ?2 AND git_event = 'local' AND retry_of IS NULL ORDER BY id DESC LIMIT {_RUNS_MAX}
) AS recent CROSS JOIN artifact ON artifact.run_id = recent.id AND artifact.name = '{UPLOADED_TREE}'
WHERE recent.created_at >= ?3 LIMIT ?4
"""


async def added_at(snapshot: Snapshot, user: str) -> int:
    """Return when a user was added, which tells the user apart from an earlier one of that name. 0 for a non-user."""
    return int(await snapshot.value("SELECT COALESCE((SELECT at FROM user WHERE name = ?), 0)", (user,)))


async def recent_trees(snapshot: Snapshot, project: str, user: str, *, since: int, count: int) -> list[str]:
    """Return the bundles of the newest working trees that a user has submitted, and that the project still stores."""
    return [bundle for (bundle,) in await snapshot.rows(_RECENT_TREES, (project, user, since, count))]
