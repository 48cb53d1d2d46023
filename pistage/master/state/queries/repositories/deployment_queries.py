"""Queries that give the leader the data it needs to decide whether deployments may proceed.

A deployment is a task that deploys to an environment, such as `production`. Each environment has a lock, so that its
deployments run one at a time. The leader must decide about a deployment in two cases:

1. It is marked `is_stale`: it has just become ready, or its environment has changed since the last decision.
2. It is queued and can take the lock ("has its turn").

- The column `age` is a sequence number, not a duration: higher is newer. It is the deployment's id, except that a retry
  keeps the `age` of the original deployment.
- The column `begun` numbers the deployments in the order in which they took the lock. It is NULL for those that never
  did. `begun_at` is the time at which they took it.
- A preview is a temporary environment for a pull request. A retirement is a deployment that takes an environment down.
- An environment's scope is the repository that owns it, or `SHARED`.

`HERE` selects the deployments to one environment, and `NAMED` selects the environment itself. In both, ?1 is the
project, ?2 the environment's name and ?3 its scope. `OF_DEPLOYMENT` joins a deployment to its environment. `SCOPES`
lists the scopes that have an environment of a given name. A unary `+` keeps SQLite from using an index on that column.
"""

from __future__ import annotations

from sqlite3 import Row
from typing import Final

from pistage.core import codec, limits
from pistage.core.commands import versions
from pistage.core.machine import meta
from pistage.core.machine.deployment_tests import IS_BEING_TESTED
from pistage.core.machine.deployments.conditions import IS_BY_PERSON, PAUSES
from pistage.core.machine.environment_scopes import HERE, NAMED, OF_DEPLOYMENT, SCOPES, EnvironmentKey
from pistage.core.machine.repositories.environments import WAITS_FOR_SLOT
from pistage.core.machine.repositories.rows import COLUMNS, StoredRepository
from pistage.core.machine.runs.matrix import SPEC
from pistage.core.model import State
from pistage.core.plans.git import BRANCHES, GitEvent, PullRequest
from pistage.core.repositories.environments import PREVIEWS, SHARED, EnvironmentRule
from pistage.core.repositories.ref_rules import ref_text
from pistage.core.repositories.releases import OrderedDeployment as OrderedDeployment  # noqa: PLC0414 - a public name here
from pistage.core.repositories.releases import since_retirement
from pistage.master.state.database import Snapshot
from pistage.value import Frozen, replace

