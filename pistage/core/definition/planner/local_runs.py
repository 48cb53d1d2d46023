"""Skips the parts of a plan that a local run should not execute. A user starts such a run on their own machine.

- `skip_steps_without_secrets` skips the steps that need a secret which the machine does not have.
- `with_only` skips the tasks that the option `--only` does not select.
"""

from __future__ import annotations

from collections.abc import Container, Sequence

from pistage.core import limits
from pistage.core.definition.document.findings import Finding
from pistage.core.definition.planner.graph import all_upstream_of, with_needs_past_skipped
from pistage.core.definition.planner.only_choices import find_choice
from pistage.core.definition.planner.planning import PlanningResult
from pistage.core.plans.calls import calls_around
from pistage.core.plans.captions import Caption
from pistage.core.plans.plan import PROVIDER_TOKEN, Plan, Step, StepSecret, Task
from pistage.core.plans.secrets import ID_TOKEN, SECRET_GIVEN, STORED_PROVIDER_TOKEN, permissions_in, stored_name_of
from pistage.core.plans.transforms import with_steps
from pistage.core.plans.variants import with_each_task
from pistage.core.values.lines import short_line
from pistage.core.wording import displayed
from pistage.value import replace


def skip_steps_without_secrets(
    planned: PlanningResult, known: Container[str], reserved: Container[str] = ()
) -> PlanningResult:
    """Skip the steps of a local run that need an unavailable secret, and warn about each such secret.

    A step that asks for a read-only provider token is not skipped, and gets an empty token instead. Tests often have
    such a token only to avoid a rate limit, and skipping them would hide their failure.

    `known` holds the names of the available secrets. `reserved` lists secrets that exist, but that only runs of
    repositories may use. The two must not overlap. Raise PistageError `invalid` if a task selected by `--only` ends up
    being skipped.
    """
    warnings = {}  # one for each missing secret, by its name

    def with_skips(task: Task) -> Task:
        task = with_known_logins(task, known)
        if STORED_PROVIDER_TOKEN not in known and _has_read_token(task):
            warnings[PROVIDER_TOKEN] = _empty_token_warning(task)
            task = replace(task, body=with_steps(task.body, _with_empty_read_tokens))
        steps = task.steps() if task.skip_reason is None else ()
        unskipped = [step for step in steps if step.skip_reason is None]
        missing_by_step: dict[str, str] = {}  # the name of a missing secret, by step id
        for step in unskipped:
            if secret := lacking_secret(step, task, known):
                missing_by_step[step.id] = secret
        if not missing_by_step:
            return task
        for name in missing_by_step.values():
            warnings[name] = _missing_secret_warning(name, task, reserved)
        reasons = {step_id: _missing_secret_reason(name, reserved) for step_id, name in missing_by_step.items()}
        return _with_skipped_steps(task, reasons, skips_task=len(missing_by_step) == len(unskipped))

    tasks = with_each_task(planned.plan, with_skips).tasks  # also changes the variants
    # If C needs B, B needs A, and B is skipped, then C must still wait for A.
    plan = replace(planned.plan, tasks=with_needs_past_skipped(tasks))
    refuse_skipped_choices(plan)
    findings = (*planned.findings, *warnings.values())
    # A skip is "external" if it comes from the Git context or from a missing secret.
    has_skips = planned.has_external_skips or bool(warnings.keys() - {PROVIDER_TOKEN})
    return replace(planned, plan=plan, findings=findings, has_external_skips=has_skips)


def with_known_logins(task: Task, known: Container[str]) -> Task:
    """Remove the registry logins whose password is unavailable, so that their steps are not skipped for lack of it."""

    def without_unavailable(step: Step) -> Step:
        settings = step.build or step.publish
        if settings is None:
            return step
        # Both sets hold names of variables. A login's `password` is the name of the variable that holds it.
        unavailable = {use.variable for use in step.secrets if use.name not in known}
        lacking = unavailable & {login.password for login in settings.logins}
        logins = tuple(login for login in settings.logins if login.password not in lacking)
        build = replace(step.build, logins=logins) if step.build else None
        publish = replace(step.publish, logins=logins) if step.publish else None
        secrets = tuple(use for use in step.secrets if use.variable not in lacking)
        return replace(step, build=build, publish=publish, secrets=secrets)

    if not task.has_build and not task.has_publish:
        return task
    return replace(task, body=with_steps(task.body, without_unavailable))


