"""Plans the `concurrency` of a task."""

from __future__ import annotations

from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.readers.concurrency import TASK_CONCURRENCY, concurrency_field
from pistage.core.definition.templates.rendering import Renderer, SpecialValues
from pistage.core.definition.templates.runtime_expressions import RuntimeString
from pistage.core.definition.templates.scope import Scope
from pistage.core.plans.plan import OnPartition, Task
from pistage.core.plans.runtime_expressions import LateKind, LateValue
from pistage.core.values.nodes import MapNode, Node, ScalarNode
from pistage.value import replace

# A template in a group's name may use runtime expressions (`LATE`) and free-text inputs (`TEXT`).
_IN_GROUP = SpecialValues.LATE | SpecialValues.TEXT


def with_concurrency(
    task: Task, node: Node | None, scope: Scope, report: DocumentReport, *, renderer: Renderer, default_group: str
) -> Task:
    """Return the task with the group and limit in `node`. The group may be a runtime expression."""
    if node is None:
        return task
    if task.on_partition is OnPartition.CONTINUE:
        message = "with 'on_partition: continue', a lost agent keeps running this task, and could exceed 'concurrency'"
        report.error(node, "conflicting-keys", message, "write on_partition: kill in this task")
    if isinstance(node, MapNode):
        if "overflow" in node.keys:
            message = "a task always waits for a slot, so it has no 'overflow'"
            hint = "move 'concurrency' to the top"
            report.error(node.keys["overflow"], "misplaced-key", message, hint)
            return task
        node = renderer.map(node, scope, report, {"group": _IN_GROUP})
        group = node.get("group")
    else:  # the short form, in which the whole value may be the group's name
        node = renderer.node(node, scope, report, _IN_GROUP)
        group = node
    if isinstance(group, ScalarNode) and isinstance(group.text, RuntimeString) and task.skip_reason is None:
        # The group is a runtime expression. `late` lists the expressions that are evaluated during the run.
        task = replace(task, late=(*task.late, LateValue(kind=LateKind.GROUP, text=group.text.late)))
    found = concurrency_field(report, node, default_group, TASK_CONCURRENCY)
    if found is not None:
        found = replace(found, group=str(found.group))  # a runtime expression is stored as a plain string
    return replace(task, concurrency=found)
