"""SQL conditions on the `deployment` table that commands and queries share.

`begun` numbers the deployments of an environment in the order in which they took its lock, and is NULL until then. A
unary `+`, as in `+earlier.state`, keeps SQLite from choosing an index on that column.
"""

from __future__ import annotations

from typing import Final

from pistage.core.access import UserKind
from pistage.core.commands import versions
from pistage.core.machine.environment_scopes import OF_DEPLOYMENT
from pistage.core.machine.meta import COMMAND_VERSION

#: SQL list of the states in which a deployment waits only for its environment or for approvals.
WAITING: Final = "('due', 'confirming', 'asking', 'queued')"
#: SQL expression: the number of the latest started deployment in the environment of `deployment`, or NULL if none.
LAST_STARTED: Final = """
(SELECT MAX(last.begun) FROM deployment AS last
 WHERE last.project = deployment.project AND last.environment = deployment.environment
   AND last.scope = deployment.scope)
"""
#: SQL expression: whether the deployment of `task` has been replaced by a later deployment to the same environment. For
#: a task that a retry carried over, the deployment in the original run counts.
IS_REPLACED: Final = f"""
EXISTS (SELECT 1 FROM deployment WHERE deployment.position = COALESCE(task.leg_of, task.position)
        AND task.kept_position IS NULL
        AND deployment.run_id = COALESCE(task.kept_from, task.run_id) AND deployment.begun < {LAST_STARTED})
"""
#: SQL expression: the kinds of pauses that hold `deployment` back, separated by spaces, such as "freeze lost ". A pause
#: applies if the environment has it, unless the deployment's column `allowed` lists it. The kinds are:
#: - restore: nothing has been deployed since the cluster was restored from a backup (`NOT is_known`).
#: - freeze: a user has frozen the environment. This does not hold back a rollback.
#: - rollback: the environment was rolled back. This does not hold back another rollback.
#: - lost: a deployment to the environment was lost.
PAUSES: Final = f"""
COALESCE((SELECT IIF(NOT is_known AND NOT instr(allowed, 'restore'), 'restore ', '')
  || IIF(freeze_reason != '' AND NOT is_rollback AND NOT instr(allowed, 'freeze'), 'freeze ', '')
  || IIF(rollback_run != '' AND NOT is_rollback AND NOT instr(allowed, 'rollback'), 'rollback ', '')
  || IIF(lost_run != '' AND NOT instr(allowed, 'lost'), 'lost ', '') FROM environment WHERE {OF_DEPLOYMENT}), '')
"""
#: SQL expression: whether a rollback of the same environment was created after the deployment `earlier` had finished.
_IS_BEFORE_ROLLBACK: Final = """
EXISTS (SELECT 1 FROM deployment AS back WHERE back.project = earlier.project AND back.environment = earlier.environment
        AND back.scope = earlier.scope AND back.id > earlier.id AND back.is_rollback
        AND back.created_at > earlier.finished_at)
"""
#: SQL expression: whether a person has deliberately asked for `deployment`. The owner of `run` must not be a service
#: account, and the run must have been started through the API, started manually, or be a retry of this deployment.
#:
#: A retry counts only if the deployment in the original run (`earlier`) had begun, was superseded, or was cancelled.
#: - If a test failed before the deployment, `earlier` is `skipped`. The person is then retrying only the test.
#: - A cancelled `earlier` does not count if a rollback was created afterwards, because `earlier` never waited in the
#:   pause of that rollback. With older masters, a cancelled `earlier` does not count at all.
IS_BY_PERSON: Final = f"""
((json_extract(run.started_by, '$.kind') = 'api' OR run.git_event IS 'manual' OR EXISTS (
    SELECT 1 FROM deployment AS earlier WHERE earlier.run_id = run.retry_of AND earlier.position = deployment.position
    AND (earlier.begun IS NOT NULL OR +earlier.state = 'superseded'
      OR +earlier.state = 'cancelled' AND {COMMAND_VERSION} >= {versions.HELD_DEPLOYMENTS_SINCE}
        AND NOT {_IS_BEFORE_ROLLBACK})))
  AND NOT EXISTS (SELECT 1 FROM user WHERE user.name = run.owner AND kind = '{UserKind.SERVICE}'))
"""
