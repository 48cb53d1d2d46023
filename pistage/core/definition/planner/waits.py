"""Adds `wait` to a planned task, and reports the keys that conflict with it."""

from __future__ import annotations

from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.planner.expansion import Expander
from pistage.core.definition.readers.waits import has_key, wait_field
from pistage.core.definition.source.parsing import TaskSource
from pistage.core.definition.templates.schedule_values import SAMPLE_TIME
from pistage.core.definition.templates.scope import Scope
from pistage.core.plans.plan import Task
from pistage.value import replace


def with_wait(task: Task, group: TaskSource, scope: Scope, expander: Expander, report: DocumentReport) -> Task:
    """Return the task with its `wait`. A task without steps loses the settings that only an agent would use."""
    if (node := group.wait) is None:
        return task
    renderer = expander.renderer
    renderer.is_dated |= has_key(node, "runs") or has_key(node, "until")
    rendered = renderer.node(node, scope, report)
    wait = None if rendered is None else wait_field(report, rendered, renderer.time or SAMPLE_TIME)
    wait = wait and replace(wait, siblings=tuple(filter(expander.library.is_scheduled, wait.runs)))
    if task.deploys is not None:
        message = "a task with 'wait' cannot deploy, because it would lock its environment while it waits"
        report.error(node, "bad-wait", message, "move 'wait' to a task of its own, and list that in 'needs'")
    if group.steps:
        return replace(task, wait=wait)
    if has_key(node, "every"):
        report.error(
            node, "bad-wait", "wait.every needs a step to repeat", "add one, as in run: test -e FILE || exit 75"
        )
    for key in ("outputs", "artifacts", "files", "reports", "split"):
        if getattr(group, key):
            report.error(
                group.node, "no-effect", f"a task without steps cannot have '{key}'", "remove it, or add a step"
            )
    return replace(task, wait=wait, checkout=None, has_docker=False, constraints=())
