"""Decides which optional secrets a run requests.

Deciding this in the plan keeps one rule for everything later: a task gets each secret that it requests, or fails. The
scopes of caches, image layers and reused results depend on that rule.
"""

from __future__ import annotations

from functools import cache
from typing import TypeVar

from pistage.core.definition.readers.secrets import OptionalSecret
from pistage.core.definition.source.library import Actions, Catalogue
from pistage.core.plans.plan import Plan, Service, Step, StepSecret, Task
from pistage.core.plans.transforms import with_steps
from pistage.core.plans.variants import with_each_task
from pistage.value import asdict, replace

_User = TypeVar("_User", Step, Service)


def settle_optional_secrets(plan: Plan, actions: Actions) -> Plan:
    """Request the optional secrets that the catalogue offers, and set the variables of the others to ""."""

    @cache
    def is_offered(name: str) -> bool:
        return isinstance(actions, Catalogue) and actions.has_secret is not None and actions.has_secret(name)

    def settled(user: _User) -> _User:
        if not (optional := _optional_in(user)):
            return user
        empty = {one.variable: "" for one in optional if not is_offered(one.name)}
        kept = tuple(StepSecret(**asdict(one)) for one in user.secrets if one.variable not in empty)
        return replace(user, secrets=kept, env={**user.env, **empty})

    def settled_task(task: Task) -> Task:
        if not any(map(_optional_in, task.steps())) and not any(map(_optional_in, task.services)):
            return task
        return replace(task, body=with_steps(task.body, settled), services=tuple(settled(one) for one in task.services))

    return with_each_task(plan, settled_task)


def _optional_in(user: Step | Service) -> list[OptionalSecret]:
    return [one for one in user.secrets if isinstance(one, OptionalSecret)]
