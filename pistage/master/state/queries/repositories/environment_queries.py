"""Queries for environments and their deployment history, and their conversion to JSON for the API."""

from __future__ import annotations

from sqlite3 import Row
from typing import Final

from pistage.api_types.environments import Deployment, Environment, ShownEnvironment
from pistage.core import codec, limits
from pistage.core.machine.deployments import WAITING
from pistage.core.model import State
from pistage.core.repositories.environments import EnvironmentRule
from pistage.core.wording import displayed
from pistage.errors import Code, PistageError
from pistage.master.state.database import Snapshot
from pistage.master.state.timestamps import rfc3339

_SELECT: Final = f"""
SELECT environment, deployment.run_id, pipeline, number, task, release, is_rollback, is_protected, repository_id,
  repository, ref, commit_id, started_by, approved_by, created_at, begun_at, deployment.finished_at,
  IIF(deployment.state IN {WAITING}, 'waiting', deployment.state) AS state, task.name IS NOT NULL AS has_run,
  IIF(deployment.finished_at IS NULL, task.reason, deployment.reason) AS reason
FROM deployment LEFT JOIN task USING (run_id, position)
"""
_HERE: Final = "project = ?1 AND environment = ?2"
_LAST: Final = f"{_SELECT} WHERE {_HERE} AND begun IS NOT NULL {{}} ORDER BY begun DESC LIMIT 1"
_SUCCEEDED: Final = "AND deployment.state = 'succeeded'"
_BEFORE_RELEASE: Final = f"""{_SUCCEEDED} AND is_protected >= ?4
AND begun < (SELECT MIN(begun) FROM deployment WHERE {_HERE} AND release = ?3)
"""
_HISTORY: Final = f"""
{_SELECT} WHERE {_HERE} AND +deployment.state NOT IN ('planned', 'skipped', 'kept')
ORDER BY id DESC LIMIT {limits.DEPLOYMENTS_KEPT}
"""
_WAITING: Final = f"SELECT COUNT(*) FROM deployment WHERE {_HERE} AND state IN {WAITING}"
_PAGE: Final = """
SELECT project, name, rule FROM environment WHERE project = ?1 AND name > ?2 AND (?4 IS NULL OR EXISTS (
  SELECT 1 FROM deployment WHERE deployment.project = ?1 AND deployment.environment = environment.name
  AND pipeline = ?4))
ORDER BY name LIMIT ?3
"""


async def page(snapshot: Snapshot, project: str, after: str, count: int, *, pipeline: str | None) -> list[Row]:
    """Return a page of a project's deployment environments, ordered by name.

    If `pipeline` is given, return only the environments that this pipeline deploys to.
    """
    return await snapshot.rows(_PAGE, (project, after, count, pipeline))


async def named(snapshot: Snapshot, project: str, name: str) -> Row:
    """Return the named environment, or raise PistageError `not_found`."""
    sql = "SELECT project, name, rule, home_id FROM environment WHERE project = ? AND name = ?"
    if (row := await snapshot.row(sql, (project, name))) is None:
        raise PistageError(Code.NOT_FOUND, f"no environment {name[:200]!r}", hint="pistage environment ls lists them")
    return row


async def current(snapshot: Snapshot, project: str, name: str) -> Row | None:
    """Return an environment's most recently started deployment, or None."""
    return await snapshot.row(_LAST.format(""), (project, name))


async def of_task(snapshot: Snapshot, run_id: str, task: str) -> Row | None:
    """Return a task's deployment, or None if the task does not deploy."""
    return await snapshot.row(f"{_SELECT} WHERE run_id = ? AND task = ?", (run_id, task))


async def success_of(snapshot: Snapshot, name: str, run_id: str) -> Row | None:
    """Return a run's deployment to an environment if it succeeded, otherwise None."""
    sql = f"{_SELECT} WHERE run_id = ? AND environment = ? AND +deployment.state = 'succeeded'"
    return await snapshot.row(sql, (run_id, name))


async def previous_success(snapshot: Snapshot, project: str, name: str) -> Row | None:
    """Return the deployment that a rollback of an environment restores by default, or None.

    The target is the last release that was deployed successfully before the current release first appeared. For
    example, after the releases A, B and C, one rollback restores B and a second one restores A. If the latest
    deployment is a rollback that did not succeed, the target is that rollback's target.

    If the target release was deployed several times, its last successful deployment is returned.
    """
    row = await current(snapshot, project, name)
    if row is not None and not (row["is_rollback"] and row["state"] != State.SUCCEEDED):
        row = await snapshot.row(_LAST.format(_BEFORE_RELEASE), (project, name, row["release"], row["is_protected"]))
    return row and await snapshot.row(_LAST.format(f"{_SUCCEEDED} AND release = ?3"), (project, name, row["release"]))


async def environment_view(snapshot: Snapshot, row: Row) -> Environment:
    """Convert an environment to its JSON form for the API."""
    place, rule = (row["project"], row["name"]), codec.from_json(EnvironmentRule, row["rule"])
    return {
        "name": row["name"],
        "rule": {"repositories": list(rule.repositories), "branches": list(rule.branches), "tags": list(rule.tags)}
        if rule.repositories
        else None,
        "current": optional_view(await current(snapshot, *place)),
        "last_success": optional_view(await snapshot.row(_LAST.format(_SUCCEEDED), place)),
        "waiting": await snapshot.value(_WAITING, place),
    }


async def shown(snapshot: Snapshot, project: str, name: str) -> ShownEnvironment:
    """Return an environment with its deployment history in JSON form, or raise PistageError `not_found`."""
    return {
        **await environment_view(snapshot, await named(snapshot, project, name)),
        "history": [_view(row) for row in await snapshot.rows(_HISTORY, (project, name))],
        "rollback_to": optional_view(await previous_success(snapshot, project, name)),
    }


def optional_view(row: Row | None) -> Deployment | None:
    """Convert a deployment row to its JSON form. None is passed through."""
    return None if row is None else _view(row)


def _view(row: Row) -> Deployment:
    return {
        "environment": row["environment"],
        "run_id": row["run_id"],
        "name": row["pipeline"],
        "number": row["number"],
        "task": row["task"],
        "has_run": bool(row["has_run"]),
        "state": row["state"],
        "reason": displayed(row["reason"]),
        "repository": row["repository"],
        "ref": row["ref"],
        "commit": row["commit_id"],
        "started_by": row["started_by"],
        "approved_by": row["approved_by"],
        "is_rollback": bool(row["is_rollback"]),
        "created_at": rfc3339(row["created_at"]),
        "begun_at": rfc3339(row["begun_at"]),
        "finished_at": rfc3339(row["finished_at"]),
    }
