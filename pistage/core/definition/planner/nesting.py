"""Errors for features that an action cannot use when it is called with `dep` and inlined into its caller's task."""

from __future__ import annotations

from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.keys.settings import SharedSettings
from pistage.core.definition.planner.dep_warnings import USE_CALL
from pistage.core.definition.planner.task_builder import TaskBuilder
from pistage.core.definition.readers.artifacts_and_caches import names_of_artifacts
from pistage.core.definition.readers.waits import has_key
from pistage.core.definition.source.parsing import TaskSource
from pistage.core.plans.plan import Workspace
from pistage.core.values.nodes import SourcePosition, shortened


def check_nested_group(
    group: TaskSource,
    own: SharedSettings,
    far: SharedSettings,
    caller: tuple[DocumentReport, SourcePosition],
    *,
    action: str,
    task: TaskBuilder,
) -> None:
    """Report the features of a called action that stop working when its steps are inlined into a task.

    Examples are a matrix, or an output that the calling task does not declare. `group` is the action's task to check,
    and `own` holds that task's settings. `far` holds the settings of the calling task. Diagnostics point to `caller`,
    the calling step in the top-level file.
    """
    report, at = caller
    name = shortened(action, 40)
    if own.workspace is Workspace.SHARED and far.workspace is not Workspace.SHARED:
        message = f"the containers of the action '{name}' share their files, and those of this task do not"
        report.error(at, "own-workspace", message, "write 'workspace: shared' in the task or the pipeline")
    _check_keys_that_caller_must_repeat(group, task, report, at, name)
    _check_keys_that_need_own_task(group, report, at, name)


def _check_keys_that_caller_must_repeat(
    group: TaskSource, task: TaskBuilder, report: DocumentReport, at: SourcePosition, name: str
) -> None:
    """Report the keys of the action `name` that work only if the calling `task` has them too."""
    for output in group.outputs:
        if output.name not in task.outputs:
            message = f"the action '{name}' produces the output '{output.name}', which this task does not declare"
            report.error(at, "undeclared-output", message, f"add {output.name} to the task's 'outputs', or {USE_CALL}")
    for artifact in sorted(names_of_artifacts(group.artifacts) - task.artifacts):
        message = f"the action '{name}' produces the artifact '{artifact}', which this task does not declare"
        report.error(at, "undeclared-artifact", message, f"add it to the task's 'artifacts', or {USE_CALL}")
    if group.reports is not None and not task.has_reports:
        message = f"the action '{name}' has 'reports', and this task has none"
        report.error(at, "undeclared-reports", message, f"declare them in the calling task, or {USE_CALL}")
    if group.reuse is not None and not task.has_reuse:
        message = f"the action '{name}' has 'reuse', which has no effect when it is called from a task"
        report.warn(at, "no-effect", message, f"write 'reuse' in the calling task, or {USE_CALL}")


def _check_keys_that_need_own_task(group: TaskSource, report: DocumentReport, at: SourcePosition, name: str) -> None:
    """Report the keys of the action `name` that apply to a whole task, and so cannot work for inlined steps."""
    if group.concurrency is not None:
        message = f"a task of the action '{name}' has 'concurrency', which has no effect on a step"
        report.error(at, "no-effect", message, "use 'call' instead of 'dep', or move 'concurrency' to the calling task")
    if group.changed is not None:
        message = f"the action '{name}' has 'changed', which has no effect when it is called from a task"
        report.error(at, "no-effect", message, f"move 'changed' to the calling task, or {USE_CALL}")
    if group.files is not None:
        message = f"the action '{name}' passes 'files' between its tasks, so it cannot be called from a task"
        report.error(at, "nested-files", message, USE_CALL)
    if group.wait is not None:
        message = f"the action '{name}' has 'wait', which has no effect on a step"
        # A wait for other runs or for a probe is essential. A stored file may lose a plain delay before steps.
        waits_for_condition = has_key(group.wait, "runs") or has_key(group.wait, "every")
        add_finding = report.slip if group.steps and not waits_for_condition else report.error
        add_finding(at, "nested-wait", message, "use 'call' instead of 'dep'")
    if group.split is not None:
        message = f"the action '{name}' has 'split', which has no effect when it is called from a task"
        report.slip(at, "no-effect", message, f"move 'split' to the calling task, or {USE_CALL}")
    if group.matrix is not None:
        message = f"the action '{name}' has a matrix, so it cannot run as a step of this task"
        hint = f"{USE_CALL}; or, if the action has a single task, make it the only step of a task without 'matrix'"
        report.error(at, "nested-matrix", message, hint)
