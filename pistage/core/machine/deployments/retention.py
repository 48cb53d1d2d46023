"""Decides which deployments and runs are retained for rollbacks and for the history of an environment.

`begun` numbers the deployments of an environment in the order in which they took its lock. Deployments of the same
contents have the same `release`. `is_kept` protects a deployment's run from deletion. In `_KEEP` and `_TARGETS`, ?1 to
?3 identify the environment, and ?4 is `begun` of the deployment that has just succeeded.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from pistage.core import limits
from pistage.core.commands import versions
from pistage.core.machine import environment_scopes
from pistage.core.machine.deployments.conditions import LAST_STARTED
from pistage.core.machine.environment_scopes import HERE
from pistage.core.machine.meta import COMMAND_VERSION
from pistage.core.machine.outcome import Transaction

# Whether a deployment still protects its run. A preview, which is an unprotected deployment from a repository's branch,
# stops doing so once the branch is deleted from the table `head`, because it cannot be rolled back then.
_IS_KEPT: Final = """
deployment.is_kept AND (deployment.is_protected OR deployment.repository_id IS NULL OR EXISTS (
  SELECT 1 FROM head WHERE head.repository_id = deployment.repository_id AND head.ref = deployment.ref))
"""
#: SQL expression: whether a rollback may need `run`. This is true if the run made one of an environment's latest
#: successful deployments, or if the run that made one carried over tasks from `run`.
IS_RELEASE: Final = f"""
(EXISTS (SELECT 1 FROM deployment WHERE deployment.run_id = run.id AND {_IS_KEPT})
 OR EXISTS (SELECT 1 FROM kept_task JOIN deployment USING (run_id) WHERE kept_from = run.id AND {_IS_KEPT}))
"""
# Recomputes `is_kept` for the deployments that are kept so far and for the new one. The subquery takes the latest
# deployment of each release, and then the newest RELEASES_KEPT of those. All others lose `is_kept`.
_KEEP: Final = f"""
UPDATE deployment SET is_kept = begun IN (
  SELECT MAX(begun) FROM deployment WHERE {HERE} AND (is_kept OR begun = ?4)
  GROUP BY release ORDER BY 1 DESC LIMIT {limits.RELEASES_KEPT})
WHERE {HERE} AND (is_kept OR begun = ?4)
"""
# Selects `begun` of the deployments that must stay even if `_KEEP` would drop them, as it does when other tasks deploy
# more often, or after many rollbacks. For each deploying task, these are its three newest good releases: the current
# one, and two to roll back to.
#
# The inner query has one row for each release of each task. `last` is the release's latest deployment, and `rank` is 1
# for the task's newest release. Two kinds of deployments do not count as good:
# - `is_untested`: its tests have not passed.
# - The very next deployment (`begun + 1`) was a rollback of the same pipeline. In command versions before
#   HELD_DEPLOYMENTS_SINCE, a rollback of any pipeline has that effect.
_TARGETS: Final = f"""
SELECT last FROM (
  SELECT MAX(begun) AS last, ROW_NUMBER() OVER (PARTITION BY pipeline, task ORDER BY MAX(begun) DESC) AS rank
  FROM deployment WHERE {HERE} AND (is_kept OR begun = ?4) AND NOT is_untested AND NOT EXISTS (
    SELECT 1 FROM deployment AS next WHERE (next.project, next.environment, next.scope) = (?1, ?2, ?3)
    AND next.begun = deployment.begun + 1 AND next.is_rollback
    AND (next.pipeline = deployment.pipeline OR {COMMAND_VERSION} < {versions.HELD_DEPLOYMENTS_SINCE}))
  GROUP BY pipeline, task, release)
WHERE rank <= 3 ORDER BY last DESC LIMIT {4 * limits.RELEASES_KEPT}
"""
# Deletes a run's deployments that never took the lock, or that are not among the last DEPLOYMENTS_KEPT that did.
_FORGET: Final = f"""
DELETE FROM deployment WHERE run_id = ? AND (begun IS NULL OR begun <= {LAST_STARTED} - {limits.DEPLOYMENTS_KEPT})
"""


def keep_releases(tx: Transaction, place: Sequence[str], begun: int) -> None:
    """Update which runs retention must keep for rollbacks, after the deployment with the number `begun` succeeded.

    `place` is the environment's project, name and scope.
    """
    # Select the targets before `_KEEP` clears their `is_kept`. Older masters do not keep targets.
    targets = tx.db.execute(_TARGETS, (*place, begun)).fetchall() if environment_scopes.is_scoped(tx.db) else []
    tx.db.execute(_KEEP, (*place, begun))
    parameters = [(*place, target_begun) for (target_begun,) in targets]
    tx.db.executemany(f"UPDATE deployment SET is_kept = 1 WHERE {HERE} AND begun = ?4", parameters)


def forget_run(tx: Transaction, run_id: str) -> None:
    """Delete a deleted run's deployment records, except those that an environment's recent history shows."""
    tx.db.execute(_FORGET, (run_id,))
    tx.db.execute("UPDATE deployment SET is_kept = 0, tests = NULL WHERE run_id = ?", (run_id,))
