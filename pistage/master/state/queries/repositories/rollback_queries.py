"""Finds the parts of an environment that a rollback could mean, and the release to which each would return.

A part is what one task of one repository deploys. For example, if the tasks `api` and `web` both deploy to
`production`, that environment has two parts. A task that was renamed or removed does not count as a separate part.

A run of a pipeline file that a user submitted directly has no repository, which is None below. The conditions `NAMED`
and `HERE` take an `EnvironmentKey` as their parameters: the environment's project, name and scope. The scope is the
repository that owns the environment, `SHARED` if the whole project shares it, or `SUBMITTED` if no repository has used
it yet.

A rollback repeats the last good release that differs from the current one. After the releases A, B and C, one rollback
restores B, and a second restores A. To "retire" an environment is to tear it down, so earlier releases do not count.

A deployment is "protected" if it is from the default branch, or if the environment's rule allows it.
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
    parts = []
    names = [repository] if names_repository else await _current_repositories(snapshot, key, history)
    for name in names:
        own = [one for one in history if one.repository == name]
        latest_of_tasks = await _current_tasks(snapshot, key, own)
        for latest in latest_of_tasks:
            # If the repository has only one current task, all its deployments belong to that task, even those that ran
            # under a former name of the task.
            of_part = [one for one in own if len(latest_of_tasks) == 1 or one.has_task_of(latest)]
            parts.append(EnvironmentPart(latest=latest, target=previous_release(of_part)))
    return parts


async def _started_history(snapshot: Snapshot, key: EnvironmentKey) -> Sequence[OrderedDeployment]:
    """Load the deployments since the environment was last retired, latest first.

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


async def _current_repositories(
    snapshot: Snapshot, key: EnvironmentKey, history: Sequence[OrderedDeployment]
) -> list[str | None]:
    """Return the repository that deployed last, and each other one in `history` that may still deploy there."""
    names = list(dict.fromkeys(one.repository for one in history))
    # `home_id` is the repository of the last protected deployment. An environment without a row has an empty rule.
    rule_json, home_id = await snapshot.row(_ENVIRONMENT, key) or ("{}", None)
    rule: EnvironmentRule = codec.from_json(EnvironmentRule, rule_json)
    current = names[:1]
    for name in names[1:]:
        if name is None:  # submitted files may deploy only without a rule, and before any protected deployment
            may_deploy = not rule.repositories and home_id is None
        else:
            # A rule lists the allowed repositories. Without one, the environment must be shared or the repository's.
            is_allowed = name in rule.repositories if rule.repositories else key.scope in {SHARED, name}
            may_deploy = is_allowed and await snapshot.row(_IS_CONNECTED, (key.project, name)) is not None
        if may_deploy:
            current.append(name)
    return current


async def _current_tasks(
    snapshot: Snapshot, key: EnvironmentKey, history: Sequence[OrderedDeployment]
) -> list[OrderedDeployment]:
    """Return the latest deployment of the task that deployed last, and of each other task that still deploys there.

    `history` has the deployments of one repository. A rollback may repeat a task that has been renamed since, so
    rollbacks do not make a task current.
    """
    latest: dict[tuple[str, str], OrderedDeployment] = {}
    without_rollbacks = [one for one in history if not one.is_rollback]
    for one in without_rollbacks or history:  # rollbacks count only if there is nothing else
        latest.setdefault((one.file, one.task), one)
    if len(latest) < 2:
        return list(latest.values())
    current: list[OrderedDeployment] = []
    # The newest deploying run of each pipeline file. Whether a task still exists is checked on the ref of that run.
    # The task's own ref would not do: the tag v1.0 keeps a task forever, even if v2.0 has renamed it.
    newest_runs: dict[str, Row] = {}
    for place, one in enumerate(latest.values()):
        has_deployed_last = place == 0
        run = await snapshot.row(_RUN, (one.run_id,))
        if run is None:  # it has been deleted
            is_current = has_deployed_last
        else:
            deploying_run = newest_runs.setdefault(run["git_file"] or run["name"], run)
            is_current = has_deployed_last or await _still_deploys(snapshot, key, run["name"], one.task, deploying_run)
        if is_current:
            current.append(one)
    return current


async def _still_deploys(snapshot: Snapshot, key: EnvironmentKey, pipeline: str, task: str, run: Row) -> bool:
    """Return whether `task` of `pipeline` still exists, and may still deploy to the environment.

    `run` is the newest run of the task's file that has deployed there. It only supplies the file and the ref. The
    answer comes from `latest`: the latest run of that file and ref, whether or not it has deployed. For a submitted
    file, `latest` is found by the pipeline's name. Retries are ignored, because they repeat an old version of the file.
    """
    if run["repository"] is None:
        latest = await snapshot.row(_LATEST_OF_NAME, (key.project, pipeline)) or run
    else:
        head = await snapshot.row(_FILES, (key.project, run["repository"]))
        if head is not None and run["git_file"] not in json.loads(head["files"]):
            return False  # the default branch does not have the file any more
        file_on_ref = (key.project, run["repository"], run["git_ref"], run["git_file"])
        latest = await snapshot.row(_LATEST_OF_FILE, file_on_ref) or run
    details = await snapshot.of_runs([latest["id"]])  # the run may be compacted
    rows = await details.rows(_TASKS, (latest["id"],))
    environments = {row["name"]: row["environment"] for row in rows}
    if not environments:  # the file was refused, which says nothing about its tasks
        return True
    if latest["name"] != pipeline or task not in environments:
        return False
    # The parameters of a submitted or manual run may have chosen another environment for that run only.
    has_parameters = latest["git_event"] in {None, GitEvent.MANUAL}  # a submitted run has no Git event
    has_moved_elsewhere = environments[task] not in {None, key.name}  # None: it had no deployment in that run
    return has_parameters or not has_moved_elsewhere
