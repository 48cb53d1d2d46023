"""SQL that selects the value of a secret for a task, since each environment can have its own.

Each value is a row of `secret` with its own rule and version. Its key, in the column `name`, is NAME or NAME#NUMBER.
If a secret has several values, they are all bound to environments, and no two to the same one.
"""

from __future__ import annotations

from typing import Final

from pistage.core.machine.environment_scopes import IDENTITY, OF_DEPLOYMENT

#: SQL condition: a row is a value of the secret whose name fills the braces. No name has a character below "-".
IS_VALUE_OF: Final = "name BETWEEN {0} AND {0} || '$'"


def values_for_task(project: str, names: str, run_id: str, position: str) -> str:
    """Build an SQL join that pairs each name `asked.value` with one row of `secret`. The arguments are SQL too.

    The row is the value of the task's environment. Without one, it is the first value, whose rule then decides.
    """
    values = f"SELECT MIN(name) FROM secret AS one WHERE project = {project} AND {IS_VALUE_OF.format('asked.value')}"
    return f"""
json_each({names}) AS asked CROSS JOIN secret ON secret.project = {project} AND secret.name = COALESCE(({values} AND (
  SELECT {IDENTITY} FROM task AS job
  JOIN deployment ON deployment.run_id = job.run_id AND deployment.position = COALESCE(job.leg_of, job.position)
  JOIN environment ON {OF_DEPLOYMENT} WHERE job.run_id = {run_id} AND job.position = {position}
) IN (SELECT value FROM json_each(IIF(json_valid(one.rule), one.rule, '{{}}'), '$.environment_ids'))), ({values}))
"""
