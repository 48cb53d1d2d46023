"""Selects the value of a secret for a task, since each environment or each repository can have its own.

Each value is a row of `secret` with its own rule and version. Its key, in the column `name`, is NAME or NAME#NUMBER.
If a secret has several values, they are either all bound to environments, or all only to repositories. No two are bound
to the same one.
"""

from __future__ import annotations

from typing import Final

from pistage.core.machine.environment_scopes import IDENTITY, OF_DEPLOYMENT
from pistage.core.plans.secrets import SecretRule

#: SQL condition: a row is a value of the secret whose name fills the braces. "$" directly follows "#", so the range
#: has NAME and every NAME#NUMBER. It has no other secret, because no name has a character that sorts before "-".
IS_VALUE_OF: Final = "name BETWEEN {0} AND {0} || '$'"
_RULE: Final = "IIF(json_valid(one.rule), one.rule, '{}')"


def values_for_task(project: str, names: str, run_id: str, position: str) -> str:
    """Build an SQL join that pairs each name `asked.value` with one row of `secret`. The arguments are SQL too.

    The row is the value of the task's environment, or else that of its repository. Without either, it is the first
    value, whose rule then decides.
    """
    first = f"SELECT MIN(name) FROM secret AS one WHERE project = {project} AND {IS_VALUE_OF.format('asked.value')}"
    of_environment = f"""{first} AND (
  SELECT {IDENTITY} FROM task AS job
  JOIN deployment ON deployment.run_id = job.run_id AND deployment.position = COALESCE(job.leg_of, job.position)
  JOIN environment ON {OF_DEPLOYMENT} WHERE job.run_id = {run_id} AND job.position = {position}
) IN (SELECT value FROM json_each({_RULE}, '$.environment_ids'))"""
    of_repository = f"""{first} AND NOT EXISTS (SELECT 1 FROM json_each({_RULE}, '$.environments')) AND (
  SELECT own.repository_id FROM run AS own WHERE own.id = {run_id}
) IN (SELECT value FROM json_each({_RULE}, '$.repository_ids'))"""
    return f"""
json_each({names}) AS asked CROSS JOIN secret ON secret.project = {project}
AND secret.name = COALESCE(({of_environment}), ({of_repository}), ({first}))
"""


def can_coexist(one: SecretRule, other: SecretRule) -> bool:
    """Return whether two rules can belong to values of one secret, because no task could get both."""
    if one.environments and other.environments:
        return set(one.environment_ids).isdisjoint(other.environment_ids)
    if one.environments or other.environments:
        return False
    if one.repositories and other.repositories:
        # Names select a value in requests, so the value of a removed repository keeps its name until it is renewed.
        return set(one.repositories).isdisjoint(other.repositories)
    return False
