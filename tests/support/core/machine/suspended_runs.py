"""Runs of a repository and suspensions of its branches, for unit tests of who gets a secret."""

from typing import Any

from pistage.core.machine.repositories.rows import RepositoryStanding
from pistage.core.plans.plan import Plan
from tests.support.core.machine.cluster import Cluster


def a_run(
    cluster: Cluster, branch: str = "main", *, repository: str = "shop", plan: Plan | None = None
) -> dict[str, Any]:
    """Create a run, and return the row with which its first task requests secrets."""
    run_id, ref = f"r{cluster.index}", f"refs/heads/{branch}"
    cluster.submit(plan, run_id)
    cluster.db.execute("UPDATE run SET repository_id = ?, git_ref = ? WHERE id = ?", (repository, ref, run_id))
    name, spec = cluster.db.execute(
        "SELECT name, spec FROM task WHERE run_id = ? AND position = 0", (run_id,)
    ).fetchone()
    return {
        "run_id": run_id,
        "position": 0,
        "task_name": name,
        "spec": spec,
        "project": "default",
        "ref": ref,
        "repository": repository,
        "repository_id": repository,
        "has_repository": True,
        "standing": RepositoryStanding.SAME,
        "is_untrusted": False,
    }


def suspend(
    cluster: Cluster,
    branch: str,
    *,
    is_named: bool = False,
    is_move: bool = False,
    at: int = 0,
    renewed_at: int | None = None,
) -> None:
    """Suspend a branch of the repository `shop`, or with "" the whole repository."""
    cluster.db.execute(
        "INSERT INTO branch_suspension"
        " (repository_id, branch, former_id, commit_id, reason, trusted_until, is_named, at, renewed_at)"
        " VALUES ('shop', ?, ?, '', 'it changed', 0, ?, ?, ?)",
        (branch, "a" if is_move else "", is_named, at, renewed_at),
    )
