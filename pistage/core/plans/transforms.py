"""Transformations of plans and tasks, such as adding mounts, redacting credentials or raising memory limits.

A task's `body` is the tree of its steps. Its `contexts` describe the containers in which the steps run.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Mapping, Sequence

from pistage.core.notices import redacted_url
from pistage.core.plans.builds import BuildValue
from pistage.core.plans.compat import TRIGGERING_ACTOR
from pistage.core.plans.env_files import names_schedule
from pistage.core.plans.plan import (
    Block,
    Compat,
    Context,
    Mount,
    Node,
    Plan,
    RegistryAuth,
    Resources,
    Step,
    StepSecret,
    Task,
    Volume,
)
from pistage.core.plans.scheduled_time import ScheduledTime
from pistage.core.plans.secrets import SECRET_GIVEN
from pistage.core.plans.variants import with_each_task
from pistage.errors import Code, PistageError
from pistage.value import replace


def with_mounts(plan: Plan, mounts: Sequence[Mount]) -> Plan:
    """Return the plan with `mounts` added to the containers of all steps.

    Raise an `invalid` error if a mount target is already in use. The mounts could capture secrets, so every request for
    a secret is marked as exposed (see `_exposed`).
    """

    def mounted(context: Context) -> Context:
        taken = {mount.target for mount in context.mounts}
        for mount in mounts:
            if mount.target in taken:
                raise PistageError(
                    Code.INVALID,
                    f"the pipeline file already mounts something at {mount.target}",
                    hint="choose another mount target",
                )
        return replace(context, mounts=(*context.mounts, *mounts))

    def mounted_task(task: Task) -> Task:
        exposed_task = _with_secrets(task, _exposed)
        return replace(exposed_task, contexts=tuple(map(mounted, task.contexts)))

    if not mounts:
        return plan
    return with_each_task(plan, mounted_task)


def with_exposed_secrets(plan: Plan, why: str = "") -> Plan:
    """Return a copy of the plan with all secret requests marked as readable by the user who starts the run.

    The mark makes the masters deny the run any secret that is restricted to a registered action. `why` is the reason
    given for such a denial. It is stored in the request's field `shared`, unless that has a reason already.

    Unlike `with_mounts`, this keeps the name of the action that makes a request (`action`).
    """

    def exposed(secret: StepSecret) -> StepSecret:
        return replace(secret, is_exposed=True, shared=secret.shared or why)

    return with_each_task(plan, lambda task: _with_secrets(task, exposed))


def with_hold(plan: Plan, hold_s: int) -> Plan:
    """Return the plan with failed steps set to pause for `hold_s` seconds for debugging."""
    return replace(plan, tasks=tuple(replace(task, hold_s=hold_s) for task in plan.tasks)) if hold_s else plan


def with_fresh_results(plan: Plan) -> Plan:
    """Return the plan with its tasks set to run even if they have a reusable result."""
    tasks = (replace(one, reuse=replace(one.reuse, is_fresh=True) if one.reuse else None) for one in plan.tasks)
    return replace(plan, tasks=tuple(tasks))


def with_fresh_layers(plan: Plan) -> Plan:
    """Return the plan with its tasks set to ignore and replace their cached layers and tools.

    A task without builds and tools has no such cache, so its flag stays unset.
    """
    return with_each_task(plan, lambda one: replace(one, renews_layers=one.has_build or one.has_tools))


def without_reuse(plan: Plan) -> Plan:
    """Return the plan with `reuse` removed from all tasks, for masters that do not support result reuse."""
    return replace(plan, tasks=tuple(replace(one, reuse=None) for one in plan.tasks))


def with_shared_mounts_read_only(task: Task, volumes: Sequence[Volume]) -> Task:
    """Return the task with its external volumes and bind mounts made read-only.

    This is for untrusted runs, which must not modify anything that outlives them.
    """
    external = {volume.name for volume in volumes if volume.is_external}

    def guarded(mount: Mount) -> Mount:
        return replace(mount, is_read_only=True) if mount.kind == "bind" or mount.source in external else mount

    return with_each_mount(task, guarded)


def with_each_mount(task: Task, change: Callable[[Mount], Mount]) -> Task:
    """Return the task with `change` applied to every mount of its steps and services."""
    contexts = (replace(one, mounts=tuple(map(change, one.mounts))) for one in task.contexts)
    services = (replace(one, mounts=tuple(map(change, one.mounts))) for one in task.services)
    return replace(task, contexts=tuple(contexts), services=tuple(services))


def with_storage_names(task: Task, volumes: Mapping[str, str], networks: Mapping[str, str]) -> Task:
    """Return the task with the volumes and networks in the two mappings renamed."""

    def mounted(mount: Mount) -> Mount:
        return replace(mount, source=volumes.get(mount.source, mount.source)) if mount.kind == "volume" else mount

    def renamed(context: Context) -> Context:
        joined = tuple(replace(one, network=networks.get(one.network, one.network)) for one in context.networks)
        return replace(context, networks=joined)

    return with_each_mount(replace(task, contexts=tuple(map(renamed, task.contexts))), mounted)


def as_approved(task: Task, variables: Mapping[str, str]) -> Task:
    """Prepare an approved task for its agent: remove the approval requirement, and add `variables` to every step's
    environment.
    """
    body = with_steps(task.body, lambda step: replace(step, env={**step.env, **variables}))
    return replace(task, approval=None, body=body)


def with_triggering_actor(task: Task, actor: str) -> Task:
    """Return the task with GITHUB_TRIGGERING_ACTOR set in its steps that have `compat: github`."""

    def named(step: Step) -> Step:
        return replace(step, env={**step.env, TRIGGERING_ACTOR: actor}) if step.compat is Compat.GITHUB else step

    return replace(task, body=with_steps(task.body, named))


def with_date_exported(task: Task, time: ScheduledTime) -> Task:
    """Return the task with scripts that export the logical date variables themselves.

    Agents of earlier releases do not set these variables, and drop names that start with PISTAGE_ from `env`. The
    exports go on the first line of each script, so that line numbers stay correct.
    """
    return with_exports(task, time.variables)


def with_exports(task: Task, variables: Mapping[str, str]) -> Task:
    """Return a copy of the task in which each step's shell script starts with an `export` of `variables`."""
    if not variables:
        return task
    start = f"export {shlex.join(f'{name}={value}' for name, value in variables.items())}; "
    body = with_steps(task.body, lambda step: replace(step, script=start + step.script) if step.script else step)
    return replace(task, body=body)


