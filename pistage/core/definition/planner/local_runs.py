"""What the run of a working tree leaves out: the steps that need secrets of a cluster, such as those of a deploy."""

from __future__ import annotations

from collections.abc import Container

from pistage.core.definition.document.findings import Finding
from pistage.core.definition.planner.graph import with_needs_past_skipped
from pistage.core.definition.planner.planning import Planned
from pistage.core.plans.changes import with_steps
from pistage.core.plans.plan import Step, Task
from pistage.core.plans.secrets import ID_TOKEN, SECRET_GIVEN
from pistage.value import replace


def within_secrets(planned: Planned, known: Container[str], reserved: Container[str] = ()) -> Planned:
    """The plan, whose steps are skipped if they need another secret than the `known` ones; with a warning for each.

    The `reserved` ones are not among those: they exist, but for runs of repositories alone.
    """
    tasks, warnings = [], {}
    for task in planned.plan.tasks:
        live = [step for step in task.steps() if task.skip_reason is None and step.skip_reason is None]
        lacking = {step.id: name for step in live if (name := _lacked_by(step, task, known))}
        for name in lacking.values():
            warnings[name] = _warning(name, task, reserved)
        reasons = {step_id: _reason(name, reserved) for step_id, name in lacking.items()}
        tasks.append(_without(task, reasons, is_all=len(lacking) == len(live)) if lacking else task)
    plan = replace(planned.plan, tasks=with_needs_past_skipped(tasks))
    return replace(planned, plan=plan, findings=(*planned.findings, *warnings.values()))


def _lacked_by(step: Step, task: Task, known: Container[str]) -> str | None:
    uses = (*step.secrets, *(use for service in task.services for use in service.secrets))
    names = (use.name for use in uses if not use.name.startswith(SECRET_GIVEN))
    return next((name for name in names if name not in known), None)


def _without(task: Task, reasons: dict[str, str], *, is_all: bool) -> Task:
    def skipped(step: Step) -> Step:
        return replace(step, skip_reason=reasons[step.id]) if step.id in reasons else step

    task = replace(task, body=with_steps(task.body, skipped))
    return replace(task, skip_reason=next(iter(reasons.values())), late=()) if is_all else task


def _reason(secret: str, reserved: Container[str]) -> str:
    if secret in reserved:
        return f"the secret '{secret}' is for runs of a repository alone"
    what = "no identity token of a cluster" if secret.startswith(ID_TOKEN) else f"no secret '{secret}'"
    return f"this machine has {what}"


def _warning(secret: str, task: Task, reserved: Container[str]) -> Finding:
    message = f"{_reason(secret, reserved)}, so the steps that need it are skipped, as in '{task.name}'"
    can_be_set = not secret.startswith(ID_TOKEN) and secret not in reserved
    hint = f"to run them here: pistage secret set {secret} --server ''" if can_be_set else None
    return Finding(severity="warning", code="no-secret", path="secrets", message=message, hint=hint, line=0, column=0)
