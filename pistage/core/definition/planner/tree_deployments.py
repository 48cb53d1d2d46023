"""Skips the deployments of a local run, whose working tree may have edits that nobody has committed or reviewed."""

from __future__ import annotations

from pistage.core.definition.document.findings import Finding
from pistage.core.definition.planner.graph import with_needs_past_skipped
from pistage.core.definition.planner.local_runs import refuse_skipped_choices
from pistage.core.definition.planner.path_filters import DataFlow
from pistage.core.definition.planner.planning import PlanningResult
from pistage.core.definition.planner.remote_runs import dependents_to_skip
from pistage.core.plans.deployment_tests import tests_of
from pistage.core.plans.plan import Plan, Task
from pistage.value import replace


def skip_deployments(planned: PlanningResult) -> PlanningResult:
    """Skip the tasks that deploy and, as in a remote run, those that follow them or use their data.

    Raise PistageError `invalid` if a task that `--only` selects is skipped.
    """
    plan = planned.plan
    deploying = [task for task in plan.tasks if _deploys(task)]
    if not deploying:
        return planned
    reasons = {task.name: "a run of a working tree deploys only with --yes" for task in deploying}
    findings = [_warning(name, reason) for name, reason in reasons.items()]
    for name, dependency in _dependents(plan, list(reasons)).items():
        reasons[name] = f"it depends on '{dependency}', which is skipped without --yes"
    tasks = tuple(_skipped(task, reasons[task.name]) if task.name in reasons else task for task in plan.tasks)
    # If C needs B, B needs A, and B is skipped, then C must still wait for A.
    plan = replace(plan, tasks=with_needs_past_skipped(tasks))
    refuse_skipped_choices(plan)
    # A run that is left without steps fails, unless `changed` has found that the edit needs no test.
    has_skips = planned.has_external_skips or not planned.has_unchanged_tasks
    return replace(planned, plan=plan, findings=(*planned.findings, *findings), has_external_skips=has_skips)


def _deploys(task: Task) -> bool:
    return task.skip_reason is None and any(job.deploys is not None for job in (task, *task.variants))


def _dependents(plan: Plan, deployments: list[str]) -> dict[str, str]:
    """Map each task that cannot run without the `deployments` to the skipped task that it depends on."""
    needs = {task.name: task.needs for task in plan.tasks}
    blocker_of = {later: name for name in deployments for later in tests_of(name, needs, deployments, plan.callers)}
    flow = DataFlow.of(plan)
    dependency_of: dict[str, str] = {}
    while found := dependents_to_skip(flow, blocker_of, {*deployments, *dependency_of}):
        dependency_of |= found
    return dependency_of


def _skipped(task: Task, reason: str) -> Task:
    # The labels of a skipped task must not restrict the agent of its `gang`, and it evaluates no runtime expressions.
    constraints = task.constraints if task.gang is None else ()
    return replace(task, skip_reason=task.skip_reason or reason, late=(), constraints=constraints)


def _warning(name: str, reason: str) -> Finding:
    message = f"'{name}' is skipped: {reason}"
    return Finding(severity="warning", code="withheld", path="", message=message, line=0, column=0)
