"""Queries for environments and their deployment history, and their conversion to JSON for the API.

An environment is identified by its project, its name and its scope. The scope is the repository that owns it, or "" if
the whole project shares it. A retirement is a deployment that takes an environment down.

`HERE` selects the deployments to one environment, and `NAMED` selects the environment itself. In both, ?1 is the
project, ?2 the name and ?3 the scope. A unary `+` only keeps SQLite from using an index on that column.
"""

from __future__ import annotations

from collections.abc import Collection
from sqlite3 import Row
from typing import Final

from pistage.api_types.environments import Deployment, DeploymentRule, Environment, ShownEnvironment
from pistage.core import codec, limits
from pistage.core.access import UserKind
from pistage.core.machine.deployments import WAITING
from pistage.core.machine.deployments.conditions import PAUSES
from pistage.core.machine.environment_scopes import HERE, NAMED, OF_DEPLOYMENT, ORPHAN, SCOPES, EnvironmentKey
from pistage.core.reason_sentences import cause_of, sentence_of
from pistage.core.repositories.environments import SHARED, EnvironmentRule, PauseKind, select_scope
from pistage.errors import Code, PistageError
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.repositories.deployment_queries import key_in
from pistage.master.state.queries.repositories.rollback_queries import EnvironmentPart, load_parts
from pistage.master.state.timestamps import rfc3339

# Selects deployments. All waiting states are shown as 'waiting'. `has_run` is false once the run has been deleted. An
# unfinished deployment shows the reason of its task.
_SELECT: Final = f"""
SELECT environment, scope, deployment.run_id, pipeline, number, task, release, is_rollback, is_protected, repository_id,
  repository, ref, commit_id, started_by, approved_by, created_at, begun_at, deployment.finished_at, is_retirement,
  position, is_untested, url, IIF(deployment.state IN {WAITING}, 'waiting', deployment.state) AS state,
  EXISTS (SELECT 1 FROM run WHERE run.id = deployment.run_id) AS has_run,
  IIF(deployment.finished_at IS NULL, task.reason, deployment.reason) AS reason
FROM deployment LEFT JOIN task USING (run_id, position)
"""
# Selects the most recently started deployment: `begun` numbers the deployments in the order of their start. Format it
# with a further condition, such as `_SUCCEEDED`, or with "".
_LAST: Final = f"{_SELECT} WHERE {HERE} AND begun IS NOT NULL {{}} ORDER BY begun DESC LIMIT 1"
_SUCCEEDED: Final = "AND deployment.state = 'succeeded'"
_COLUMNS: Final = "project, name, scope, rule, home_id, freeze_reason, frozen_by, is_known, rollback_run, lost_run"
# The state 'kept' means that a run relies on an earlier deployment without repeating it.
_HISTORY: Final = f"""
{_SELECT} WHERE {HERE} AND +deployment.state NOT IN ('planned', 'skipped', 'kept')
ORDER BY id DESC LIMIT {limits.DEPLOYMENTS_KEPT}
"""
_WAITING: Final = f"SELECT COUNT(*) FROM deployment WHERE {HERE} AND state IN {WAITING}"
# Selects a page of environments.
#
#   ?1      the project
#   ?2, ?3  the name and scope of the last environment on the previous page
#   ?4      the size of the page
#   ?5      a pipeline that must have a deployment to the environment, or NULL for no filter
_PAGE: Final = f"""
SELECT {_COLUMNS} FROM environment
WHERE project = ?1
  AND (name, scope) > (?2, ?3)
  AND (?5 IS NULL OR EXISTS (SELECT 1 FROM deployment WHERE {OF_DEPLOYMENT} AND pipeline = ?5))
ORDER BY name, scope LIMIT ?4
"""


async def page(snapshot: Snapshot, project: str, after: str, count: int, *, pipeline: str | None) -> list[Row]:
    """Return a page of a project's deployment environments, ordered by name.

    `after` is a cursor from `cursor_of`. If `pipeline` is given, return only the environments that it deploys to.
    """
    name, _, scope = after.partition(" ")
    return await snapshot.rows(_PAGE, (project, name, scope, count, pipeline))


