"""Decides which optional secrets a run requests.

Each optional secret is "settled" while the run is planned. If the secret is available to the task, it becomes an
ordinary required secret. Otherwise it becomes an empty environment variable.

After planning, one rule therefore holds: a task gets each secret that it requests, or fails. Caches, image layers and
reused results rely on that rule to decide who may share them.
"""

from __future__ import annotations

from functools import cache

from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.readers.secrets import OptionalSecret
from pistage.core.definition.source.library import Actions, Catalogue
from pistage.core.plans.git import GitEvent, GitFacts
from pistage.core.plans.plan import Plan, Service, Step, StepSecret, Task
from pistage.core.plans.secrets import SecretRule
from pistage.core.plans.transforms import with_steps
from pistage.core.plans.variants import and_variants
from pistage.core.repositories.ref_rules import is_among
from pistage.core.values.nodes import NOT_IN_THE_DOCUMENT
from pistage.value import asdict, replace


def settle_optional_secrets(plan: Plan, actions: Actions, report: DocumentReport) -> Plan:
    """Request the optional secrets that exist for a task's repository, ref and environment. Leave the rest empty."""

    @cache
    def is_offered(name: str, environment: str | None) -> bool:
        """Return whether a task that deploys to `environment` may get the secret. The cache also avoids repeated
        warnings.
        """
        rules = actions.secret_rules(name) if isinstance(actions, Catalogue) and actions.secret_rules else []
        if any(_is_for(rule, plan.git, environment) for rule in rules):
            return True
        if plan.git is not None and plan.git.event is GitEvent.LOCAL:
            _warn_of_empty_secret(name, plan.git, report)
        return False

    def settled[Consumer: (Step, Service)](user: Consumer, environment: str | None) -> Consumer:
        """Turn each optional secret of a step or service into a required secret, or else into an empty variable."""
        optional = _optional_in(user)
        if not optional:
            return user
        empty = {one.variable: "" for one in optional if not is_offered(one.name, environment)}
        # Copying an `OptionalSecret` into a plain `StepSecret` makes it required.
        kept = tuple(StepSecret(**asdict(one)) for one in user.secrets if one.variable not in empty)
        return replace(user, secrets=kept, env={**user.env, **empty})

    def settled_task(task: Task, environment: str | None) -> Task:
        if task.variants:
            task = replace(task, variants=tuple(settled_task(one, environment) for one in task.variants))
        if not _has_optional(task):
            return task
        services = tuple(settled(one, environment) for one in task.services)
        return replace(task, body=with_steps(task.body, lambda step: settled(step, environment)), services=services)

    return replace(plan, tasks=tuple(settled_task(task, task.deploys) for task in plan.tasks))


def has_optional_secrets(plan: Plan) -> bool:
    """Return whether a plan has optional secrets that are not settled yet."""
    return any(map(_has_optional, and_variants(plan.tasks)))


def _warn_of_empty_secret(name: str, git: GitFacts, report: DocumentReport) -> None:
    """Warn the user who runs a local working tree that an optional secret will be empty."""
    lacks = "this machine has no" if git.remote is None else "a remote run does not get the optional"
    message = f"{lacks} secret '{name}', so the steps that name it run with an empty value"
    report.warn(NOT_IN_THE_DOCUMENT, "empty-secret", message, "to skip them instead, remove 'optional'")


def _has_optional(task: Task) -> bool:
    return any(map(_optional_in, task.steps())) or any(map(_optional_in, task.services))


def _optional_in(user: Step | Service) -> list[OptionalSecret]:
    return [one for one in user.secrets if isinstance(one, OptionalSecret)]


def _is_for(rule: SecretRule, git: GitFacts | None, environment: str | None) -> bool:
    """Return whether a secret's rule allows a run's repository and ref, and a task's environment."""
    if rule.environments and environment not in rule.environments:
        return False
    if not rule.repositories:
        return True
    if git is None:
        return False
    allows_any_ref = not (rule.branches or rule.tags)
    is_of_ref = allows_any_ref or is_among(git.ref, rule.branches, rule.tags)
    return git.repository in rule.repositories and is_of_ref