_AT_ONCE: Final = 20  # deployments decided per Raft command; each decision may skip thousands of tasks
_OF_TURN: Final = """
deployment.project = turn.project AND deployment.environment = turn.environment AND deployment.scope = turn.scope
"""
# SQL expression: whether the queued deployment with the alias `turn` can take its environment's lock. `_OF_TURN`
# selects the deployments to the same environment. There are three conditions:
#
# - No running deployment holds the lock. There is one exception, which prevents a deadlock: the lock's holder is
#   ignored if its run (`run`) waits for a slot that the run of the queued deployment (`own`) occupies. A slot is a
#   place within the limit of a concurrency group, a queue or a project.
# - No deployment to the environment is being tested. Its tests are later tasks of its run, which keep the lock so that
#   they do not run against another deployment.
# - Nothing pauses the deployment. A freeze, a rollback, a lost deployment or a restore from backup can each pause an
#   environment. `PAUSES` gives those that apply as a string, such as 'freeze rollback ', or ''. A restore alone does
#   not count here, because the leader's decision then asks an admin to confirm the deployment.
_HAS_TURN: Final = f"""
turn.state = 'queued' AND NOT EXISTS (
  SELECT 1 FROM deployment JOIN run ON run.id = deployment.run_id JOIN run AS own ON own.id = turn.run_id
  WHERE deployment.state = 'running' AND {_OF_TURN} AND NOT {WAITS_FOR_SLOT})
AND NOT EXISTS (SELECT 1 FROM deployment INDEXED BY deployment_tested WHERE {_OF_TURN} AND {IS_BEING_TESTED})
AND (SELECT {PAUSES} FROM deployment WHERE id = turn.id) IN ('', 'restore ')
"""
_DUE: Final = f"""
SELECT project, environment, scope FROM deployment WHERE is_stale
UNION SELECT project, environment, scope FROM deployment AS turn WHERE {_HAS_TURN}
"""
# The columns from which `_ordered` builds an `OrderedDeployment`: the facts for comparing it with other deployments.
_ORDERED: Final = """
pipeline, deployment.number, age, is_rollback, is_protected, deployment.repository, commit_id, begun_at, ref, task,
release, contents, watched_contents, deployment.state, run_id, position, is_retirement, is_untested
"""
# The order in which waiting deployments get the lock. Rollbacks go first. The others are grouped by their task, because
# different tasks may deploy different parts. The groups are ordered by their newest deployment, oldest first. Within a
# group, the newest deployment goes first.
_NEXT_FIRST: Final = "is_rollback DESC, MAX(age) OVER (PARTITION BY pipeline, task), age DESC"
# Selects the deployments to decide in the environment (?1 project, ?2 name, ?3 scope). `DeploymentCase` explains the
# columns.
#
# - The first SELECT inside `IN` finds all stale deployments.
# - The second SELECT finds the deployments that have their turn, and keeps the first in the order `_NEXT_FIRST`.
# - `asked_at` is the creation time of the first deployment in the chain of retries, whose id is `age`. If that
#   deployment was removed, `<=` finds the closest deployment before it.
# - `problem` is set if the leader's last attempt to decide failed. Those deployments sort last.
_CASES: Final = f"""
SELECT {_ORDERED}, problem, deployment.repository_id, run.is_untrusted, run.git_event,
  {IS_BY_PERSON} AS is_by_person, {meta.COMMAND_VERSION} >= {versions.PAUSES_SINCE} AS has_pauses,
  (SELECT created_at FROM deployment AS first WHERE first.id <= deployment.age ORDER BY id DESC LIMIT 1) AS asked_at,
  (SELECT commit_id FROM head WHERE (repository_id, ref) = (deployment.repository_id, deployment.ref)) AS head
FROM deployment JOIN run ON run.id = run_id WHERE deployment.id IN (
  SELECT id FROM deployment WHERE is_stale AND {HERE}
  UNION ALL SELECT id FROM (
    SELECT id FROM deployment AS turn WHERE (project, environment, scope) = (?1, ?2, ?3)
    AND NOT is_stale AND {_HAS_TURN}
    ORDER BY {_NEXT_FIRST}, id LIMIT 1))
ORDER BY problem != '', {_NEXT_FIRST}, deployment.id LIMIT {_AT_ONCE}
"""
# Selects the ?4 most recently started deployments, and the successes that are exempt from retention (`is_kept`).
_HISTORY: Final = f"""
SELECT {_ORDERED} FROM deployment WHERE id IN (
  SELECT id FROM (
    SELECT id FROM deployment WHERE {HERE} AND begun IS NOT NULL ORDER BY begun DESC LIMIT ?4)
  UNION ALL SELECT id FROM deployment WHERE {HERE} AND is_kept)
ORDER BY begun DESC
"""
# Selects an environment's fence, its rule, and the name of its home repository (see `DeploymentCase.home`). The name
# comes from the deployment history so that it survives the repository's removal, which must not let other repositories
# deploy there.
_ENVIRONMENT: Final = f"""
SELECT fence, rule, (
  SELECT repository FROM deployment WHERE {HERE} AND +repository_id = home_id ORDER BY id DESC LIMIT 1)
FROM environment WHERE {NAMED}
"""
_NEW_ENVIRONMENT: Final = (0, "{}", None)  # stands in for a missing row: fence 0, an empty rule, and no home
# Selects the task at position ?2 of the run ?1. For a matrix (`legs_max` is set), it selects the jobs instead, which
# have ?2 in `leg_of`. `demand` is what a task needs of its agent, `SPEC` is its plan, and `late` has the values of its
# runtime expressions.
_JOBS: Final = f"""
SELECT task.name, task.demand, {SPEC} AS spec, task_values.late, task_values.matrix
FROM task LEFT JOIN task_values USING (run_id, position)
WHERE task.run_id = ?1 AND ?2 IN (task.position, task.leg_of) AND task.legs_max IS NULL ORDER BY task.name
"""
# Closing a pull request starts a run that retires its preview environment. This query selects a ref that still uses the
# environment. The table `head` has one row for each existing branch, tag and open pull request.
#
#   ?1  the id of the retiring run. `own` is this run, with its pull request's source `branch` and target `base`.
#   ?2  the ref of the environment's latest deployment, or ''
#   ?3  the environment's name
#   ?4  the environment's scope
#
# The outer WHERE has three alternatives. In order, they select:
#
# - The closed pull request itself, if it was reopened. The JOIN requires that it has the same base as before.
# - The ref ?2, unless that is the source branch of the closed pull request.
# - Another pull request from the same source branch. It counts only if it or the branch has deployed to this
#   environment, because pull request 7 may use `review/7` while pull request 8 uses `review/8`.
#
# If a person started the retiring run through the API, `own` is empty. The query then finds no ref.
_REF_STILL_USING: Final = """
SELECT head.ref FROM (
  SELECT project, repository_id, git_ref, json_extract(plan, '$.git.pull_request.branch') AS branch,
    json_extract(plan, '$.git.pull_request.base') AS base
  FROM run WHERE id = ?1 AND json_extract(started_by, '$.kind') IS NOT 'api'
) AS own JOIN head ON head.repository_id = own.repository_id
  AND (head.ref != own.git_ref OR json_extract(head.pull_request, '$.base') = own.base)
WHERE head.ref = own.git_ref
  OR head.ref = ?2 AND head.ref != 'refs/heads/' || own.branch
  OR json_extract(head.pull_request, '$.branch') = own.branch
     AND json_extract(head.pull_request, '$.is_fork') IS 0
     AND EXISTS (SELECT 1 FROM deployment WHERE (project, environment, scope) = (own.project, ?3, ?4)
                 AND +deployment.ref IN (head.ref, 'refs/heads/' || own.branch))
ORDER BY head.ref LIMIT 1
"""
# Selects each preview environment whose most recently started deployment (`last`) belongs to a pull request and did not
# retire it. The parameters are the project, the repository's id, and a prefix of the deployment's ref. CROSS JOIN makes
# SQLite read the tables in the written order.
_LIVE_PREVIEWS: Final = f"""
SELECT environment, json_extract(plan, '$.git.pull_request') AS about FROM environment
CROSS JOIN deployment AS last ON last.id = (
  SELECT id FROM deployment WHERE {OF_DEPLOYMENT} AND begun IS NOT NULL ORDER BY begun DESC LIMIT 1)
CROSS JOIN run ON run.id = run_id
WHERE environment.project = ? AND environment.name GLOB '{PREVIEWS}*'
  AND last.repository_id = ?
  AND NOT (is_retirement AND last.state = 'succeeded')
  AND run.pull_request IS NOT NULL
  AND last.ref GLOB ? || '*'
ORDER BY environment
"""
_HEAD: Final = "SELECT commit_id FROM head WHERE repository_id = ? AND ref = 'refs/heads/' || ?"