def without_date(plan: Plan) -> Plan:
    """Remove the logical date (the run's scheduled time) from a plan, for older masters that cannot store it.

    If the steps use the PISTAGE_SCHEDULE_* variables, their scripts are changed to export the values themselves.
    """
    if plan.scheduled is not None and names_schedule(plan):
        plan = replace(plan, tasks=tuple(with_date_exported(task, plan.scheduled) for task in plan.tasks))
    return replace(plan, scheduled=None)


def _exposed(secret: StepSecret) -> StepSecret:
    """Return a copy of a step's secret request, marked as readable by the user who starts the run.

    The copy no longer names the registered action that made the request, so secrets that are restricted to the action
    are denied. The reason is that the user could mount their own program over a program of the action, and so capture
    the secret.
    """
    return replace(secret, action="", is_exposed=True)


def _with_secrets(task: Task, change: Callable[[StepSecret], StepSecret]) -> Task:
    body = with_steps(
        task.body, lambda step: replace(step, secrets=tuple(map(change, step.secrets))) if step.secrets else step
    )
    services = (replace(one, secrets=tuple(map(change, one.secrets))) for one in task.services)
    return replace(task, body=body, services=tuple(services))


def with_steps(block: Block, change: Callable[[Step], Step]) -> Block:
    """Return a copy of a group of steps with `change` applied to every step, including those in nested groups."""
    children = tuple(change(one) if isinstance(one, Step) else with_steps(one, change) for one in block.children)
    return replace(block, children=children)


