"""Finds the parts of an environment that a rollback could mean, and the release to which each would return.

A part is what one task of one repository deploys. For example, if the tasks `api` and `web` both deploy to
`production`, that environment has two parts. They are found from the environment's history in three steps:

1. Select the repositories that may still deploy there. Pipeline files that users submitted directly count as one
   repository, named None.
2. In each of them, select the tasks that still deploy there. A task that was renamed or removed is no separate part.
3. For each task, find the last good release that differs from the current one. After the releases A, B and C, one
   rollback restores B, and a second restores A.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from sqlite3 import Row
from typing import Final

from pistage.core import codec
from pistage.core.machine.deployments.results import HAS_STARTED
from pistage.core.machine.environment_scopes import HERE, NAMED, EnvironmentKey
from pistage.core.plans.git import BRANCHES, GitEvent
from pistage.core.repositories.environments import SHARED, SUBMITTED, EnvironmentRule
from pistage.core.repositories.releases import OrderedDeployment, previous_release, since_retirement
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.repositories.deployment_queries import load_history
from pistage.value import Frozen

# `HERE` and `NAMED` take an `EnvironmentKey` as their parameters.
# The deployment that holds the environment's lock.
_HOLDER: Final = f"SELECT run_id, position FROM deployment WHERE {HERE} AND state = 'running'"
_ENVIRONMENT: Final = f"SELECT rule, home_id FROM environment WHERE {NAMED}"
_IS_CONNECTED: Final = "SELECT 1 FROM repository WHERE project = ? AND name = ?"
_RUN: Final = "SELECT id, project, name, repository, repository_id, git_ref, git_file, git_event FROM run WHERE id = ?"
# The JSON list of the pipeline files on a repository's default branch. There is no row if they have not been read.
_FILES: Final = f"""
SELECT files FROM repository JOIN head ON head.repository_id = repository.id AND ref = '{BRANCHES}' || default_branch
WHERE repository.project = ? AND repository.name = ? AND files IS NOT NULL
"""
_LATEST_OF_FILE: Final = """
SELECT id, name, git_event FROM run INDEXED BY run_by_file
WHERE project = ? AND repository = ? AND git_ref = ? AND git_file = ? AND retry_of IS NULL ORDER BY id DESC LIMIT 1
"""
_LATEST_OF_NAME: Final = """
SELECT id, name, git_event FROM run INDEXED BY run_by_name
WHERE project = ? AND name = ? AND retry_of IS NULL ORDER BY id DESC LIMIT 1
"""
# The tasks of a run, without matrix jobs. `environment` is NULL for a task that has no deployment.
_TASKS: Final = """
SELECT name, environment FROM task LEFT JOIN deployment USING (run_id, position) WHERE run_id = ? AND leg_of IS NULL
"""


class EnvironmentPart(Frozen):
    """The `latest` deployment of a part, and the `target` that its rollback repeats, if there is one."""

    latest: OrderedDeployment
    target: OrderedDeployment | None


async def load_parts(snapshot: Snapshot, key: EnvironmentKey, repository: str = "") -> list[EnvironmentPart]:
    """Load the current parts of an environment, or those of one `repository`. The last deployed comes first.

    `repository` may also be one of the scopes `SHARED` ("") and `SUBMITTED`. These name no repository, and so select
    all current ones.
    """
    history = await _started_history(snapshot, key)
    names_repository = repository not in {SHARED, SUBMITTED}
    repositories = [repository] if names_repository else await _deploying_repositories(snapshot, key, history)
    parts = []
    for name in repositories:
        of_repository = [one for one in history if one.repository == name]
        latest_of_tasks = await _latest_of_deploying_tasks(snapshot, key, of_repository)
        for latest in latest_of_tasks:
            if len(latest_of_tasks) == 1:
                of_part = of_repository  # including the deployments under a former name of the only task
            else:
                of_part = [deployment for deployment in of_repository if deployment.has_task_of(latest)]
            parts.append(EnvironmentPart(latest=latest, target=previous_release(of_part)))
    return parts


async def _started_history(snapshot: Snapshot, key: EnvironmentKey) -> Sequence[OrderedDeployment]:
    """Load the deployments since the environment was last retired (torn down), latest first.

    The latest one may hold the environment's lock without having started a step. It has then replaced nothing, and is
    left out.
    """
    history = await load_history(snapshot, key)
    holder = await snapshot.row(_HOLDER, key)
    if holder is not None:
        details = await snapshot.of_runs([holder["run_id"]])  # a snapshot that can read the run even if it is compacted
        if not await details.row(HAS_STARTED, tuple(holder)):
            history = history[1:]
    return since_retirement(history)


async def _deploying_repositories(
    snapshot: Snapshot, key: EnvironmentKey, history: Sequence[OrderedDeployment]
) -> list[str | None]:
    """Return the repository that deployed last, and each other one in `history` that may still deploy there."""
    names = list(dict.fromkeys(one.repository for one in history))
    # `home_id` is the repository of the last "protected" deployment: one from the default branch, or one that the
    # environment's rule allows. An environment without a row has an empty rule.
    rule_json, home_id = await snapshot.row(_ENVIRONMENT, key) or ("{}", None)
    rule: EnvironmentRule = codec.from_json(EnvironmentRule, rule_json)
    selected = names[:1]
    for name in names[1:]:
        if name is None:  # submitted files may deploy only without a rule, and before any protected deployment
            may_deploy = not rule.repositories and home_id is None
        else:
            # A rule lists the allowed repositories. Without one, the environment must be shared or the repository's.
            is_allowed = name in rule.repositories if rule.repositories else key.scope in {SHARED, name}
            may_deploy = is_allowed and await snapshot.row(_IS_CONNECTED, (key.project, name)) is not None
        if may_deploy:
            selected.append(name)
    return selected


async def _latest_of_deploying_tasks(
    snapshot: Snapshot, key: EnvironmentKey, history: Sequence[OrderedDeployment]
) -> list[OrderedDeployment]:
    """Return the latest deployment of the task that deployed last, and of each other task that still deploys there.

    `history` has the deployments of one repository.
    """
    candidates = _latest_of_each_task(history)
    if len(candidates) < 2:
        return candidates
    # Whether a task still exists is checked on the ref from which its file has last deployed. The task's own ref would
    # not do: the tag v1.0 keeps a task forever, even if v2.0 has renamed it.
    last_deploying_run_by_file: dict[str, Row] = {}
    selected = []
    for deployment in candidates:
        has_deployed_last = deployment is candidates[0]
        run = await snapshot.row(_RUN, (deployment.run_id,))
        if run is None:  # it has been deleted
            if has_deployed_last:
                selected.append(deployment)
            continue
        deploying_run = last_deploying_run_by_file.setdefault(run["git_file"] or run["name"], run)
        if has_deployed_last or await _still_deploys(snapshot, key, run["name"], deployment.task, deploying_run):
            selected.append(deployment)
    return selected


def _latest_of_each_task(history: Sequence[OrderedDeployment]) -> list[OrderedDeployment]:
    """Return the latest deployment of each task, latest first.

    A rollback may repeat a task that has been renamed since, so rollbacks count only if there is nothing else.
    """
    without_rollbacks = [deployment for deployment in history if not deployment.is_rollback]
    by_task: dict[tuple[str, str], OrderedDeployment] = {}
    for deployment in without_rollbacks or history:
        by_task.setdefault((deployment.file, deployment.task), deployment)
    return list(by_task.values())


async def _still_deploys(snapshot: Snapshot, key: EnvironmentKey, pipeline: str, task: str, deploying_run: Row) -> bool:
    """Return whether the newest version of the file of `deploying_run` still has `task` deploy to the environment."""
    newest_run = await _newest_run_of_file(snapshot, key.project, pipeline, deploying_run)
    if newest_run is None:
        return False
    details = await snapshot.of_runs([newest_run["id"]])  # the run may be compacted
    rows = await details.rows(_TASKS, (newest_run["id"],))
    environment_by_task = {row["name"]: row["environment"] for row in rows}
    if not environment_by_task:  # the file was refused, which says nothing about its tasks
        return True
    if newest_run["name"] != pipeline or task not in environment_by_task:
        return False
    # The parameters of a submitted run (which has no Git event) or a manual run may have chosen another environment
    # for that run only.
    if newest_run["git_event"] in {None, GitEvent.MANUAL}:
        return True
    return environment_by_task[task] in {None, key.name}  # None: it had no deployment in that run


async def _newest_run_of_file(snapshot: Snapshot, project: str, pipeline: str, run: Row) -> Row | None:
    """Return the newest run with the file and ref of `run`, or None if the default branch no longer has the file.

    A submitted file is identified by the name of its `pipeline`. Retries are ignored, because they repeat an old
    version of the file.
    """
    if run["repository"] is None:
        return await snapshot.row(_LATEST_OF_NAME, (project, pipeline)) or run
    default_branch = await snapshot.row(_FILES, (project, run["repository"]))
    if default_branch is not None and run["git_file"] not in json.loads(default_branch["files"]):
        return None
    return await snapshot.row(_LATEST_OF_FILE, (project, run["repository"], run["git_ref"], run["git_file"])) or run