def cursor_of(row: Row) -> str:
    """Return the `after` argument of `page` that continues after an environment."""
    return f"{row['name']} {row['scope']}".rstrip()


async def named(snapshot: Snapshot, project: str, name: str, repository: str = "") -> Row:
    """Return the environment `name`. If several environments have that name, `repository` selects one by its scope.

    Raise PistageError if the environment does not exist, or if the name remains ambiguous.
    """
    scopes = [one for (one,) in await snapshot.rows(SCOPES, (project, name))]
    scope = select_scope(name[:200], scopes, repository)
    return (await snapshot.rows(f"SELECT {_COLUMNS} FROM environment WHERE {NAMED}", (project, name, scope)))[0]


async def to_configure(snapshot: Snapshot, project: str, name: str, repositories: Collection[str]) -> Row | None:
    """Return the environment that a rule for `repositories` changes, or None if the rule creates one.

    The choice is that of `environment_scopes.prepare_for_rule`. Raise PistageError if the name is ambiguous.
    """
    scopes = [one for (one,) in await snapshot.rows(SCOPES, (project, name))]
    if not repositories:
        return await named(snapshot, project, name) if scopes else None
    scope = next((one for one in scopes if one in {SHARED, *repositories}), None)
    if scope is None:
        scope = await snapshot.value(ORPHAN, (project, name))
    return None if scope is None else await named(snapshot, project, name, scope)


async def current(snapshot: Snapshot, project: str, name: str, scope: str | None = None) -> Row | None:
    """Return an environment's most recently started deployment, or None.

    Without a `scope`, the first environment with this name is used.
    """
    return await snapshot.row(_LAST.format(""), await key_in(snapshot, project, name, scope))


async def of_task(snapshot: Snapshot, run_id: str, task: str) -> Row | None:
    """Return a task's deployment, or None if the task does not deploy."""
    return await snapshot.row(f"{_SELECT} WHERE run_id = ? AND task = ?", (run_id, task))


async def success_of(snapshot: Snapshot, name: str, run_id: str) -> Row | None:
    """Return a run's deployment to an environment if it succeeded, otherwise None."""
    sql = f"{_SELECT} WHERE run_id = ? AND environment = ? AND +deployment.state = 'succeeded' AND NOT is_retirement"
    return await snapshot.row(sql, (run_id, name))


async def target_of(snapshot: Snapshot, name: str, part: EnvironmentPart) -> Row | None:
    """Return the deployment that the rollback of one part of an environment repeats, or None."""
    return None if part.target is None else await success_of(snapshot, name, part.target.run_id)


async def environment_view(snapshot: Snapshot, row: Row) -> Environment:
    """Convert an environment to its JSON form for the API."""
    place = (row["project"], row["name"], row["scope"])
    rule = codec.from_json(EnvironmentRule, row["rule"])
    refs = DeploymentRule(repositories=list(rule.repositories), branches=list(rule.branches), tags=list(rule.tags))
    last = optional_view(await current(snapshot, *place))
    success = await snapshot.row(_LAST.format(_SUCCEEDED), place)
    return {
        "name": row["name"],
        "scope": row["scope"],
        "rule": refs if rule.repositories else None,
        "approved_by": list(rule.approved_by),
        "freeze": {"reason": row["freeze_reason"], "by": row["frozen_by"]} if row["freeze_reason"] else None,
        "pauses": [{"kind": kind, "reason": reason} for kind, reason in pauses_of(row).items()],
        "is_retired": last is not None and last["is_retirement"] and last["state"] == "succeeded",
        "current": last,
        "last_success": optional_view(success),
        "url": success["url"] if success else "",
        "waiting": await snapshot.value(_WAITING, place),
    }


def pauses_of(row: Row) -> dict[PauseKind, str]:
    """Describe each pause of an environment."""
    reasons: dict[PauseKind, str] = {}
    if row["freeze_reason"]:
        reasons[PauseKind.FREEZE] = f"frozen by {row['frozen_by']}: {row['freeze_reason']}"
    if not row["is_known"]:  # a backup was restored, and the pause that follows has not ended
        reasons[PauseKind.RESTORE] = "paused by a restore"
    if row["rollback_run"]:
        reasons[PauseKind.ROLLBACK] = f"paused by the rollback {row['rollback_run']}"
    if row["lost_run"]:
        reasons[PauseKind.LOST] = f"paused by the lost deployment {row['lost_run']}, which may still run"
    return reasons