def without_publish_steps(task: Task) -> Task:
    """Return the task without its `publish` steps and their contexts, which need no container.

    The task is returned unchanged if it has no such step, or if no context would be left.
    """

    def pruned(block: Block) -> Block:
        kept: list[Node] = []
        for child in block.children:
            if isinstance(child, Block):
                kept.append(pruned(child))
            elif not child.publish:
                kept.append(child)
        return replace(block, children=tuple(kept))

    publish_context_ids = {step.context for step in task.steps() if step.publish}
    other_contexts = tuple(one for one in task.contexts if one.id not in publish_context_ids)
    if not publish_context_ids or not other_contexts:
        return task
    return replace(task, body=pruned(task.body), contexts=other_contexts)


def without_computed_lists(plan: Plan) -> Plan:
    """Return the plan without `Matrix.computed` and `Call.computed`, for masters that do not know them."""

    def unmarked(task: Task) -> Task:
        matrix = replace(task.matrix, computed=()) if task.matrix else None
        call = replace(task.call, computed=()) if task.call else None
        return replace(task, matrix=matrix, call=call)

    def is_marked(task: Task) -> bool:
        return any(part.computed for part in (task.matrix, task.call) if part)

    return with_each_task(plan, unmarked) if any(map(is_marked, plan.tasks)) else plan


def without_caches(plan: Plan) -> Plan:
    """Return the plan with caches removed, so that its steps neither restore nor save one.

    A task with `tools` still restores them from their cache. `keeps_cached_tools` stops it from changing that cache.
    """

    def uncached(step: Step) -> Step:
        build = replace(step.build, cache=BuildValue(text="false")) if step.build else None
        return replace(step, cache=None, build=build)

    return with_each_task(
        plan, lambda task: replace(task, body=with_steps(task.body, uncached), keeps_cached_tools=task.has_tools)
    )


def redacted(plan: Plan) -> Plan:
    """Return a copy of the plan that is safe to show to users.

    Registry credentials become asterisks, notification URLs are cut to their host, and secrets that were supplied with
    the run lose their individual names. The run's `parameters` are removed.
    """
    notify = tuple(replace(one, url=redacted_url(one.url)) if one.url else one for one in plan.notify)
    return replace(with_each_task(plan, _redacted_task), notify=notify, parameters={})


def _redacted_task(task: Task) -> Task:
    contexts = tuple(replace(context, auth=_redacted_auth(context.auth)) for context in task.contexts)
    services = tuple(replace(service, auth=_redacted_auth(service.auth)) for service in task.services)
    return _with_secrets(replace(task, contexts=contexts, services=services), _redacted_secret)


def _redacted_secret(secret: StepSecret) -> StepSecret:
    """Hide the name of a secret that was passed to the run or written inline in its pipeline file.

    Such a name is derived from the secret's value, so anyone who saw it could check guesses of the value.
    """
    return replace(secret, name=SECRET_GIVEN) if secret.name.startswith(SECRET_GIVEN) else secret


def _redacted_auth(auth: RegistryAuth | None) -> RegistryAuth | None:
    return RegistryAuth(username="***", password="***", server_address=auth.server_address) if auth else None


def with_more_memory(task: Task, largest: int) -> Task | None:
    """Return the task with a higher memory limit for a retry after an OOM kill, or None if the limit cannot grow.

    `largest` is the memory of the largest agent. It is the default cap, because a larger task would wait forever.
    """
    growth = task.retry.memory
    current_bytes = task.resources.memory_bytes
    if growth is None or not current_bytes:
        return None
    bytes_max = largest if growth.most is None else growth.most
    wanted = min(round(current_bytes * growth.factor), bytes_max)
    if wanted <= current_bytes:
        return None
    contexts = tuple(
        replace(context, resources=_scaled(context.resources, wanted / current_bytes)) for context in task.contexts
    )
    return replace(task, contexts=contexts, resources=replace(task.resources, memory_bytes=wanted))


def _scaled(resources: Resources, factor: float) -> Resources:
    current_bytes = resources.memory_bytes
    return resources if current_bytes is None else replace(resources, memory_bytes=round(current_bytes * factor))
