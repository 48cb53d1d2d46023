"""Queries that give the leader the data it needs to decide whether deployments may proceed."""

from __future__ import annotations

from sqlite3 import Row
from typing import Final

from pistage.core import codec, limits
from pistage.core.machine import meta
from pistage.core.machine.repositories.rows import COLUMNS, StoredRepository
from pistage.core.repositories.environments import EnvironmentRule
from pistage.master.state.database import Snapshot
from pistage.value import Frozen

_AT_ONCE: Final = 20  # deployments decided per Raft command; each decision may skip thousands of tasks
# SQL expression: whether a queued deployment can take its environment's lock. It can if the lock is free, or if its own
# run has started and the lock holder's run has not; see `environments`.
_HAS_TURN: Final = """
deployment.state = 'queued' AND NOT EXISTS (
  SELECT 1 FROM deployment AS holder JOIN run ON run.id = holder.run_id
  WHERE holder.state = 'running' AND holder.project = deployment.project AND holder.environment = deployment.environment
  AND (run.state != 'queued' OR (SELECT own.state FROM run AS own WHERE own.id = deployment.run_id) != 'running'))
"""
_DUE: Final = f"""
SELECT project, environment FROM deployment WHERE is_stale
UNION SELECT project, environment FROM deployment WHERE {_HAS_TURN}
"""
_ORDERED: Final = (
    "pipeline, deployment.number, age, is_rollback, is_protected, deployment.repository, commit_id, begun_at"
)
_CASES: Final = f"""
SELECT {_ORDERED}, run_id, position, problem, deployment.repository_id, ref, run.is_untrusted
FROM deployment JOIN run ON run.id = run_id WHERE deployment.id IN (
  SELECT id FROM deployment WHERE is_stale AND project = ?1 AND environment = ?2
  UNION ALL SELECT id FROM (
    SELECT id FROM deployment WHERE project = ?1 AND environment = ?2 AND NOT is_stale AND {_HAS_TURN}
    ORDER BY is_rollback DESC, age, id LIMIT 1))
ORDER BY problem != '', is_rollback DESC, age, deployment.id LIMIT {_AT_ONCE}
"""
_BEGUN: Final = f"""
SELECT {_ORDERED} FROM deployment WHERE project = ? AND environment = ? AND begun IS NOT NULL
ORDER BY begun DESC LIMIT ?
"""
# Take the name of the environment's home repository from the deployment history. The name then survives the
# repository's removal, which must not let other repositories deploy there.
_ENVIRONMENT: Final = """
SELECT fence, rule, (
  SELECT repository FROM deployment WHERE project = ?1 AND environment = ?2 AND +repository_id = home_id
  ORDER BY id DESC LIMIT 1)
FROM environment WHERE project = ?1 AND name = ?2
"""
_HEAD: Final = "SELECT commit_id FROM head WHERE repository_id = ? AND ref = 'refs/heads/' || ?"


class OrderedDeployment(Frozen):
    """A deployment, with the facts needed to order it among the deployments to the same environment.

    The field `age` increases with the creation time of the original run. Despite the name, a higher `age` therefore
    means a newer deployment.
    """

    title: str
    age: int
    is_rollback: bool = False
    is_protected: bool = False  # it is from the default branch, or the environment's rule allowed it
    repository: str | None = None
    commit: str = ""
    begun_at: int = 0


class DeploymentCase(Frozen):
    """The data from which the leader decides whether a waiting deployment may proceed.

    This includes the access rule of the target environment and the earlier deployments to that environment. `fence` is
    the version number of the environment's state at the time the data was read.
    """

    run_id: str
    position: int
    own: OrderedDeployment
    has_problem: bool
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


async def due_environments(snapshot: Snapshot) -> list[tuple[str, str]]:
    """Return the project and name of each environment that has a deployment waiting for the leader to allow or reject
    it.
    """
    return [(project, name) for project, name in await snapshot.rows(_DUE)]


async def due_cases(snapshot: Snapshot, project: str, name: str) -> list[DeploymentCase]:
    """Load the next deployments to the environment `name` that the leader must allow or reject.

    Each item has the data needed for that decision. The items are in the order in which the deployments would get the
    environment's lock.
    """
    fence, rule, home = await snapshot.row(_ENVIRONMENT, (project, name)) or (0, "{}", None)
    begun = tuple(map(_ordered, await snapshot.rows(_BEGUN, (project, name, limits.DEPLOYMENTS_KEPT))))
    (restored_at,) = await snapshot.row("SELECT value FROM meta WHERE key = ?", (meta.RESTORED_AT,)) or (0,)
    known_since = max(int(restored_at), begun[-1].begun_at if len(begun) == limits.DEPLOYMENTS_KEPT else 0)
    cases = []
    for row in await snapshot.rows(_CASES, (project, name)):
        stored = await repository_of(snapshot, row["repository_id"])
        head = stored and await snapshot.row(_HEAD, (stored.id, stored.default_branch))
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
            default_head=head[0] if head else None,
            environment=name,
            fence=fence,
            rule=codec.from_json(EnvironmentRule, rule),
            home=home,
            begun=begun,
            known_since=known_since,
        )
        cases.append(case)
    return cases


async def repository_of(snapshot: Snapshot, repository_id: str | None) -> StoredRepository | None:
    """Return a deployment's repository, or None if it has none or the repository was removed."""
    row = await snapshot.row(f"SELECT {COLUMNS} FROM repository WHERE id = ?", (repository_id,))
    return None if row is None else StoredRepository.of(tuple(row))


def _ordered(row: Row) -> OrderedDeployment:
    commit = row["commit_id"] or ""
    return OrderedDeployment(
        title=f"{row['pipeline']}#{row['number']}{commit and f' (commit {commit[:7]})'}",
        age=row["age"],
        is_rollback=bool(row["is_rollback"]),
        is_protected=bool(row["is_protected"]),
        repository=row["repository"],
        commit=commit,
        begun_at=row["begun_at"] or 0,
    )
