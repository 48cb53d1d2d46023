"""Checks that an action is isolated from its caller. Only an isolated action gets the secrets that are bound to it.

A caller that shares a container, volume, network, service, engine, cache or variables with an action could read the
action's secrets, or change the code that runs with them.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial

from pistage.core.plans.plan import Context, Step, Task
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


def with_isolation_checked(
    tasks: tuple[Task, ...], uses: Sequence[ActionUse], declared_in: Mapping[Storage, tuple[str, ...]]
) -> tuple[Task, ...]:
    """Return the tasks, with an action's secrets withheld from each call in which the caller could read them.

    A secret can be restricted to one action. The caller could read such a secret if the call is not isolated, for
    example because caller and action share a container. The secret then loses the label that names the action as its
    requester, and with that label its access.

    `declared_in` maps each declared volume and network to the chain of actions that declared it.
    """
    # A matrix task may have variants, which are separate plans for its jobs (see `core.plans.variants`). Check each
    # variant as a task of its own, under a temporary name, and then put the results back into the original tasks.
    jobs = {_job_name(task.name, index): job for task in tasks for index, job in _jobs_of(task)}
    renamed_jobs = [replace(job, name=name) for name, job in jobs.items()]
    renamed_uses = (replace(use, task=_job_name(use.task, use.variant)) for use in uses)
    uses_in_jobs = [use for use in renamed_uses if use.task in jobs]
    checked = {job.name: job for job in _checked(renamed_jobs, uses_in_jobs, declared_in)}
    result = []
    for task in tasks:
        restored = tuple(replace(checked[_job_name(task.name, index)], name=task.name) for index, _ in _jobs_of(task))
        result.append(replace(task, variants=restored) if task.variants else restored[0])
    return tuple(result)


def _job_name(task: str, variant: int | None) -> str:
    """Return a unique temporary name for a variant of a task. `variant` is None for a task without variants."""
    return f"{task}\0{variant}"


def _jobs_of(task: Task) -> Sequence[tuple[int | None, Task]]:
    """Return each variant of the task with its index, or else the task itself with None."""
    if task.variants:
        return list(enumerate(task.variants))
    return [(None, task)]


def _checked(
    tasks: Sequence[Task], uses: Sequence[ActionUse], declared_in: Mapping[Storage, tuple[str, ...]]
) -> tuple[Task, ...]:
    """Withhold each action's secrets from the steps of its calls that are not isolated. `tasks` have no variants."""
    reasons = _reasons_by_task(tasks, uses, declared_in)
    checked = []
    for task in tasks:
        if task.name in reasons:
            withhold = partial(_with_secrets_withheld, reasons[task.name])
            checked.append(replace(task, body=with_steps(task.body, withhold)))
        else:
            checked.append(task)
    return tuple(checked)


def _reasons_by_task(
    tasks: Sequence[Task], uses: Sequence[ActionUse], declared_in: Mapping[Storage, tuple[str, ...]]
) -> dict[str, dict[tuple[str, str], str]]:
    """Return why steps are not isolated, keyed by task name and then by (step id, action).

    An example is {"release": {("2", "Deploy"): "Deploy shares its container with a step of its caller"}}. A step's id
    is its number as a string.
    """
    reasons: dict[str, dict[tuple[str, str], str]] = {}
    steps = (step for task in tasks for step in task.steps())
    requesting_actions = {secret.action for step in steps for secret in step.secrets}
    for action in requesting_actions - {""}:  # "" labels a secret that no action requests
        calls = [use for use in uses if use.action == action]
        declared_outside = {storage for storage, chain in declared_in.items() if action not in chain}
        outside = _Others(tasks, calls, declared_outside)
        for use in calls:
            what = f"gets {use.given} from its caller" if use.given else outside.shared_with(use)
            if what:
                reason = f"{shortened(action, 40)} {what}"
                reasons.setdefault(use.task, {}).update({(str(number), action): reason for number in use.steps})
    return reasons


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


