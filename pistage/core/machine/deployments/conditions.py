"""SQL conditions on the `deployment` table that commands and queries share."""

from __future__ import annotations

from typing import Final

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
