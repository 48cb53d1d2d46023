"""Checks that an action is isolated from its caller. Only an isolated action gets the secrets that are bound to it.

A caller that shares a container, volume, network, service, engine, cache or variables with an action could read the
action's secrets, or change the code that runs with them.

In a plan, each secret of a step names the action that requests it. If a call of that action is not isolated, the check
removes that name and records the reason, such as "Deploy shares its container with a step of its caller". The step
then no longer gets a secret that is bound to the action.

A matrix task may have variants, which are separate plans for its jobs (see `core.plans.variants`). Each variant is
checked like a task of its own. This module calls a variant, or a task without variants, a job.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from pistage.core.plans.plan import Step, Task
from pistage.core.plans.transforms import with_steps
from pistage.core.values.nodes import shortened
from pistage.value import Frozen, replace

#: The kind ("volume" or "network") and name of a shared resource.
Storage = tuple[str, str]


class ActionUse(Frozen):
    """One call of an action within a task, recorded to check that the action is isolated from its caller.

    `steps` holds the numbers of the steps that the call expanded to. If the caller broke the isolation by passing
    something such as an image, `given` describes what was passed. Otherwise `given` is empty.
    """

    action: str
    task: str
    steps: range
    given: str
    variant: int | None = None  # an index into the variants of the task


class _JobKey(NamedTuple):
    task: str
    variant: int | None  # None for a task without variants


class _ActionStep(NamedTuple):
    """A step of a job, and an action whose call contains the step."""

    step_id: str  # the step's number as a string
    action: str


def with_isolation_checked(
    tasks: tuple[Task, ...], uses: Sequence[ActionUse], declared_in: Mapping[Storage, tuple[str, ...]]
) -> tuple[Task, ...]:
    """Return the tasks, with an action's secrets withheld from each call in which the caller could read them.

    `declared_in` maps each declared volume and network to the chain of actions that declared it.
    """
    jobs = {key: job for task in tasks for key, job in _jobs_of(task).items()}
    violations = _violations(jobs, [use for use in uses if _job_of(use) in jobs], declared_in)
    checked_tasks = []
    for task in tasks:
        checked_jobs = []
        for key in _jobs_of(task):
            job = replace(jobs[key], name=task.name)
            if key in violations:
                job = replace(job, body=with_steps(job.body, partial(_with_secrets_withheld, violations[key])))
            checked_jobs.append(job)
        checked_tasks.append(replace(task, variants=tuple(checked_jobs)) if task.variants else checked_jobs[0])
    return tuple(checked_tasks)


def shared_with_caller(tasks: Sequence[Task], action: str) -> str:
    """Describe what the tasks of a `call` get from their caller besides parameters, or return "" for nothing.

    The result becomes `ActionUse.given`, and so completes the sentence "ACTION gets … from its caller".

    Only a task that requests a secret of the action has caches of its own; see `core.machine.runs.cache_owners`. Any
    other task that uses a cache therefore shares it with the caller.
    """
    for task in tasks:
        if task.skip_reason is not None:
            continue
        if task.checkout is not None:
            return "a checkout (unless the call has 'checkout: false')"
        has_implicit_cache = task.reuse or task.has_build or task.has_tools
        is_cached = has_implicit_cache or any(step.cache for step in task.steps())
        if is_cached and all(use.action != action for use in task.secret_uses()):
            return f"the caches of '{shortened(task.name, 40)}', which requests none of its secrets,"
    return ""


def _jobs_of(task: Task) -> dict[_JobKey, Task]:
    if task.variants:
        return {_JobKey(task.name, index): variant for index, variant in enumerate(task.variants)}
    return {_JobKey(task.name, None): task}


def _job_of(use: ActionUse) -> _JobKey:
    return _JobKey(use.task, use.variant)


def _violations(
    jobs: Mapping[_JobKey, Task], uses: Sequence[ActionUse], declared_in: Mapping[Storage, tuple[str, ...]]
) -> dict[_JobKey, dict[_ActionStep, str]]:
    """Return the reason for each step of an action that is not isolated. Only actions that request secrets count."""
    violations: dict[_JobKey, dict[_ActionStep, str]] = {}
    steps = (step for job in jobs.values() for step in job.steps())
    requesting_actions = {secret.action for step in steps for secret in step.secrets}
    for action in requesting_actions - {""}:  # "" labels a secret that no action requests
        calls = [use for use in uses if use.action == action]
        declared_outside = {storage for storage, chain in declared_in.items() if action not in chain}
        caller = _CallerResources(jobs, calls, declared_outside)
        for call in calls:
            problem = f"gets {call.given} from its caller" if call.given else caller.shared_with(call)
            if problem:
                reason = f"{shortened(action, 40)} {problem}"
                reasons = violations.setdefault(_job_of(call), {})
                reasons.update({_ActionStep(str(number), action): reason for number in call.steps})
    return violations


def _with_secrets_withheld(reasons: Mapping[_ActionStep, str], step: Step) -> Step:
    """Remove the action's name from each secret of the step that has an entry in `reasons`, and record the reason."""
    secrets = []
    for secret in step.secrets:
        reason = reasons.get(_ActionStep(step.id, secret.action))
        secrets.append(replace(secret, action="", shared=reason) if reason else secret)
    return replace(step, secrets=tuple(secrets))