class DeploymentCase(Frozen):
    """The data from which the leader decides whether a waiting deployment may proceed.

    This includes the access rule of the target environment and the earlier deployments to that environment. `fence` is
    the version number of the environment's state at the time the data was read.
    """

    run_id: str
    position: int
    own: OrderedDeployment  # the deployment to decide
    has_problem: bool  # the leader's last attempt to decide it failed
    is_untrusted: bool
    repository_id: str | None
    stored: StoredRepository | None  # None if the run has no repository, or it was removed
    ref: str
    default_branch: str
    default_head: str | None
    environment: str
    fence: int
    rule: EnvironmentRule
    home: str | None  # repository of the last deployment from a default branch or from a ref that the rule allows
    begun: tuple[OrderedDeployment, ...]  # the environment's started deployments, latest first
    known_since: int = 0  # `begun` may be missing deployments from before this time
    scope: str = SHARED
    is_by_person: bool = False  # a person started the run, or retried this very deployment
    used_by: str = ""  # for the retirement by a closed pull request: who else still uses the environment
    head: str | None = None  # the latest commit of `ref`
    has_pauses: bool = True  # False while some master is too old to pause an environment after a rollback
    asked_at: int = 0  # when the first run in its chain of retries was created; an earlier time if that run is removed


async def due_environments(snapshot: Snapshot) -> list[EnvironmentKey]:
    """Return the environments that have a deployment waiting for the leader to allow or reject it."""
    return [EnvironmentKey(*row) for row in await snapshot.rows(_DUE)]


async def key_in(snapshot: Snapshot, project: str, name: str, scope: str | None) -> EnvironmentKey:
    """Return the key of an environment. Without a `scope`, that is the first environment with the name."""
    if scope is None:
        (scope,) = await snapshot.row(SCOPES, (project, name)) or (SHARED,)
    return EnvironmentKey(project, name, str(scope))


async def load_history(snapshot: Snapshot, key: EnvironmentKey) -> tuple[OrderedDeployment, ...]:
    """Load the recent deployments that started in an environment, and those of its retained releases, latest first."""
    return tuple(map(_ordered, await snapshot.rows(_HISTORY, (*key, limits.DEPLOYMENTS_KEPT))))


