"""Checks of a task's matrix during planning.

Matrix jobs are created only when their task is ready to start, so these checks cover only what is known in advance.
In identifiers, a "leg" is a matrix job, and a "late" value is a runtime expression.

`report.slip` reports an error in a newly submitted file, but only a warning in a stored file or a called action. Its
`effect` is a suffix for the warning's message, by default "; it is ignored".
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import accumulate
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
    # An upper bound on a matrix's jobs is cheap to compute, whereas an exact count has to visit every combination.
    # The sum of the bounds therefore also measures how much work the exact counts below take.
    bounds = [_legs_at_most(one.matrix, one.late_lists) for one in matrices]
    surely_fits = max(bounds, default=0) <= limits.LEGS_MAX and len(tasks) + sum(bounds) <= limits.RUN_TASKS_MAX
    if surely_fits and not tries_values:
        return
    total = len(tasks)
    for countable, cost_so_far in zip(matrices, accumulate(bounds), strict=True):
        task = countable.task
        at = places.get(task.name, SourcePosition())
        name = shortened(task.name, 40)
        _jobs, count = legs_of(countable.matrix, countable.late_lists)
        is_too_large = count > limits.LEGS_MAX
        adds_to_total = not is_too_large and _runs_in_any_case(task)
        if adds_to_total:
            total += count
        if is_too_large:
            message = f"the matrix of '{name}' has {count} jobs; the limit is {limits.LEGS_MAX}"
            report.slip(at, "matrix-too-large", message, "let each matrix job handle several values", effect="")
        elif adds_to_total and total > limits.RUN_TASKS_MAX:
            message = f"with the {count} matrix jobs of '{name}' the run has more than {limits.RUN_TASKS_MAX} tasks"
            report.slip(at, "matrix-too-large", message, "split the work into several runs", effect="")
            return
        elif tries_values and cost_so_far <= _TRIED_COMBINATIONS_MAX:
            _try_values(task, at, report)
        if cost_so_far > COMBINATIONS_MAX:  # counting would take too long; the run reports the rest
            return


class _CountableMatrix(NamedTuple):
    task: Task
    matrix: Matrix
    late_lists: dict[str, list[str]]  # see `_late_lists`


def _countable_matrices(tasks: Sequence[Task]) -> list[_CountableMatrix]:
    """Return the matrices whose jobs can be counted before the run, except those of skipped tasks."""
    matrices = []
    for task in tasks:
        if task.skip_reason is None and task.matrix:
            late_lists = _late_lists(task)
            if late_lists is not None:
                matrices.append(_CountableMatrix(task, task.matrix, late_lists))
    return matrices


def _late_lists(task: Task) -> dict[str, list[str]] | None:
    """Return one-item dummy lists in place of the matrix lists that are known only during the run.

    With these, the planner can compute a lower bound on the number of matrix jobs. Return None if no bound can be
    computed, because `exclude` could remove an unknown number of jobs.
    """
    assert task.matrix is not None, "only a matrix has lists"
    names = {one.name for one in task.late if one.kind is LateKind.MATRIX}
    excluded = [value for row in loads(task.matrix.exclude) for value in row.values()]
    if (names and excluded) or "" in excluded:  # "" marks a parameter that is unknown in lint
        return None
    return {name: [""] for name, _ in task.matrix.lists if name in names}


def _legs_at_most(matrix: Matrix, late: Mapping[str, Sequence[str]]) -> int:
    lengths = (len(late.get(name) or loads(text)) for name, text in matrix.lists)  # a plan stores each list as JSON
    combinations = prod(lengths) + len(loads(matrix.include))
    return combinations * (matrix.split_jobs or 1)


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
