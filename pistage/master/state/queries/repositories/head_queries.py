"""Queries for repositories as people see them: their heads with the newest runs, and their deliveries."""

from __future__ import annotations

import json
from sqlite3 import Row
from typing import Final

from pistage.core.plans.git import PULL_REQUESTS
from pistage.master.state.database import Snapshot

_REPOSITORIES: Final = """
SELECT id, repository.project, repository.name, repository.owner, created_at, default_branch, has_heads, problem,
       repository.spec, json_extract(forge.spec, '$.url') AS forge_url
FROM repository LEFT JOIN forge ON forge.project = repository.project AND forge.name = repository.forge
WHERE repository.project = ?
"""
_HEADS: Final = "SELECT ref, commit_id, at, pull_request, files FROM head WHERE repository_id = ?"
# It steps from file to file in the index, and so does not read the older runs. A schedule does not hide a push.
_OF_REF: Final = """
WITH RECURSIVE file (path) AS (
  SELECT ''
  UNION ALL
  SELECT (SELECT MIN(git_file) FROM run INDEXED BY run_by_file
          WHERE project = ?1 AND repository = ?2 AND git_ref = ?3 AND git_file > path)
  FROM file WHERE path IS NOT NULL)
SELECT COALESCE(
  (SELECT id FROM run INDEXED BY run_by_commit
   WHERE project = ?1 AND git_commit = ?4 AND git_file = path AND repository = ?2 AND git_ref = ?3
   ORDER BY git_event = 'schedule', id DESC LIMIT 1),
  (SELECT MAX(id) FROM run INDEXED BY run_by_file
   WHERE project = ?1 AND repository = ?2 AND git_ref = ?3 AND git_file = path)) AS run_id
FROM file WHERE path IS NOT NULL
"""
_OF_PULL_REQUEST: Final = """
SELECT COALESCE(MAX(id) FILTER (WHERE git_commit = ?4), MAX(id)) AS run_id
FROM run INDEXED BY run_by_pull_request
WHERE project = ?1 AND repository = ?2 AND pull_request = ?3 GROUP BY git_file
"""
# Runs outlast their repository, and another may take its name.
_OWN: Final = """
SELECT git_file, run_id FROM ({newest}) CROSS JOIN run ON run.id = run_id
WHERE repository_id = ?5 ORDER BY git_file
"""
_UNPOSTED: Final = """
SELECT commit_id, context, run_id, is_final, problem FROM commit_status INDEXED BY commit_status_failing
WHERE repository_id = ?1 AND problem != '' AND commit_id IN (SELECT commit_id FROM head WHERE repository_id = ?1)
ORDER BY run_id DESC LIMIT ?2
"""
_DELIVERIES: Final = """
SELECT number, at, cause, ref, commit_id, runs, reason FROM repository_event
WHERE repository_id = ? AND number < ? ORDER BY number DESC LIMIT ?
"""


async def repositories(snapshot: Snapshot, project: str, after: str, count: int) -> list[Row]:
    """The next repositories of a project after this name."""
    sql = f"{_REPOSITORIES} AND repository.name > ? ORDER BY repository.name LIMIT ?"
    return await snapshot.rows(sql, (project, after, count))


async def repository(snapshot: Snapshot, project: str, name: str) -> Row | None:
    """A repository as in `repositories`, None if there is none."""
    return await snapshot.row(f"{_REPOSITORIES} AND repository.name = ?", (project, name))


async def head(snapshot: Snapshot, repository_id: str, ref: str) -> Row | None:
    """A head, None if there is none."""
    return await snapshot.row(f"{_HEADS} AND ref = ?", (repository_id, ref))


async def heads(snapshot: Snapshot, repository_id: str, prefix: str, after: tuple[int, str], count: int) -> list[Row]:
    """The next heads whose refs have a prefix that ends in a slash, the last moved first, after a time and a ref."""
    sql = f"{_HEADS} AND ref > ? AND ref < ? AND (at < ? OR (at = ? AND ref > ?)) ORDER BY at DESC, ref LIMIT ?"
    at, ref = after
    return await snapshot.rows(sql, (repository_id, prefix, prefix[:-1] + "0", at, at, ref, count))  # "0" follows "/"


async def newest_runs(snapshot: Snapshot, repository: Row, head: Row) -> dict[str, str]:
    """By file, the id of its newest run of the head's commit, else of the head. Deleted files do not count.

    The file "" stands for all of a commit that could not be read.
    """
    ref = head["ref"]
    is_pull_request = ref.startswith(PULL_REQUESTS)
    sql, key = (_OF_PULL_REQUEST, int(ref.removeprefix(PULL_REQUESTS))) if is_pull_request else (_OF_REF, ref)
    given = (repository["project"], repository["name"], key, head["commit_id"], repository["id"])
    rows = await snapshot.rows(_OWN.format(newest=sql), given)
    files = None if head["files"] is None else json.loads(head["files"])
    return {file: run_id for file, run_id in rows if (file if files is None else file in files)}


async def states_of(snapshot: Snapshot, run_ids: list[str]) -> list[Row]:
    """The `state` of each of these runs, and its mark `debugged`."""
    sql = "SELECT state, debugged FROM run WHERE id IN (SELECT value FROM json_each(?))"
    return await snapshot.rows(sql, (json.dumps(run_ids),))


async def unposted_statuses(snapshot: Snapshot, repository_id: str, count: int) -> list[Row]:
    """The newest statuses whose last try has failed, of commits that are heads."""
    return await snapshot.rows(_UNPOSTED, (repository_id, count))


async def deliveries(snapshot: Snapshot, repository_id: str, before: int, count: int) -> list[Row]:
    """The newest deliveries before the one with this number."""
    return await snapshot.rows(_DELIVERIES, (repository_id, before, count))