async def due_cases(snapshot: Snapshot, project: str, name: str, scope: str | None = None) -> list[DeploymentCase]:
    """Load the next deployments to the environment `name` that the leader must allow or reject.

    Each item has the data needed for that decision. The items are in the order in which the deployments would get the
    environment's lock.
    """
    key = await key_in(snapshot, project, name, scope)
    fence, rule, home = await snapshot.row(_ENVIRONMENT, key) or _NEW_ENVIRONMENT
    history = await load_history(snapshot, key)
    begun = history[: limits.DEPLOYMENTS_KEPT]  # beyond these, the history has gaps: only retained releases remain
    # The history may lack deployments for two reasons: a backup was restored, or the history was cut off at the limit.
    # Each reason gives a time before which deployments are unknown. The time is 0 if the reason does not apply.
    (restored_at,) = await snapshot.row("SELECT value FROM meta WHERE key = ?", (meta.RESTORED_AT,)) or (0,)
    is_cut_off = len(begun) == limits.DEPLOYMENTS_KEPT
    complete_since = begun[-1].begun_at if is_cut_off else 0
    cases = []
    for row in await snapshot.rows(_CASES, key):
        stored = await repository_of(snapshot, row["repository_id"])
        default_head = await snapshot.row(_HEAD, (stored.id, stored.default_branch)) if stored else None
        case = DeploymentCase(
            run_id=row["run_id"],
            position=row["position"],
            own=_ordered(row),
            has_problem=bool(row["problem"]),
            is_untrusted=bool(row["is_untrusted"]),
            repository_id=row["repository_id"],
            stored=stored,
            ref=row["ref"] or "",
            default_branch=stored.default_branch if stored else "",
            default_head=default_head["commit_id"] if default_head else None,
            environment=name,
            fence=fence,
            rule=codec.from_json(EnvironmentRule, rule),
            home=home,
            begun=begun,
            known_since=max(int(restored_at), complete_since),
            scope=key.scope,
            is_by_person=bool(row["is_by_person"]),
            head=row["head"],
            has_pauses=bool(row["has_pauses"]),
            asked_at=row["asked_at"] or 0,
        )
        if case.own.is_retirement and row["git_event"] == GitEvent.PULL_REQUEST_CLOSED:
            case = replace(case, used_by=await _still_used_by(snapshot, case))
        cases.append(case)
    return cases


async def deployments_of_run(snapshot: Snapshot, run_id: str) -> list[Row]:
    """Return the environment of each deploying task of a run, and whether the task rolls it back."""
    sql = "SELECT run_id, task, environment, scope, is_rollback FROM deployment WHERE run_id = ?"
    return await snapshot.rows(sql, (run_id,))


async def live_previews(snapshot: Snapshot, project: str, repository_id: str, refs: str = "") -> dict[str, PullRequest]:
    """Map each preview of a repository that is not retired to its pull request, as it was when it last deployed.

    `refs` is the prefix of the refs whose runs count.
    """
    rows = await snapshot.rows(_LIVE_PREVIEWS, (project, repository_id, refs))
    return {name: codec.from_json(PullRequest, about) for name, about in rows}


async def jobs_of(snapshot: Snapshot, case: DeploymentCase) -> list[Row]:
    """Load the definition and runtime values of a deploying task, or of each job if it is a matrix."""
    return await snapshot.rows(_JOBS, (case.run_id, case.position))


async def repository_of(snapshot: Snapshot, repository_id: str | None) -> StoredRepository | None:
    """Return a deployment's repository, or None if it has none or the repository was removed."""
    row = await snapshot.row(f"SELECT {COLUMNS} FROM repository WHERE id = ?", (repository_id,))
    return None if row is None else StoredRepository.of(tuple(row))


async def _still_used_by(snapshot: Snapshot, case: DeploymentCase) -> str:
    """Name who still uses an environment that a closed pull request is about to retire. Return "" if nobody does.

    Look at the latest deployment since the environment was last retired. If it came from another repository or from
    the default branch, return its title. Otherwise return the ref that `_REF_STILL_USING` finds.
    """
    last = next(iter(since_retirement(case.begun)), None)
    if last is not None and (last.repository != case.own.repository or last.ref == BRANCHES + case.default_branch):
        return last.title
    last_deployed_ref = "" if last is None else last.ref
    row = await snapshot.row(_REF_STILL_USING, (case.run_id, last_deployed_ref, case.environment, case.scope))
    return "" if row is None else ref_text(row["ref"])


def _ordered(row: Row) -> OrderedDeployment:
    commit = row["commit_id"] or ""
    title = f"{row['pipeline']}#{row['number']}"
    if commit:
        title += f" (commit {commit[:7]})"
    return OrderedDeployment(
        title=title,
        age=row["age"],
        is_rollback=bool(row["is_rollback"]),
        is_protected=bool(row["is_protected"]),
        repository=row["repository"],
        commit=commit,
        begun_at=row["begun_at"] or 0,
        ref=row["ref"] or "",
        file=row["pipeline"].removeprefix(row["repository"] or ""),
        task=row["task"],
        release=row["release"],
        contents=row["contents"],
        watched_contents=row["watched_contents"],
        has_succeeded=row["state"] == State.SUCCEEDED,
        run_id=row["run_id"],
        position=row["position"],
        is_retirement=bool(row["is_retirement"]),
        is_untested=bool(row["is_untested"]),
    )
