"""Selects the value of a secret for a task, since each environment or each repository can have its own.

Each value is a row of `secret` with its own rule and version. Its key, in the column `name`, is NAME or NAME#NUMBER.
For example, `TOKEN` may be the value for the environment `staging`, and `TOKEN#2` the value for `production`. The rule
is JSON that lists the environments and repositories that the value is bound to, each by name and by id.

If a secret has several values, they are either all bound to environments, or all only to repositories. No two values
are bound to the same environment or repository.
"""

from __future__ import annotations

from typing import Final

from pistage.core.machine.environment_scopes import IDENTITY, OF_DEPLOYMENT
from pistage.core.plans.secrets import SecretRule

#: SQL condition: a row is a value of the secret whose name fills the braces. The range from `TOKEN` to `TOKEN$` has
#: `TOKEN` and `TOKEN#2`, because "#" sorts just before "$". It excludes other secrets, such as `TOKEN_2`, because every
#: character that a name may contain sorts after "$".
IS_VALUE_OF: Final = "name BETWEEN {0} AND {0} || '$'"
_RULE: Final = "IIF(json_valid(one.rule), one.rule, '{}')"  # a corrupt rule counts as empty


def values_for_task(project: str, names: str, run_id: str, position: str) -> str:
    """Build an SQL join that pairs each requested secret name with the row of `secret` that applies to a task.

    The arguments are SQL expressions, such as `?1`. `names` is a JSON list, and the join has each of its names as
    `asked.value`. `run_id` and `position` identify the task.

    The row is the value of the task's environment, or else that of its repository. Without either, it is the secret's
    first value, and the rule of that value decides whether the task may use it.
    """
    # Selects the key of the first value. The next two queries extend it with further conditions.
    first = f"SELECT MIN(name) FROM secret AS one WHERE project = {project} AND {IS_VALUE_OF.format('asked.value')}"
    # The value's rule must list the environment that the task deploys to. For a matrix job, the deployment is that of
    # its matrix, whose position is `leg_of`.
    of_environment = f"""{first} AND (
  SELECT {IDENTITY} FROM task AS job
  JOIN deployment ON deployment.run_id = job.run_id AND deployment.position = COALESCE(job.leg_of, job.position)
  JOIN environment ON {OF_DEPLOYMENT} WHERE job.run_id = {run_id} AND job.position = {position}
) IN (SELECT value FROM json_each({_RULE}, '$.environment_ids'))"""
    # The value's rule must list no environments, and must list the repository of the task's run.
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
        # Compare names, not ids, because API requests select a value by the repository's name. A repository that was
        # removed and added again has a new id, but must not get a second value under the same name.
        return set(one.repositories).isdisjoint(other.repositories)
    return False
