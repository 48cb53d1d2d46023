"""Reports the mistakes that a task with `call` can have. `planner.calls` defines members, items and templates.

In each function, `source` is the calling task as it is written, and `report` receives the findings of its file.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from pistage.core import limits
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.keys.levels import OF_WHOLE_RUNS
from pistage.core.definition.planner.joined_pipelines import JoinedPipelines
from pistage.core.definition.readers.matrix import names_in_matrix
from pistage.core.definition.repository.remote_files import is_commit_id
from pistage.core.definition.source.parsing import Definition, TaskSource
from pistage.core.definition.templates.rendering import Renderer
from pistage.core.definition.templates.runtime_expressions import MATRIX
from pistage.core.definition.templates.template import is_template
from pistage.core.plans.calls import tasks_within
from pistage.core.plans.plan import Task
from pistage.core.values.nodes import ScalarNode, shortened, walk_nodes
from pistage.core.values.parameters import loads

_PER_ITEM_HINT: Final = f"write at most {limits.PLANNED_ITEMS_MAX} items in the file, or pass them as a parameter"


def check_may_fail(report: DocumentReport, source: TaskSource, tasks: Sequence[Task], graph: JoinedPipelines) -> None:
    """Reject each task with `approve`, `deploys` or `changed` that is within a call that may fail.

    `tasks` has the calling task, followed by all the tasks within it.
    """
    calling_task = tasks[0]
    # The calling task keeps its matrix only if its items are copied from a template during the run. If any row of the
    # matrix's `include` sets `may_fail`, any of those copies might get it.
    rows = loads(calling_task.matrix.include) if calling_task.matrix else []
    row_may_fail = any("may_fail" in row for row in rows)
    calls = (task for task in tasks if task.call)
    calls_that_may_fail = {call.name for call in calls if call.may_fail or row_may_fail}
    affected = tasks_within(calls_that_may_fail, {task.name: task.called_by for task in tasks})
    for task in tasks:
        if task.name not in affected or task.skip_reason is not None:
            continue
        if task.approval or task.deploys or task.name in graph.with_changed:
            message = f"'may_fail' would bypass the 'approve', 'deploys' or 'changed' of '{shortened(task.name)}'"
            report.error(source.node, "conflicting-keys", message, "move it to the called tasks")


def check_matrix_is_passed(report: DocumentReport, source: TaskSource, renderer: Renderer) -> None:
    """Report a matrix whose items would all be equal, because a called pipeline does not see `.matrix`."""
    assert source.call is not None and source.matrix is not None, "the task is a call with a matrix"
    nodes = walk_nodes(source.call.with_) if source.call.with_ else ()
    templates = [node.text for node in nodes if isinstance(node, ScalarNode) and is_template(node.text)]
    names = sorted(names_in_matrix(source.matrix))
    # With `files`, each item can get the artifact of the job that has its values.
    if names and source.files is None and not any(MATRIX in renderer.names_in(text) for text in templates):
        message = "this call passes no value of its matrix, so all of its items do the same"
        passed = ", ".join(f"{name}: '{{{{ .matrix.{name} }}}}'" for name in names)
        report.slip(source.matrix, "unused-matrix", message, f"add with: {{{passed}}}", effect="")


def check_template_item(
    report: DocumentReport, source: TaskSource, tasks: Sequence[Task], graph: JoinedPipelines
) -> None:
    """Reject the keys that the `tasks` of a template item cannot have, because they are copied during the run."""
    for task in tasks:
        if task.skip_reason is not None:
            continue
        forbidden = {
            "'deploys' or 'retires'": task.deploys,
            "'paths' or 'changed'": task.name in graph.paths or task.name in graph.with_changed,
            "such items too": task.call and task.matrix,  # a nested call whose items are made during the run
        }
        for what, is_used in forbidden.items():
            if is_used:
                message = f"the items of this call are made during the run, so '{shortened(task.name)}' cannot have"
                report.error(source.node, "late-value", f"{message} {what}", _PER_ITEM_HINT)


def check_deployments(report: DocumentReport, source: TaskSource, members: Sequence[Task]) -> None:
    """Reject a deployment in a file of another repository, unless the call names a full commit ID.

    Otherwise anyone who can move that branch or tag could deploy with the rights of this run's ref.
    """
    remote = source.call.remote if source.call else None
    if not remote or is_commit_id(remote.ref):
        return
    if any(member.deploys and member.skip_reason is None for member in members):
        message = f"'{remote.name}' has 'deploys' or 'retires', so it cannot be called by a branch or tag"
        report.error(source.node, "bad-value", message, "write the full commit ID in 'ref'")


def check_keys_of_runs(caller: Definition, source: TaskSource, callee: Definition) -> None:
    """Report the keys of a called pipeline that apply only to a whole run, and so have no effect in a call."""
    name = shortened(callee.name, 40)
    for key in OF_WHOLE_RUNS:
        if callee.node.get(key) is None:
            continue
        if key == "concurrency":
            message = f"'{name}' limits its runs with 'concurrency', but a call starts no run"
            hint = "move 'concurrency' to its tasks, or to the calling pipeline"
            caller.report.error(source.node, "no-effect", message, hint)
        elif caller.node.get(key) is None:
            message = f"the '{key}' of '{name}' applies only to its own runs"
            caller.report.warn(source.node, "no-effect", message, f"write '{key}' in the calling pipeline too")