async def is_service(snapshot: Snapshot, user: str) -> bool:
    """Return whether `user` is a service account, which may not decide for a person."""
    return await snapshot.row("SELECT 1 FROM user WHERE name = ? AND kind = ?", (user, UserKind.SERVICE)) is not None


async def held_deployment(snapshot: Snapshot, name: str, run_id: str) -> tuple[str, list[PauseKind]]:
    """Return the scope of the environment `name` that a run deploys to, and the pauses that block this deployment.

    Raise PistageError `conflict` if the run does not deploy there.
    """
    sql = f"SELECT scope, {PAUSES} FROM deployment WHERE run_id = ? AND +environment = ?"
    row = await snapshot.row(sql, (run_id, name))
    if row is None:
        hint = "pistage environment show lists what waits"
        raise PistageError(Code.CONFLICT, f"that run does not deploy to {name[:200]!r}", hint=hint)
    scope, pauses = row  # `pauses` is a string such as "restore freeze "
    return scope, [PauseKind(one) for one in pauses.split()]


async def shown(snapshot: Snapshot, project: str, name: str, repository: str = "") -> ShownEnvironment:
    """Return an environment with its deployment history in JSON form. Raises the same errors as `named`."""
    row = await named(snapshot, project, name, repository)
    parts = await load_parts(snapshot, EnvironmentKey(project, name, row["scope"]), repository)
    # An environment can have several parts, such as a frontend and a backend, which are rolled back separately. A
    # target is the earlier deployment that a part would return to. With several parts, the user must choose a target.
    targets = []
    for part in parts:
        found = await target_of(snapshot, name, part)
        if found:
            targets.append(_view(found))
    return {
        **await environment_view(snapshot, row),
        "history": [_view(one) for one in await snapshot.rows(_HISTORY, (project, name, row["scope"]))],
        "rollback_to": targets[0] if targets and len(parts) == 1 else None,
        "rollback_choices": targets if len(parts) > 1 else [],
        "warnings": [],
        "removed_repositories": await removed_repositories(snapshot, row),
    }


async def removed_repositories(snapshot: Snapshot, row: Row) -> list[str]:
    """Return the repositories of an environment's rule that were removed, even if their names are in use again."""
    rule: EnvironmentRule = codec.from_json(EnvironmentRule, row["rule"])
    sql = "SELECT id FROM repository WHERE project = ? AND name = ?"
    ids = {name: await snapshot.value(sql, (row["project"], name)) for name in rule.repositories}
    return [name for name, current_id in ids.items() if rule.names_another(name, current_id)]


def optional_view(row: Row | None) -> Deployment | None:
    """Convert a deployment row to its JSON form. None is passed through."""
    return None if row is None else _view(row)


def _view(row: Row) -> Deployment:
    return {
        "environment": row["environment"],
        "scope": row["scope"],
        "release": row["release"],
        "run_id": row["run_id"],
        "name": row["pipeline"],
        "number": row["number"],
        "task": row["task"],
        "has_run": bool(row["has_run"]),
        "state": row["state"],
        "reason": sentence_of(row["reason"] or ""),
        "cause": cause_of(row["reason"] or ""),
        "repository": row["repository"],
        "ref": row["ref"],
        "commit": row["commit_id"],
        "started_by": row["started_by"],
        "approved_by": row["approved_by"],
        # `is_untested` means that tasks after the deployment test it, and have not passed.
        "is_good": row["state"] == "succeeded" and not (row["is_untested"] or row["is_retirement"]),
        "is_rollback": bool(row["is_rollback"]),
        "is_retirement": bool(row["is_retirement"]),
        "created_at": rfc3339(row["created_at"]),
        "begun_at": rfc3339(row["begun_at"]),
        "finished_at": rfc3339(row["finished_at"]),
    }
