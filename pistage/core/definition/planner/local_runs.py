"""Skips the parts of a plan that a local run should not execute.

These are the steps that need unavailable secrets, and the tasks that the option `--only` does not select. A
local run is one that a user starts on their own machine.

A "leg" is a matrix job, and its label is the part of its name after the colon, as in `test:3.12`. If the jobs of a
matrix need different plans, the task has these plans as its `variants`. `late` holds a task's runtime expressions.
"""

from __future__ import annotations

from collections.abc import Container, Sequence

from pistage.core import limits
from pistage.core.definition.document.findings import Finding
from pistage.core.definition.document.names import with_plain_spaces
from pistage.core.definition.planner.graph import all_upstream_of, with_needs_past_skipped
from pistage.core.definition.planner.planning import PlanningResult
from pistage.core.definition.readers.matrix import legs_of, problem_of_labels
from pistage.core.plans.calls import calls_around
from pistage.core.plans.captions import Caption
from pistage.core.plans.plan import Plan, Step, Task
from pistage.core.plans.runtime_expressions import LateKind
from pistage.core.plans.secrets import ID_TOKEN, SECRET_GIVEN, stored_name_of
from pistage.core.plans.transforms import with_steps
from pistage.core.plans.variants import task_of_job, variant_finder, with_each_task
from pistage.core.values.lines import short_line
from pistage.core.wording import displayed
from pistage.errors import Code, PistageError
from pistage.value import replace


def skip_steps_without_secrets(
    planned: PlanningResult, known: Container[str], reserved: Container[str] = ()
) -> PlanningResult:
    """Skip the steps of a local run that need an unavailable secret, and warn about each such secret.

    `known` holds the names of the available secrets. `reserved` lists secrets that exist, but that only runs of
    repositories may use. The two must not overlap. Raise PistageError `invalid` if a task selected by `--only` ends up
    being skipped.
    """
    warnings = {}  # one for each missing secret, by its name

    def with_skips(task: Task) -> Task:
        task = with_known_logins(task, known)
        steps = task.steps() if task.skip_reason is None else ()
        unskipped = [step for step in steps if step.skip_reason is None]
        lacking: dict[str, str] = {}  # the name of a missing secret, by step id
        for step in unskipped:
            if secret := lacking_secret(step, task, known):
                lacking[step.id] = secret
        if not lacking:
            return task
        for name in lacking.values():
            warnings[name] = _warning(name, task, reserved)
        reasons = {step_id: _reason(name, reserved) for step_id, name in lacking.items()}
        return _with_skipped_steps(task, reasons, is_all=len(lacking) == len(unskipped))

    tasks = with_each_task(planned.plan, with_skips).tasks  # also changes the variants
    # If C needs B, B needs A, and B is skipped, then C must still wait for A.
    plan = replace(planned.plan, tasks=with_needs_past_skipped(tasks))
    refuse_skipped_choices(plan)
    findings = (*planned.findings, *warnings.values())
    # A skip is "external" if it comes from the Git context or from a missing secret.
    has_skips = planned.has_external_skips or bool(warnings)
    return replace(planned, plan=plan, findings=findings, has_external_skips=has_skips)


def refuse_skipped_choices(plan: Plan) -> None:
    """Raise PistageError `invalid` if a task that `--only` selects is skipped, since the run would pass without it."""
    for name in plan.only:
        _chosen(plan, with_plain_spaces(name))  # called only for its checks


def with_only(plan: Plan, names: Sequence[str]) -> Plan:
    """Skip everything except the named tasks or matrix jobs (`test:3.12`) and their dependencies.

    Raise PistageError `invalid` if a name is unknown or its task is skipped.
    """
    if not names:
        return plan
    # For each selected task, the labels of its selected matrix jobs. The label None selects the whole task.
    labels: dict[str, list[str | None]] = {}
    for name in names:
        task, label = _chosen(plan, with_plain_spaces(name))
        labels.setdefault(task.name, []).append(label)
    # The dependencies of the selected tasks. A selected task is among them only if another one needs it.
    needed = all_upstream_of(labels, {task.name: task.needs for task in plan.tasks})
    # A task of a called pipeline, such as `ci/test`, also needs the task `ci` that calls this pipeline.
    needed |= {call for name in labels for call in calls_around(name, plan.callers)}
    title = short_line(f"only {', '.join(names)}", limits.TITLE_CHARS_MAX)

    def limited_to_selection(task: Task) -> Task:
        is_selected_whole = None in labels.get(task.name, ())
        if task.name in needed or is_selected_whole:
            return task
        if task.name in labels and task.matrix is not None:
            selected = tuple(map(str, labels[task.name]))  # no label is None here, so `str` only narrows the type
            return replace(task, matrix=replace(task.matrix, only=selected))
        # A skipped task has no runtime expressions (`late`) to evaluate.
        return replace(task, skip_reason=task.skip_reason or f"the run is for {title}", late=())

    caption = replace(plan.caption or Caption(), title=title)
    return replace(plan, tasks=tuple(map(limited_to_selection, plan.tasks)), only=tuple(names), caption=caption)


