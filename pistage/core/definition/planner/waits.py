"""Adds `wait` to a planned task, and reports the keys that conflict with it."""

from __future__ import annotations

from pistage.core.definition.document.findings import DocumentReport, LintReport
from pistage.core.definition.readers.waits import has_key, wait_field
from pistage.core.definition.source.parsing import TaskSource
from pistage.core.definition.templates.rendering import Renderer
from pistage.core.definition.templates.schedule_values import SAMPLE_TIME
from pistage.core.definition.templates.scope import Scope
from pistage.core.definition.templates.template import has_template
from pistage.core.plans.plan import Task
from pistage.value import replace


def with_wait(task: Task, group: TaskSource, scope: Scope, renderer: Renderer, report: DocumentReport) -> Task:
    """Return the task with its `wait`. A task without steps loses the settings that only an agent would use."""
    if (node := group.wait) is None:
        return task
    if report.forgives_slips and is_note(group):
        report.slip(node, "bad-wait", "'wait' is not a duration, and has no 'runs', 'until' or 'every'", "remove it")
        return task
    renderer.is_dated |= has_key(node, "runs") or has_key(node, "until")
    rendered = renderer.node(node, scope, report)
    wait = None if rendered is None else wait_field(report, rendered, renderer.time or SAMPLE_TIME)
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


def is_note(group: TaskSource) -> bool:
    """Return whether a task's `wait` is no wait at all. A release that ignored the key may have stored such a file."""
    if (node := group.wait) is None or not group.steps:
        return False
    if has_template(node) or any(has_key(node, key) for key in ("runs", "until", "every")):
        return False
    return wait_field(LintReport().for_document(), node, SAMPLE_TIME) is None
