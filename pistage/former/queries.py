"""Queries of the state that release 0.6.0 had, and that current code does not use."""

from __future__ import annotations

from collections.abc import AsyncIterator
from sqlite3 import Row
from typing import Final

from pistage.core.commands import ArtifactKey
from pistage.core.machine.runs.artifacts_and_caches import CACHE_KEY
from pistage.core.machine.runs.logs import IS_SUBJECT_TO_RETENTION
from pistage.master.state.database import Reader, Snapshot
from pistage.master.state.queries.repositories.deployment_queries import key_in
from pistage.master.state.queries.repositories.environment_queries import target_of
from pistage.master.state.queries.repositories.rollback_queries import load_parts
from pistage.master.state.queries.retention_queries import Pipeline
from pistage.master.state.queries.run_queries import WARNINGS

_BUNDLES_AT_ONCE: Final = 1_000
_PIPELINES_AT_ONCE: Final = 500
_RECENT_WARNINGS: Final = f"""
SELECT repository, git_file, {WARNINGS} FROM run WHERE id IN (
  SELECT (
    SELECT MAX(id) FROM run INDEXED BY run_of_branch_or_tag
    WHERE project = ?1 AND name = pipeline.name
      AND repository_id IS NOT NULL AND pull_request IS NULL AND retry_of IS NULL
  ) FROM pipeline WHERE project = ?1 ORDER BY 1 DESC LIMIT 200
)
ORDER BY repository, git_file
"""
_BEFORE_ALL: Final = ("", -1, "", "", "", "", "", "")
_ARTIFACT_BUNDLES: Final = """
SELECT bundle, run_id, position, name FROM artifact
WHERE (run_id, position, name) > (?, ?, ?) ORDER BY run_id, position, name LIMIT ?
"""
_CACHE_BUNDLES: Final = f"""
SELECT bundle, {CACHE_KEY} FROM cache WHERE ({CACHE_KEY}) > (?, ?, ?, ?, ?, ?, ?, ?, ?) ORDER BY {CACHE_KEY} LIMIT ?
"""
PIPELINES: Final = f"""
SELECT pipeline.project, pipeline.name, (
  SELECT run.finished_at FROM run WHERE run.project = pipeline.project AND run.name = pipeline.name
  AND {IS_SUBJECT_TO_RETENTION}
  ORDER BY run.finished_at LIMIT 1) AS oldest
FROM pipeline WHERE (pipeline.project, pipeline.name) > (?, ?) ORDER BY pipeline.project, pipeline.name LIMIT ?
"""


async def bundles(reader: Reader) -> AsyncIterator[tuple[str, ArtifactKey | None]]:
    """Yield (digest of the stored files, artifact key) for the artifacts and caches that exist.

    This shows which stored files are still in use. For a cache, the artifact key is None. The same digest may be
    yielded more than once.
    """
    for sql, first in ((_ARTIFACT_BUNDLES, ("", -1, "")), (_CACHE_BUNDLES, ("", *_BEFORE_ALL))):
        after: tuple[object, ...] = first
        while True:
            async with reader.single() as snapshot:
                rows = await snapshot.rows(sql, (*after, _BUNDLES_AT_ONCE))
            for bundle, row in {row["bundle"]: row for row in rows}.items():
                yield bundle, None if sql is _CACHE_BUNDLES else _artifact_key(row)
            if len(rows) < _BUNDLES_AT_ONCE:
                break
            after = tuple(rows[-1])[1:]


async def pipelines(snapshot: Snapshot) -> AsyncIterator[tuple[Pipeline, int]]:
    """Yield each pipeline that has logs subject to retention, with the finish time of its oldest such run."""
    at = ("", "")
    while rows := await snapshot.rows(PIPELINES, (*at, _PIPELINES_AT_ONCE)):
        at = (rows[-1]["project"], rows[-1]["name"])
        for row in rows:
            if row["oldest"] is not None:
                yield (row["project"], row["name"]), row["oldest"]


async def every_pipeline(snapshot: Snapshot) -> list[Pipeline]:
    """Return every pipeline that has ever had a run."""
    return [(row["project"], row["name"]) for row in await snapshot.rows("SELECT project, name FROM pipeline")]


async def previous_success(snapshot: Snapshot, project: str, name: str, scope: str | None = None) -> Row | None:
    """Return the deployment that a rollback repeats by default. Return None if there is none, or several parts."""
    parts = await load_parts(snapshot, await key_in(snapshot, project, name, scope))
    return await target_of(snapshot, name, parts[0]) if len(parts) == 1 else None


def _artifact_key(row: Row) -> ArtifactKey:
    return ArtifactKey(run_id=row["run_id"], position=row["position"], name=row["name"])


async def recent_warnings(snapshot: Snapshot, project: str) -> list[Row]:
    """Return the repository, pipeline file and warnings of the latest run of each pipeline in a project.

    Pull request runs and retries are ignored.
    """
    return await snapshot.rows(_RECENT_WARNINGS, (project,))
