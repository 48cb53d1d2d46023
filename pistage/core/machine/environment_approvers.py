"""SQL that finds the approvers which the current rule of an environment requires for a deployment."""

from __future__ import annotations

from typing import Final

from pistage.core.machine.environment_scopes import OF_DEPLOYMENT

#: SQL expression: the approvers of the environment of `deployment`, as a JSON list.
APPROVERS: Final = f"""
COALESCE((SELECT json_extract(environment.rule, '$.approved_by') FROM environment WHERE {OF_DEPLOYMENT}), '[]')
"""
#: Selects the environment and its `APPROVERS` for the approval at a run id and position. There is no row if the
#: approval is only an admin's confirmation of the deployment order.
ENVIRONMENT_DEMAND: Final = f"""
SELECT deployment.environment, {APPROVERS} FROM approval JOIN deployment USING (run_id, position)
WHERE run_id = ? AND position = ? AND approval.environment_approvers IS NOT NULL
"""
#: SQL expression: whether a `task`, joined with its `deployment` and `approval`, is a deployment that needs approval.
#: It does if the task has `approve`, or if the environment has approvers: those recorded with the approval, or else
#: the current ones.
IS_GATED: Final = f"""
IIF(deployment.environment IS NOT NULL AND json_valid(task.spec), json_type(task.spec, '$.approval') IS 'object'
  OR COALESCE(approval.environment_approvers, {APPROVERS}) != '[]', 0)
"""