def lacking_secret(step: Step, task: Task, known: Container[str]) -> str | None:
    """Return the name of a secret that a step or its services need and that is not `known`, or None."""
    uses = (*step.secrets, *(use for service in task.services for use in service.secrets))
    # A `SECRET_GIVEN` value comes with the run or its pipeline file, so it is never missing. `stored_name_of` maps a
    # request for a Git provider's token to the one stored secret that can serve it, and leaves other names unchanged.
    names = (stored_name_of(use.name) for use in uses if not use.name.startswith(SECRET_GIVEN))
    return next((name for name in names if name not in known), None)


def with_only(plan: Plan, names: Sequence[str]) -> Plan:
    """Skip everything except the named tasks or matrix jobs (`test:3.12`) and their dependencies.

    Raise PistageError `invalid` if a name is unknown or its task is skipped.
    """
    if not names:
        return plan
    choices = [find_choice(plan, name) for name in names]
    selected = {choice.task.name for choice in choices}
    selected_whole = {choice.task.name for choice in choices if choice.label is None}
    # The dependencies of the selected tasks. A selected task is among them only if another one needs it.
    needed = all_upstream_of(selected, {task.name: task.needs for task in plan.tasks})
    # A task of a called pipeline, such as `ci/test`, also needs the task `ci` that calls this pipeline.
    needed |= {call for name in selected for call in calls_around(name, plan.callers)}
    title = short_line(f"only {', '.join(names)}", limits.TITLE_CHARS_MAX)

    def limited_to_selection(task: Task) -> Task:
        if task.name in needed or task.name in selected_whole:
            return task
        if task.name in selected and task.matrix is not None:
            labels = tuple(label for chosen, label in choices if chosen.name == task.name and label is not None)
            return replace(task, matrix=replace(task.matrix, only=labels))
        # A skipped task has no runtime expressions (`late`) to evaluate.
        return replace(task, skip_reason=task.skip_reason or f"the run is for {title}", late=())

    caption = replace(plan.caption or Caption(), title=title)
    return replace(plan, tasks=tuple(map(limited_to_selection, plan.tasks)), only=tuple(names), caption=caption)


def refuse_skipped_choices(plan: Plan) -> None:
    """Raise PistageError `invalid` if a task that `--only` selects is skipped, since the run would pass without it."""
    for name in plan.only:
        find_choice(plan, name)  # called only for its checks


def _with_skipped_steps(task: Task, reasons: dict[str, str], *, skips_task: bool) -> Task:
    """Skip the steps whose ids are in `reasons`. Set `skips_task` if no step remains."""

    def skipped(step: Step) -> Step:
        return replace(step, skip_reason=reasons[step.id]) if step.id in reasons else step

    task = replace(task, body=with_steps(task.body, skipped))
    if not skips_task:
        return task
    first_reason = next(iter(reasons.values()))
    return replace(task, skip_reason=first_reason, late=())


def _is_read_token(use: StepSecret) -> bool:
    return use.name.startswith(PROVIDER_TOKEN) and "write" not in permissions_in(use.name).values()


def _has_read_token(task: Task) -> bool:
    steps = task.steps() if task.skip_reason is None else ()
    return any(_is_read_token(use) for step in steps if step.skip_reason is None for use in step.secrets)


def _with_empty_read_tokens(step: Step) -> Step:
    empty = {use.variable: "" for use in step.secrets if _is_read_token(use)}
    secrets = tuple(use for use in step.secrets if use.variable not in empty)
    return replace(step, secrets=secrets, env={**step.env, **empty})


def _empty_token_warning(task: Task) -> Finding:
    message = f"this run has no provider token, so the steps that only read get an empty one, as in '{task.name}'"
    hint = f"if they need a token: pistage secret set {STORED_PROVIDER_TOKEN} --server ''"
    return Finding(
        severity="warning", code="empty-secret", path="provider_token", message=message, hint=hint, line=0, column=0
    )


def _missing_secret_reason(secret: str, reserved: Container[str]) -> str:
    if secret in reserved:
        return f"the secret '{secret}' is for runs of a repository alone"
    what = "no identity token of a cluster" if secret.startswith(ID_TOKEN) else f"no secret '{secret}'"
    return f"this machine has {what}"


def _missing_secret_warning(secret: str, task: Task, reserved: Container[str]) -> Finding:
    reason = displayed(_missing_secret_reason(secret, reserved))
    message = f"{reason}, so the steps that need it are skipped, as in '{task.name}'"
    can_be_set = not secret.startswith(ID_TOKEN) and secret not in reserved
    hint = f"to run them here: pistage secret set {secret} --server ''" if can_be_set else None
    return Finding(severity="warning", code="no-secret", path="secrets", message=message, hint=hint, line=0, column=0)
