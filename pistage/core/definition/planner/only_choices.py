"""Finds what an argument of `--only` selects: a whole task, as in `test`, or one matrix job, as in `test:3.12`.

The part after the colon is the job's *label*.
"""

from __future__ import annotations

from typing import NamedTuple

from pistage.core.definition.document.names import with_plain_spaces
from pistage.core.definition.readers.matrix import legs_of, problem_of_labels
from pistage.core.plans.plan import Plan, Task
from pistage.core.plans.runtime_expressions import LateKind
from pistage.core.plans.variants import task_of_job, variant_finder
from pistage.core.wording import displayed
from pistage.errors import Code, PistageError


class OnlyChoice(NamedTuple):
    """What one argument of `--only` selects."""

    task: Task
    label: str | None  # of the selected matrix job; None for the whole task


def find_choice(plan: Plan, argument: str) -> OnlyChoice:
    """Look up an argument of `--only`. Raise PistageError `invalid` if it is unknown, or if nothing would run."""
    name = with_plain_spaces(argument)
    task = _task_named_by(plan, name)
    label = None if name == task.name or task.has_todo else name.removeprefix(f"{task.name}:")
    if problem := _problem_of_choice(task, label):
        raise PistageError(Code.INVALID, f"--only: task {task.name!r}: {problem}", hint="pistage plan shows the tasks")
    return OnlyChoice(task, label)


def _task_named_by(plan: Plan, name: str) -> Task:
    """Return the task for `name`, which is TASK or TASK:LABEL. Raise PistageError `invalid` if there is none."""
    # A task with the key `todo` is unfinished, and fails without running. It has no matrix jobs, so any label will do.
    takes_labels = {task.name for task in plan.tasks if task.matrix or task.has_todo}
    candidates = {name, *(prefix for prefix in takes_labels if name.startswith(f"{prefix}:"))}
    # Both `test` and `test:3.12` may be names of tasks. The longest name wins.
    found = (one for one in plan.tasks if one.name in candidates)
    task = max(found, key=lambda one: len(one.name), default=None)
    if task is None:
        more = ", …" if len(plan.tasks) > 20 else ""
        hint = f"the tasks are {', '.join(one.name for one in plan.tasks[:20])}{more}"
        raise PistageError(Code.INVALID, f"--only: there is no task {name[:100]!r}", hint=hint)
    return task


def _problem_of_choice(task: Task, label: str | None) -> str | None:
    """Return why nothing would run for a task, or for its matrix job `label`. Return None if something would."""
    if task.skip_reason:
        return f"it is skipped: {displayed(task.skip_reason)}"
    # If the jobs of a matrix need different plans, these are its `variants`. A label narrows them to the selected job.
    jobs = task.variants
    # The labels of a matrix that is computed during the run cannot be checked yet.
    has_late_matrix = any(late.kind is LateKind.MATRIX for late in task.late)
    if label is not None and task.matrix and not has_late_matrix:
        legs, _count = legs_of(task.matrix, late={})
        variant_of = variant_finder(task)  # maps a job's matrix values to its variant, if it has one
        if problem := problem_of_labels([label], legs):
            return problem
        jobs = tuple(task_of_job(task, variant_of(leg.values)) for leg in legs if leg.label == label)
    if jobs and all(job.skip_reason for job in jobs):
        return f"it is skipped: {displayed(jobs[0].skip_reason)}"
    return None