def _with_secrets_withheld(reasons: Mapping[tuple[str, str], str], step: Step) -> Step:
    """Remove the action's label from each secret of the step that has an entry in `reasons`, and record the reason."""
    secrets = []
    for secret in step.secrets:
        reason = reasons.get((step.id, secret.action))
        secrets.append(replace(secret, action="", shared=reason) if reason else secret)
    return replace(step, secrets=tuple(secrets))


class _Others:
    """The containers, caches, volumes and networks that are used by the steps outside one action.

    The action counts as isolated, and gets its restricted secrets, only if it shares none of these resources.

    The action's own steps count as outside steps in any call that already breaks isolation, for example by passing an
    image.
    """

    def __init__(self, tasks: Sequence[Task], uses: Sequence[ActionUse], declared: set[Storage]) -> None:
        """`uses` are the action's calls, and `declared` is the storage that is declared outside the action."""
        inside_steps = {(use.task, str(number)) for use in uses if not use.given for number in use.steps}
        self._tasks = {task.name: task for task in tasks}
        self._steps = {task.name: {step.id: step for step in task.steps()} for task in tasks}
        self._contexts = {task.name: {context.id: context for context in task.contexts} for task in tasks}
        # By task, the ids of the containers in which outside steps run.
        self._outside_contexts: dict[str, set[str]] = {task.name: set() for task in tasks}
        self._tasks_with_outside_cache: set[str] = set()
        self._storage = set(declared)
        for name, steps in self._steps.items():
            for step in steps.values():
                if (name, step.id) in inside_steps:
                    continue
                self._outside_contexts[name].add(step.context)
                if step.cache or step.tools:
                    self._tasks_with_outside_cache.add(name)
            self._storage.update(self._storage_in(name, self._outside_contexts[name]))

    def shared_with(self, use: ActionUse) -> str:
        """Describe what a call of the action shares with the rest of the plan, or return "" if it is isolated.

        The result is a phrase such as "shares its container with a step of its caller".
        """
        step_of = self._steps[use.task]
        steps = [step_of[step_id] for step_id in map(str, use.steps) if step_id in step_of]
        contexts = {step.context for step in steps}
        if contexts & self._outside_contexts[use.task]:
            return "shares its container with a step of its caller"
        task = self._tasks[use.task]
        has_outside_steps = bool(self._outside_contexts[use.task])
        if task.services and has_outside_steps:
            return "shares the services of its task with a step of its caller"
        if task.needs_engine and has_outside_steps:
            return "shares the Docker engine of its task with a step of its caller"
        if task.hands_on_variables and has_outside_steps:
            return "shares the variables in $PISTAGE_ENV with a step of its caller"
        if use.task in self._tasks_with_outside_cache and any(step.cache or step.tools for step in steps):
            return "shares the caches of its task with a step of its caller"
        return self._describe_shared_storage(use.task, contexts)

    def _describe_shared_storage(self, task: str, contexts: set[str]) -> str:
        """Describe a volume or network that the containers `contexts` share with outside steps, or return ""."""
        shared_storage = self._storage.intersection(self._storage_in(task, contexts))
        if not shared_storage:
            return ""
        kind, name = min(shared_storage)  # `min` keeps the message deterministic
        return f"shares the {kind} '{shortened(name, 40)}' with its caller"

    def _storage_in(self, task: str, contexts: set[str]) -> Iterator[Storage]:
        """Yield the volumes and networks that a task's containers `contexts` can reach, also through its services."""
        for context_id in contexts:
            if context := self._contexts[task].get(context_id):
                yield from _storage_of(context)
        if contexts:
            for service in self._tasks[task].services:
                yield from (("volume", mount.source) for mount in service.mounts)


def _storage_of(context: Context) -> Iterator[Storage]:
    yield from (("volume", mount.source) for mount in context.mounts)
    yield from (("network", joined.network) for joined in context.networks)
