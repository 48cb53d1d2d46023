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

# A preview deployment cannot be rolled back once its branch is deleted.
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
# Of the kept deployments and the new one, keeps only the latest deployment of each of the most recent releases.
_KEEP: Final = f"""
UPDATE deployment SET is_kept = begun IN (
  SELECT MAX(begun) FROM deployment WHERE {HERE} AND (is_kept OR begun = ?4)
  GROUP BY release ORDER BY 1 DESC LIMIT {limits.RELEASES_KEPT})
WHERE {HERE} AND (is_kept OR begun = ?4)
"""
# Selects each task's current release and the targets of two rollbacks. `_KEEP` alone would drop these if other tasks
# deploy more often, or after many rollbacks. The inner query ranks each task's releases from the newest. It leaves out
# deployments whose tests have not passed, and those that the very next deployment rolled back. In command versions
# before HELD_DEPLOYMENTS_SINCE, a rollback of any pipeline counts for that.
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
_FORGET: Final = f"""
DELETE FROM deployment WHERE run_id = ? AND (begun IS NULL OR begun <= {LAST_STARTED} - {limits.DEPLOYMENTS_KEPT})
"""


def keep_releases(tx: Transaction, place: Sequence[str], begun: int) -> None:
    """Update which runs retention must keep for rollbacks, after the deployment with the number `begun` succeeded."""
    targets = tx.db.execute(_TARGETS, (*place, begun)).fetchall() if environment_scopes.is_scoped(tx.db) else []
    tx.db.execute(_KEEP, (*place, begun))
    tx.db.executemany(
        f"UPDATE deployment SET is_kept = 1 WHERE {HERE} AND begun = ?4", [(*place, *one) for one in targets]
    )


def forget_run(tx: Transaction, run_id: str) -> None:
    """Delete a deleted run's deployment records, except those that an environment's recent history shows."""
    tx.db.execute(_FORGET, (run_id,))
    tx.db.execute("UPDATE deployment SET is_kept = 0, tests = NULL WHERE run_id = ?", (run_id,))
