"""Adds `wait` to a planned task, and reports the keys that conflict with it."""

from __future__ import annotations

from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.planner.expansion import Expander
from pistage.core.definition.readers.waits import has_key, wait_field
from pistage.core.definition.source.library import Library
from pistage.core.definition.source.parsing import TaskSource
from pistage.core.definition.templates.schedule_values import SAMPLE_TIME, days_added_in, name_alone_in
from pistage.core.definition.templates.scope import Scope
from pistage.core.plans.plan import Task
from pistage.core.values.nodes import MapNode, Node
from pistage.value import replace


def with_wait(task: Task, group: TaskSource, scope: Scope, expander: Expander, report: DocumentReport) -> Task:
    """Return the task with its `wait`. A task without steps loses the settings that only an agent would use."""
    if (node := group.wait) is None:
        return task
    renderer = expander.renderer
    renderer.is_dated |= has_key(node, "runs") or has_key(node, "until")  # both depend on the run's scheduled time
    rendered = renderer.node(node, scope, report)
    wait = None if rendered is None else wait_field(report, rendered, renderer.time or SAMPLE_TIME)
    if wait is not None:
        wait = replace(wait, siblings=tuple(filter(expander.library.is_scheduled, wait.runs)))
    if wait and group.when is None and isinstance(node, MapNode):
        _check_own_time(node, wait.runs, expander.library, report)
    if task.deploys is not None:
        message = "a task with 'wait' cannot deploy, because it would lock its environment while it waits"
        report.error(node, "bad-wait", message, "move 'wait' to a task of its own, and list that in 'needs'")
    if group.steps:
        return replace(task, wait=wait)
    _report_keys_that_need_steps(group, node, report)
    return replace(task, wait=wait, checkout=None, has_docker=False, constraints=())


def _report_keys_that_need_steps(group: TaskSource, node: Node, report: DocumentReport) -> None:
    """Report the keys that have no meaning in a task that only waits. `node` is the task's `wait`."""
    if has_key(node, "every"):
        report.error(
            node, "bad-wait", "wait.every needs a step to repeat", "add one, as in run: test -e FILE || exit 75"
        )
    for key in ("outputs", "artifacts", "files", "reports", "split"):
        if getattr(group, key):
            report.error(
                group.node, "no-effect", f"a task without steps cannot have '{key}'", "remove it, or add a step"
            )


def _check_own_time(node: MapNode, pipelines: tuple[str, ...], library: Library, report: DocumentReport) -> None:
    """Report a scheduled pipeline that waits for its own run of the same date or a later one, which can never end.

    Only a `date` that is absent, or has a form like `{{ .schedule.date + 1 }}`, can be judged here. The leader detects
    other cases during the run, and fails the task.
    """
    date = node.get("date")
    is_not_earlier = date is None or (name_alone_in(date) == "date" and days_added_in(date) >= 0)
    if library.root_name in pipelines and is_not_earlier and library.has_root_schedule():
        message = f"{library.root_name!r} cannot wait for its own time or a later one"
        hint = "to wait for the previous day, write date: '{{ .schedule.date - 1 }}'"
        report.slip(node, "bad-wait", message, hint, effect="; the task will fail")
