"""Checks during planning that a run's matrices will not have too many jobs ("legs"), or jobs with invalid values.

Matrix jobs are created only when their task is ready to start, so these checks cover only what is known in advance. A
list that a runtime expression (`task.late`) computes counts as one value.

Counting the jobs exactly means visiting every combination of values. The checks therefore start from a cheap upper
bound, and stop once they have visited too many combinations. The run itself reports whatever they miss.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import prod
from typing import NamedTuple

from pistage.core import limits
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.planner.runtime_expressions import ResolutionError, resolve_task
from pistage.core.definition.readers.matrix import COMBINATIONS_MAX, legs_of
from pistage.core.definition.templates.runtime_expressions import NEEDS, paths_read_by
from pistage.core.plans.plan import Task, When
from pistage.core.plans.runtime_expressions import LateKind, Matrix
from pistage.core.values.nodes import SourcePosition, shortened
from pistage.core.values.parameters import loads

_TRIED_COMBINATIONS_MAX = 2 * limits.RUN_TASKS_MAX  # beyond this many in a run, trying their values takes too long


def check_legs(
    tasks: Sequence[Task], places: Mapping[str, SourcePosition], report: DocumentReport, *, tries_values: bool
) -> None:
    """Report a matrix that has too many jobs, or a run whose matrices together add too many tasks.

    With `tries_values`, also try each matrix job's values in the task's templates, and warn if any would fail.
    """
    matrices = _countable_matrices(tasks)
    if not tries_values and _surely_fit(matrices, len(tasks)):
        return
    task_count = len(tasks)
    visited_combinations = 0
    for task, matrix, placeholder_lists, jobs_max in matrices:
        at = places.get(task.name, SourcePosition())
        _jobs, job_count = legs_of(matrix, placeholder_lists)
        visited_combinations += jobs_max
        if job_count > limits.LEGS_MAX:
            _report_large_matrix(task, job_count, at, report)
        else:
            if _runs_in_any_case(task):
                task_count += job_count
                if task_count > limits.RUN_TASKS_MAX:
                    _report_large_run(task, job_count, at, report)
                    return
            if tries_values and visited_combinations <= _TRIED_COMBINATIONS_MAX:
                _try_values(task, at, report)
        if visited_combinations > COMBINATIONS_MAX:
            return


class _CountableMatrix(NamedTuple):
    """A matrix whose jobs can be counted before the run."""

    task: Task
    matrix: Matrix
    placeholder_lists: dict[str, list[str]]  # a list of one value for each list that is known only during the run
    jobs_max: int  # an upper bound on the count, which ignores `exclude`


def _countable_matrices(tasks: Sequence[Task]) -> list[_CountableMatrix]:
    matrices = []
    for task in tasks:
        if task.skip_reason is not None or not task.matrix:
            continue
        placeholder_lists = _placeholder_lists(task, task.matrix)
        if placeholder_lists is not None:
            jobs_max = _jobs_at_most(task.matrix, placeholder_lists)
            matrices.append(_CountableMatrix(task, task.matrix, placeholder_lists, jobs_max))
    return matrices


def _placeholder_lists(task: Task, matrix: Matrix) -> dict[str, list[str]] | None:
    """Return a list of one value for each list of the matrix that is known only during the run.

    Return None if the jobs cannot be counted, because `exclude` could remove an unknown number of them.
    """
    runtime_lists = {expression.name for expression in task.late if expression.kind is LateKind.MATRIX}
    excluded_values = [value for row in loads(matrix.exclude) for value in row.values()]
    if runtime_lists and excluded_values:
        return None
    if "" in excluded_values:  # "" marks a parameter that is unknown in lint
        return None
    return {name: [""] for name, _ in matrix.lists if name in runtime_lists}


def _jobs_at_most(matrix: Matrix, placeholder_lists: Mapping[str, Sequence[str]]) -> int:
    lengths = (len(placeholder_lists.get(name) or loads(list_json)) for name, list_json in matrix.lists)
    combinations = prod(lengths) + len(loads(matrix.include))
    return combinations * (matrix.split_jobs or 1)


def _surely_fit(matrices: Sequence[_CountableMatrix], task_count: int) -> bool:
    """Return whether even the upper bounds are within the limits for one matrix and for the run."""
    bounds = [matrix.jobs_max for matrix in matrices]
    return max(bounds, default=0) <= limits.LEGS_MAX and task_count + sum(bounds) <= limits.RUN_TASKS_MAX


def _report_large_matrix(task: Task, job_count: int, at: SourcePosition, report: DocumentReport) -> None:
    message = f"the matrix of '{shortened(task.name, 40)}' has {job_count} jobs; the limit is {limits.LEGS_MAX}"
    # A "slip" is an error in a newly submitted file, but only a warning in a stored file or a called action. The empty
    # `effect` keeps the warning from ending with "; it is ignored".
    report.slip(at, "matrix-too-large", message, "let each matrix job handle several values", effect="")


def _report_large_run(task: Task, job_count: int, at: SourcePosition, report: DocumentReport) -> None:
    name = shortened(task.name, 40)
    message = f"with the {job_count} matrix jobs of '{name}' the run has more than {limits.RUN_TASKS_MAX} tasks"
    report.slip(at, "matrix-too-large", message, "split the work into several runs", effect="")


def _runs_in_any_case(task: Task) -> bool:
    # `at` names the step that an expression belongs to, and is empty for the task's own condition.
    has_condition = any(one.kind is LateKind.WHEN and not one.at for one in task.late)
    return task.when is not When.FAILURE and not has_condition


def _try_values(task: Task, at: SourcePosition, report: DocumentReport) -> None:
    """Evaluate a task's runtime expressions now, and warn if that fails.

    Nothing is evaluated if they read other tasks' results, or if the task is only a template that the run copies for
    each item of a call's matrix.
    """
    paths = (path for one in task.late for path in paths_read_by(one.text))
    if task.is_template or any(path[0] == NEEDS for path in paths):
        return
    try:
        resolve_task(task, ())
    except ResolutionError as error:
        message = f"'{shortened(task.name, 40)}' would fail before it starts: {error}"
        report.warn(at, "late-value", message, "give every matrix job a valid value, or skip the step with 'when'")