def _chosen(plan: Plan, name: str) -> tuple[Task, str | None]:
    """Find the task that an `--only` argument such as `test` or `test:3.12` selects.

    Return it with the label of the selected matrix job (`3.12`), or with None for the whole task.
    """
    task = _task_named_by(plan, name)
    label = None if name == task.name or task.has_todo else name.removeprefix(f"{task.name}:")
    problem = _problem_of_choice(task, label)
    if problem:
        raise PistageError(Code.INVALID, f"--only: task {task.name!r}: {problem}", hint="pistage plan shows the tasks")
    return task, label


def _task_named_by(plan: Plan, name: str) -> Task:
    """Return the task for `name`, which is TASK or TASK:LABEL. Raise PistageError `invalid` if there is none."""
    # A task with the key `todo` is unfinished, and fails without running. It has no matrix jobs, so any label will do.
    takes_labels = {one.name for one in plan.tasks if one.matrix or one.has_todo}
    candidates = {name, *(one for one in takes_labels if name.startswith(f"{one}:"))}
    # Both `test` and `test:3.12` may be names of tasks. The longest name wins.
    found = (one for one in plan.tasks if one.name in candidates)
    task = max(found, key=lambda one: len(one.name), default=None)
    if task is None:
        more = ", …" if len(plan.tasks) > 20 else ""
        hint = f"the tasks are {', '.join(one.name for one in plan.tasks[:20])}{more}"
        raise PistageError(Code.INVALID, f"--only: there is no task {name[:100]!r}", hint=hint)
    return task


def _problem_of_choice(task: Task, label: str | None) -> str | None:
    """Return why nothing would run for a task, or for its matrix job `label`. Return None if something would."""
    if task.skip_reason:
        return f"it is skipped: {displayed(task.skip_reason)}"
    jobs = task.variants  # the plans to check; with a label, only those of the selected jobs
    # The labels of a matrix that is computed during the run cannot be checked yet.
    has_late_matrix = any(one.kind is LateKind.MATRIX for one in task.late)
    if label is not None and task.matrix and not has_late_matrix:
        legs, _count = legs_of(task.matrix, late={})
        variant_of = variant_finder(task)  # maps a job's matrix values to its variant, if it has one
        if problem := problem_of_labels([label], legs):
            return problem
        jobs = tuple(task_of_job(task, variant_of(leg.values)) for leg in legs if leg.label == label)
    if jobs and all(one.skip_reason for one in jobs):
        return f"it is skipped: {displayed(jobs[0].skip_reason)}"
    return None


def with_known_logins(task: Task, known: Container[str]) -> Task:
    """Remove the registry logins whose password is unavailable, so that their steps are not skipped for lack of it."""

    def without_unavailable(step: Step) -> Step:
        settings = step.build or step.publish
        if settings is None:
            return step
        # Both sets hold names of variables. A login's `password` is the name of the variable that holds it.
        unavailable = {use.variable for use in step.secrets if use.name not in known}
        lacking = unavailable & {login.password for login in settings.logins}
        logins = tuple(one for one in settings.logins if one.password not in lacking)
        build = replace(step.build, logins=logins) if step.build else None
        publish = replace(step.publish, logins=logins) if step.publish else None
        secrets = tuple(use for use in step.secrets if use.variable not in lacking)
        return replace(step, build=build, publish=publish, secrets=secrets)

    return (
        replace(task, body=with_steps(task.body, without_unavailable)) if task.has_build or task.has_publish else task
    )


def lacking_secret(step: Step, task: Task, known: Container[str]) -> str | None:
    """Return the name of a secret that a step or its services need and that is not `known`, or None."""
    uses = (*step.secrets, *(use for service in task.services for use in service.secrets))
    # A `SECRET_GIVEN` value comes with the run or its pipeline file, so it is never missing. `stored_name_of` maps a
    # request for a Git provider's token to the one stored secret that can serve it, and leaves other names unchanged.
    names = (stored_name_of(use.name) for use in uses if not use.name.startswith(SECRET_GIVEN))
    return next((name for name in names if name not in known), None)


def _with_skipped_steps(task: Task, reasons: dict[str, str], *, is_all: bool) -> Task:
    """Skip the steps whose ids are in `reasons`. With `is_all`, no step remains, so skip the whole task too."""

    def skipped(step: Step) -> Step:
        return replace(step, skip_reason=reasons[step.id]) if step.id in reasons else step

    task = replace(task, body=with_steps(task.body, skipped))
    if not is_all:
        return task
    first_reason = next(iter(reasons.values()))
    return replace(task, skip_reason=first_reason, late=())


def _reason(secret: str, reserved: Container[str]) -> str:
    if secret in reserved:
        return f"the secret '{secret}' is for runs of a repository alone"
    what = "no identity token of a cluster" if secret.startswith(ID_TOKEN) else f"no secret '{secret}'"
    return f"this machine has {what}"


def _warning(secret: str, task: Task, reserved: Container[str]) -> Finding:
    reason = displayed(_reason(secret, reserved))
    message = f"{reason}, so the steps that need it are skipped, as in '{task.name}'"
    can_be_set = not secret.startswith(ID_TOKEN) and secret not in reserved
    hint = f"to run them here: pistage secret set {secret} --server ''" if can_be_set else None
    return Finding(severity="warning", code="no-secret", path="secrets", message=message, hint=hint, line=0, column=0)
