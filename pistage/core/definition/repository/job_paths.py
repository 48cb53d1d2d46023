"""Fills matrix values into the patterns of `paths` and `reuse.paths`, and checks the results.

For example, with the matrix `name: [api, web]`, the pattern `src/{{ .matrix.name }}` gives one job `src/api` and the
other `src/web`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from pistage.core import limits
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.readers.matrix import legs_of
from pistage.core.paths.matrix_values import MATRIX_VALUE, has_matrix_values, pattern_for_job
from pistage.core.paths.patterns import PathPatternError
from pistage.core.plans.plan import Task
from pistage.core.plans.resolved_tasks import texts_of
from pistage.core.plans.runtime_expressions import LateKind
from pistage.core.values.nodes import SourcePosition, shortened
from pistage.core.values.parameters import loads

Patterns = tuple[str, ...]
_ALL: Final = (("**",),)  # one list, whose only pattern selects every file


def patterns_of_jobs(task: Task, patterns: Patterns) -> tuple[Patterns, ...]:
    """Fill each job's matrix values into `patterns`, and return the distinct lists of patterns that result.

    If the jobs are unknown before the run, or a result is invalid, return a single list that selects every file.
    """
    if not has_matrix_values(patterns):
        return (patterns,)
    try:
        return _lists_of(patterns, _known_jobs(task)) or _ALL
    except PathPatternError:
        return _ALL


def check_job_paths(task: Task, patterns: Patterns, label: str, at: SourcePosition, report: DocumentReport) -> None:
    """Report matrix values in `patterns` that the task's matrix lacks, or that do not give a valid path."""
    if task.skip_reason is not None or not has_matrix_values(patterns):
        return
    read = {found[1] for pattern in patterns for found in MATRIX_VALUE.finditer(pattern)}
    unknown = read - _matrix_names_of(task)
    if unknown:
        message = f"{label} reads .matrix.{shortened(min(unknown), 40)}, which the task does not have"
        report.error(at, "unknown-name", message, "add it to the task's 'matrix'")
    elif label == "paths" and _is_dynamic(task):
        message = "the matrix is computed during the run, so a change to any file runs all of its jobs"
        report.warn(at, "no-effect", message, "use reuse.paths, which is checked when the jobs are known")
    else:
        try:
            _lists_of(patterns, _known_jobs(task))
        except PathPatternError as error:
            report.error(at, "bad-pattern", f"a pattern in {label} {error}", error.hint)


def _is_dynamic(task: Task) -> bool:
    """Return whether a list of the task's matrix is computed during the run."""
    return any(one.kind is LateKind.MATRIX for one in task.late)


def _known_jobs(task: Task) -> list[Mapping[str, str]]:
    """Return the matrix values of each job, or [] if the task has no jobs that are known before the run."""
    if task.matrix is None or task.skip_reason is not None or _is_dynamic(task):
        return []
    jobs, _ = legs_of(task.matrix, {})
    return [texts_of(job.values) for job in jobs]


def _lists_of(patterns: Patterns, jobs: Sequence[Mapping[str, str]]) -> tuple[Patterns, ...]:
    if len(jobs) * len(patterns) > limits.JOB_PATTERNS_MAX:
        problem = f"is repeated for each job, which gives more than {limits.JOB_PATTERNS_MAX:,} patterns"
        raise PathPatternError(problem, "list directories instead of single files")
    lists = []
    for matrix_values in jobs:
        lists.append(tuple(pattern_for_job(one, matrix_values) for one in patterns))
    return tuple(dict.fromkeys(lists))  # without duplicates


def _matrix_names_of(task: Task) -> set[str]:
    if not task.matrix:
        return set()
    names = {name for name, _ in task.matrix.lists}
    for row in loads(task.matrix.include):
        names.update(row)
    return names
