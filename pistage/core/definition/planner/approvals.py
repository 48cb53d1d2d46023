"""Plan-wide validation of approvals and deployments."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from pistage.core import limits
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.plans.plan import OnPartition, Plan, Task
from pistage.core.values.nodes import SourcePosition, shortened


def check_approvals(plan: Plan, report: DocumentReport, at: SourcePosition, *, are_known: bool) -> None:
    """Report an error if a plan has too many approvals, or has approvals that some masters do not support.

    `are_known` means that every master supports approvals. An older master would ignore them.
    """
    count = sum(task.approval is not None for task in plan.tasks)
    if count > limits.APPROVALS_OF_RUN_MAX:
        message = f"{count} tasks require approval; the limit is {limits.APPROVALS_OF_RUN_MAX} per run"
        report.error(at, "plan-too-large", message, "use a matrix, whose jobs share one approval")
    uses_approvals = count > 0 or any(one.on_approval for one in plan.notify)
    if uses_approvals and not are_known:
        report.error(at, "not-yet", "some masters do not support approvals yet", "upgrade all masters first")


def check_deployments(plan: Plan, report: DocumentReport, at: SourcePosition) -> None:
    """Report errors in a plan's deployment tasks, which are the tasks with `deploys`.

    Only one task may deploy to each environment, so that a rollback can repeat the whole deployment by running that
    task.

    A deployment must also stop when its agent loses contact with the masters. Otherwise two deployments to one
    environment could overlap despite its lock.
    """
    first: dict[str, Task] = {}  # the first task that deploys to each environment
    for task in plan.tasks:
        if task.deploys is None or task.skip_reason is not None:
            continue
        name = shortened(task.name, 40)
        environment = shortened(task.deploys)
        other = first.setdefault(task.deploys, task)
        if other is not task:
            message = f"the tasks '{shortened(other.name, 40)}' and '{name}' both deploy to '{environment}'"
            hint = f"make them steps of one task, or name the parts, as in {environment}/api"
            if task.is_retirement != other.is_retirement:
                message = f"the tasks '{shortened(other.name, 40)}' and '{name}' deploy to and retire '{environment}'"
                hint = "give each a 'when' that tests .git.event and does not read .needs, or use two files"
            report.error(at, "bad-deployment", message, hint)
        if any(one.on_partition is OnPartition.CONTINUE for one in task.variants or [task]):
            message = f"the task '{name}' deploys, so it must stop when its agent loses contact with the masters"
            report.error(at, "bad-deployment", message, "write on_partition: kill in that task")


def check_start(
    tasks: Sequence[Task], upstream: Collection[str], start: str, report: DocumentReport, at: SourcePosition
) -> None:
    """Report an error if starting the run at the task `start` would skip an approval among its `upstream` tasks."""
    for task in tasks:
        if task.name in upstream and task.approval is not None and task.skip_reason is None:
            name = shortened(task.name, 40)
            message = f"the run cannot start at '{shortened(start, 40)}': that would skip the approval of '{name}'"
            report.error(at, "skips-approval", message, f"start at '{name}', or before it")