class _CallerResources:
    """The containers, caches, volumes and networks of an action's caller, which an isolated call must not share.

    Every step outside the action's calls counts as the caller's. So do the steps of a call to which the caller has
    passed something such as an image, because the caller controls them.
    """

    def __init__(self, jobs: Mapping[_JobKey, Task], calls: Sequence[ActionUse], declared: set[Storage]) -> None:
        """`declared` is the storage that is declared outside the action."""
        self._jobs = jobs
        self._steps = {key: {step.id: step for step in job.steps()} for key, job in jobs.items()}
        self._contexts = {key: {context.id: context for context in job.contexts} for key, job in jobs.items()}

        self._container_ids: dict[_JobKey, set[str]] = {}
        self._jobs_with_cache: set[_JobKey] = set()
        self._storage = set(declared)
        action_steps = {(_job_of(call), str(number)) for call in calls if not call.given for number in call.steps}
        for key, steps in self._steps.items():
            caller_steps = [step for step in steps.values() if (key, step.id) not in action_steps]
            self._container_ids[key] = {step.context for step in caller_steps}
            if _use_a_cache(caller_steps):
                self._jobs_with_cache.add(key)
            self._storage.update(self._storage_in(key, self._container_ids[key]))

    def shared_with(self, call: ActionUse) -> str:
        """Describe what a call of the action shares with the caller, or return "" if the call is isolated."""
        key = _job_of(call)
        step_by_id = self._steps[key]
        steps = [step_by_id[step_id] for step_id in map(str, call.steps) if step_id in step_by_id]
        container_ids = {step.context for step in steps}
        if container_ids & self._container_ids[key]:
            return "shares its container with a step of its caller"
        job = self._jobs[key]
        has_caller_steps = bool(self._container_ids[key])
        if job.services and has_caller_steps:
            return "shares the services of its task with a step of its caller"
        if job.needs_engine and has_caller_steps:
            return "shares the Docker engine of its task with a step of its caller"
        if job.hands_on_variables and has_caller_steps:
            return "shares the variables in $PISTAGE_ENV with a step of its caller"
        if key in self._jobs_with_cache and _use_a_cache(steps):
            return "shares the caches of its task with a step of its caller"
        return self._describe_shared_storage(key, container_ids)

    def _describe_shared_storage(self, key: _JobKey, container_ids: set[str]) -> str:
        """Describe a volume or network that these containers of a job share with the caller, or return ""."""
        shared_storage = self._storage.intersection(self._storage_in(key, container_ids))
        if not shared_storage:
            return ""
        kind, name = min(shared_storage)  # `min` keeps the message deterministic
        return f"shares the {kind} '{shortened(name, 40)}' with its caller"

    def _storage_in(self, key: _JobKey, container_ids: set[str]) -> Iterator[Storage]:
        """Yield the volumes and networks that these containers of a job can reach, also through its services."""
        for container_id in container_ids:
            if context := self._contexts[key].get(container_id):
                yield from (("volume", mount.source) for mount in context.mounts)
                yield from (("network", joined.network) for joined in context.networks)
        if container_ids:
            for service in self._jobs[key].services:
                yield from (("volume", mount.source) for mount in service.mounts)


def _use_a_cache(steps: Sequence[Step]) -> bool:
    return any(step.cache or step.tools for step in steps)
