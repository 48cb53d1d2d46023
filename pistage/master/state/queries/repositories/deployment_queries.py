"""Queries that give the leader the data it needs to decide whether deployments may proceed.

A deployment is a task that deploys to an environment, such as `production`. Each environment has a lock, so that its
deployments run one at a time. The leader must decide about a deployment in two cases:

1. It is marked `is_stale`: it has just become ready, or its environment has changed since the last decision.
2. It is queued and can take the lock ("has its turn").

Two columns of `deployment` give an order. `age` is the order of creation, in which higher is newer. It is the
deployment's id, except that a retry keeps the `age` of its original. `begun` is the order of taking the lock, and is
NULL for a deployment that never took it.

An environment's key is its project, its name and its scope, which is the repository that owns it or `SHARED`. The SQL
condition `HERE` selects the deployments to an environment, and `NAMED` its own row. Both take the key as ?1 to ?3.
"""

from __future__ import annotations

from sqlite3 import Row
from typing import Final

from pistage.core import codec, limits
from pistage.core.commands import versions
from pistage.core.machine import meta
from pistage.core.machine.deployment_tests import IS_BEING_TESTED
from pistage.core.machine.deployments.conditions import IS_BY_PERSON, PAUSES
from pistage.core.machine.environment_scopes import HERE, NAMED, SCOPES, EnvironmentKey
from pistage.core.machine.repositories.environments import WAITS_FOR_SLOT
from pistage.core.machine.repositories.rows import COLUMNS, StoredRepository
from pistage.core.machine.runs.matrix import SPEC
from pistage.core.model import State
from pistage.core.plans.git import BRANCHES, GitEvent, PullRequest
from pistage.core.repositories.environments import SHARED, EnvironmentRule
from pistage.core.repositories.releases import OrderedDeployment as OrderedDeployment  # noqa: PLC0414 - a public name here
from pistage.core.repositories.releases import since_retirement
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.repositories import preview_queries
from pistage.value import Frozen, replace

_AT_ONCE: Final = 20  # deployments decided per Raft command; each decision may skip thousands of tasks

# The next five conditions are about a queued deployment with the alias `turn`.
_SAME_ENVIRONMENT: Final = """
deployment.project = turn.project AND deployment.environment = turn.environment AND deployment.scope = turn.scope
"""
# To prevent a deadlock, the lock's holder does not count if its `run` waits for a slot that the run of `turn` occupies.
_LOCK_IS_FREE: Final = f"""NOT EXISTS (
  SELECT 1 FROM deployment JOIN run ON run.id = deployment.run_id JOIN run AS own ON own.id = turn.run_id
  WHERE deployment.state = 'running' AND {_SAME_ENVIRONMENT} AND NOT {WAITS_FOR_SLOT})"""
# The later tasks that test a deployment keep its lock, so that they do not run against another deployment.
_NO_TESTS_RUN: Final = f"""NOT EXISTS (
  SELECT 1 FROM deployment INDEXED BY deployment_tested WHERE {_SAME_ENVIRONMENT} AND {IS_BEING_TESTED})"""
# `PAUSES` is a string such as 'freeze rollback '. The pause after a restore does not count, because the leader's
# decision then asks an admin to confirm the deployment.
_IS_NOT_PAUSED: Final = f"(SELECT {PAUSES} FROM deployment WHERE id = turn.id) IN ('', 'restore ')"
_HAS_TURN: Final = f"turn.state = 'queued' AND {_LOCK_IS_FREE} AND {_NO_TESTS_RUN} AND {_IS_NOT_PAUSED}"

_DUE: Final = f"""
SELECT project, environment, scope FROM deployment WHERE is_stale
UNION SELECT project, environment, scope FROM deployment AS turn WHERE {_HAS_TURN}
"""
# The columns of an `OrderedDeployment`: the facts for comparing a deployment with others.
_ORDERED_COLUMNS: Final = """
pipeline, deployment.number, age, is_rollback, is_protected, deployment.repository, commit_id, begun_at, ref, task,
release, contents, watched_contents, deployment.state, run_id, position, is_retirement, is_untested
"""
# The order in which waiting deployments get the lock. Rollbacks go first. The others are grouped by their task, because
# different tasks may deploy different parts. The groups are ordered by their newest deployment, oldest first. Within a
# group, the newest deployment goes first.
_NEXT_FIRST: Final = "is_rollback DESC, MAX(age) OVER (PARTITION BY pipeline, task), age DESC"
# The id of the deployment that gets the lock next, among those that have their turn and are not stale.
_NEXT_IN_TURN: Final = f"""
SELECT id FROM deployment AS turn WHERE (project, environment, scope) = (?1, ?2, ?3) AND NOT is_stale AND {_HAS_TURN}
ORDER BY {_NEXT_FIRST}, id LIMIT 1
"""
# The creation time of the first deployment in a chain of retries, whose id is `age`. If that deployment was removed,
# `<=` finds the closest one before it.
_ASKED_AT: Final = """
SELECT created_at FROM deployment AS first WHERE first.id <= deployment.age ORDER BY id DESC LIMIT 1
"""
# Selects the deployments to decide in one environment; see `DeploymentCase`. Those on which the leader has failed to
# decide before, and which therefore have a `problem`, come last.
_CASES: Final = f"""
SELECT {_ORDERED_COLUMNS}, problem, deployment.repository_id, run.is_untrusted, run.git_event,
  {IS_BY_PERSON} AS is_by_person, {meta.COMMAND_VERSION} >= {versions.PAUSES_SINCE} AS has_pauses,
  ({_ASKED_AT}) AS asked_at,
  (SELECT commit_id FROM head WHERE (repository_id, ref) = (deployment.repository_id, deployment.ref)) AS head
FROM deployment JOIN run ON run.id = run_id WHERE deployment.id IN (
  SELECT id FROM deployment WHERE is_stale AND {HERE} UNION ALL SELECT id FROM ({_NEXT_IN_TURN}))
ORDER BY problem != '', {_NEXT_FIRST}, deployment.id LIMIT {_AT_ONCE}
"""

