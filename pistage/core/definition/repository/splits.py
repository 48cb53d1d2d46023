"""Reader for `split`, which turns a task into a matrix whose jobs each run a share of its test files.

A step finds its job's share listed in the file `$PISTAGE_SPLIT` (`SPLIT_VARIABLE`), as paths from the workspace. The
file `$PISTAGE_SPLIT_RELATIVE` (`RELATIVE_SPLIT_VARIABLE`) has the same paths relative to the step's working directory.
"""

from __future__ import annotations

import posixpath
import re
from enum import StrEnum
from typing import Final

from pistage.core import limits
from pistage.core.definition.document import schemas
from pistage.core.definition.document.declaration import KeySpec, Schema, level_of
from pistage.core.definition.document.fields import check_keys, choice_field, count_field, wrong_kind
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.repository.filters import patterns_schema, task_paths_field
from pistage.core.paths.matrix_values import has_matrix_values
from pistage.core.plans.env_files import texts_in
from pistage.core.plans.plan import Task
from pistage.core.plans.runtime_expressions import LateKind, LateText, LateValue, Matrix
from pistage.core.plans.splits import RELATIVE_SPLIT_VARIABLE, SPLIT_NUMBER, SPLIT_VARIABLE, Split
from pistage.core.values.nodes import MapNode, Node
from pistage.core.values.parameters import loads
from pistage.value import replace


class _Unit(StrEnum):
    FILE = "file"
    DIRECTORY = "directory"


class _Repeated(StrEnum):
    ALL = "all"
    FAILED = "failed"


SPLIT: Final = level_of(
    "split",
    KeySpec(
        "files", "The test files in the checkout. `!` excludes files.", patterns_schema(), example="tests/**/test_*.py"
    ),
    KeySpec("jobs", "The number of jobs.", schemas.count(limits.SPLIT_JOBS_MAX, 1), example=4),
    KeySpec(
        "by",
        "What a job gets: each `file`, or the `directory` of each.",
        schemas.choice(_Unit),
        default="file",
        example="directory",
    ),
    KeySpec(
        "retry",
        "Has no effect: a retry runs all files of the job.",
        schemas.choice(_Repeated),
        default="all",
        example="failed",
    ),
)
_SPLIT_VARIABLE_USE: Final = re.compile(rf"\b{SPLIT_VARIABLE}\b")
_EXAMPLE: Final = "for example, write split: {files: 'tests/**/test_*.py', jobs: 4}"


def split_schema() -> Schema:
    return schemas.mapping(SPLIT, "files", "jobs")


def with_split(task: Task, node: Node | None, matrix: Matrix, report: DocumentReport, *, is_run: bool) -> Task:
    """Return `task` as a matrix with the jobs that the key `split` in `node` asks for.

    `matrix` is the task's own matrix, or an empty one if the task has none. `is_run` is false in lint. A missing
    checkout is then tolerated, because the file may be meant for a repository although it is checked outside of one.
    """
    if node is None:
        return task
    # `forgives_slips` is true for a stored file or a called action, where `slip` reports a warning instead of an error.
    needs_checkout = is_run or report.forgives_slips
    if task.checkout is None and needs_checkout:
        hint = "put the file in .pistage/ of a repository, and do not write 'checkout: false'"
        report.slip(node, "bad-split", "'split' divides the files of a checkout, and the task has none", hint)
        return task
    if not isinstance(node, MapNode):
        wrong_kind(report, node, "split", "a mapping with 'files' and 'jobs'", _EXAMPLE)
        return task
    check_keys(report, node, SPLIT)
    if node.get("files") is None or node.get("jobs") is None:
        report.error(node, "bad-split", "'split' needs 'files' and 'jobs'", _EXAMPLE)
    files = task_paths_field(report, node.get("files"), "split.files")
    jobs = count_field(report, node.get("jobs"), "split.jobs", limits.SPLIT_JOBS_MAX, 1)
    unit = choice_field(report, node.get("by"), "split.by", _Unit)
    choice_field(report, node.get("retry"), "split.retry", _Repeated)  # only validated, since the key has no effect
    _check_conflicts(task, matrix, node, report)
    if files is None or jobs is None:
        return task
    late = _late_values_of(files.patterns)
    uses_relative = any(RELATIVE_SPLIT_VARIABLE in text for step in task.steps() for text in texts_in(step))
    return replace(
        task,
        split=Split(patterns=files.patterns, is_by_directory=unit is _Unit.DIRECTORY, names_relative=uses_relative),
        matrix=replace(matrix, split_jobs=jobs),
        late=() if task.skip_reason else (*task.late, *late),
    )


def _check_conflicts(task: Task, matrix: Matrix, node: Node, report: DocumentReport) -> None:
    """Report other settings of the task that do not work with `split`."""
    if task.deploys is not None:
        report.error(node, "bad-split", "a task with 'deploys' cannot have 'split'", "run the tests in another task")
    matrix_mappings = (dict(matrix.lists), *loads(matrix.include))  # their keys are the names of matrix values
    if any(SPLIT_NUMBER in mapping for mapping in matrix_mappings):
        report.error(node, "bad-split", f"'split' adds the matrix value '{SPLIT_NUMBER}'", "rename that of the matrix")
    for step in task.steps():
        if posixpath.normpath(step.workdir) != "/workspace" and any(map(_SPLIT_VARIABLE_USE.search, texts_in(step))):
            message = f"step {step.id} has a 'workdir', but the paths in ${SPLIT_VARIABLE} start at the workspace"
            report.warn(node, "split-workdir", message, f"read ${RELATIVE_SPLIT_VARIABLE} instead")


def _late_values_of(patterns: tuple[str, ...]) -> list[LateValue]:
    """Return the values that are filled in for each job during the run.

    They are the patterns that contain a matrix value, and the job's share of the files. The share is computed rather
    than rendered, so its template is empty.
    """
    per_job = [one for one in dict.fromkeys(patterns) if has_matrix_values([one])]
    late = [LateValue(kind=LateKind.CHECKOUT_PATTERN, name=one, text=LateText(template=one)) for one in per_job]
    late.append(LateValue(kind=LateKind.SHARE, text=LateText(template="")))
    return late