# Selects the ?4 most recently started deployments, and the successes that are exempt from retention (`is_kept`).
_HISTORY: Final = f"""
SELECT {_ORDERED_COLUMNS} FROM deployment WHERE id IN (
  SELECT id FROM (
    SELECT id FROM deployment WHERE {HERE} AND begun IS NOT NULL ORDER BY begun DESC LIMIT ?4)
  UNION ALL SELECT id FROM deployment WHERE {HERE} AND is_kept)
ORDER BY begun DESC
"""
# Selects an environment's fence, its rule, and the name of its home repository (see `DeploymentCase.home`). The name
# comes from the deployment history so that it survives the repository's removal, which must not let other repositories
# deploy there. The unary `+` keeps SQLite from using an index on that column.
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
_BRANCH_HEAD: Final = "SELECT commit_id FROM head WHERE repository_id = ? AND ref = 'refs/heads/' || ?"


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
    return tuple(map(_ordered_deployment_of, await snapshot.rows(_HISTORY, (*key, limits.DEPLOYMENTS_KEPT))))


async def due_cases(snapshot: Snapshot, project: str, name: str, scope: str | None = None) -> list[DeploymentCase]:
    """Load the next deployments to the environment `name` that the leader must allow or reject.

    Each item has the data needed for that decision. The items are in the order in which the deployments would get the
    environment's lock.
    """
    key = await key_in(snapshot, project, name, scope)
    fence, rule, home = await snapshot.row(_ENVIRONMENT, key) or _NEW_ENVIRONMENT
    history = await load_history(snapshot, key)
    begun = history[: limits.DEPLOYMENTS_KEPT]  # beyond these, the history has gaps: only retained releases remain
    restored_at = await _restored_at(snapshot)
    is_cut_off = len(begun) == limits.DEPLOYMENTS_KEPT
    cut_off_at = begun[-1].begun_at if is_cut_off else 0
    cases = []
    for row in await snapshot.rows(_CASES, key):
        stored = await repository_of(snapshot, row["repository_id"])
        default_head = await snapshot.row(_BRANCH_HEAD, (stored.id, stored.default_branch)) if stored else None
        case = DeploymentCase(
            run_id=row["run_id"],
            position=row["position"],
            own=_ordered_deployment_of(row),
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
            known_since=max(restored_at, cut_off_at),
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
    return await preview_queries.load_live_previews(snapshot, project, repository_id, refs)


async def jobs_of(snapshot: Snapshot, case: DeploymentCase) -> list[Row]:
    """Load the definition and runtime values of a deploying task, or of each job if it is a matrix."""
    return await snapshot.rows(_JOBS, (case.run_id, case.position))


async def repository_of(snapshot: Snapshot, repository_id: str | None) -> StoredRepository | None:
    """Return a deployment's repository, or None if it has none or the repository was removed."""
    row = await snapshot.row(f"SELECT {COLUMNS} FROM repository WHERE id = ?", (repository_id,))
    return None if row is None else StoredRepository.of(tuple(row))


async def _restored_at(snapshot: Snapshot) -> int:
    """Return when the cluster was restored from a backup, which may lack deployments, or 0 if it never was."""
    (restored_at,) = await snapshot.row("SELECT value FROM meta WHERE key = ?", (meta.RESTORED_AT,)) or (0,)
    return int(restored_at)


async def _still_used_by(snapshot: Snapshot, case: DeploymentCase) -> str:
    """Name who still uses an environment that a closed pull request is about to retire. Return "" if nobody does.

    Look at the latest deployment since the environment was last retired. If it came from another repository or from
    the default branch, return its title. Otherwise look for a ref that still uses it.
    """
    last = next(iter(since_retirement(case.begun)), None)
    if last is not None and (last.repository != case.own.repository or last.ref == BRANCHES + case.default_branch):
        return last.title
    last_deployed_ref = "" if last is None else last.ref
    return await preview_queries.ref_still_using(snapshot, case.run_id, last_deployed_ref, case.environment, case.scope)


def _ordered_deployment_of(row: Row) -> OrderedDeployment:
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
