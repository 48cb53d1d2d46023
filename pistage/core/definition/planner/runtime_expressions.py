"""Evaluates a task's runtime expressions and expands its matrix, once all of its dependencies have finished.

A *runtime expression* is a template that the planner could not evaluate, usually because it reads another task's
outputs. `task.late` lists them as `LateValue`s. For example, `env: {V: "{{ .needs.build.outputs.version }}"}` gives one
with the `kind` ENV and the `name` "V". Its `at` is the id of its step or container, or "" for the whole task.

For a task, or for each job (*leg*) of its matrix, the conditions are evaluated first. Then come the values, except
those that only skipped steps would use.

A dependency may be a *call*, which is a task that runs another pipeline. That pipeline's tasks are its *members*. A
call with a matrix runs the pipeline once for each *item*.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from itertools import filterfalse
from typing import Any

from pistage.core import limits
from pistage.core.definition.document.names import problem_of_name
from pistage.core.definition.document.units import constraint_of, constraints_in, is_label_value
from pistage.core.definition.planner.awaited_runs import awaited_runs_in
from pistage.core.definition.readers.artifacts_and_caches import cache_key_problem
from pistage.core.definition.readers.images import can_be_image
from pistage.core.definition.readers.matrix import (
    JobRecord,
    LegValues,
    is_valid_matrix_list,
    legs_of,
    merged_items,
    problem_of_labels,
)
from pistage.core.definition.readers.outputs import with_defaults
from pistage.core.definition.readers.runtime_expressions import RuntimeEvaluator
from pistage.core.definition.repository.filters import NameFilter
from pistage.core.definition.templates.runtime_expressions import MATRIX, NEEDS, paths_read_by
from pistage.core.definition.templates.values import Fuel, TemplateError, Value, is_truthy, json_of, text_of
from pistage.core.demand import constraint_text, contradiction_in
from pistage.core.model import State
from pistage.core.paths.matrix_values import pattern_for_job
from pistage.core.paths.patterns import PathPatternError, clean_pattern
from pistage.core.plans.calls import Call, member_name
from pistage.core.plans.env_vars import bytes_of
from pistage.core.plans.plan import Constraint, Step, Task
from pistage.core.plans.resolved_tasks import texts_of
from pistage.core.plans.runtime_expressions import LateKind, LateValue, Matrix, Output
from pistage.core.plans.service_steps import is_service_step
from pistage.core.plans.variants import task_of_job, variant_finder
from pistage.core.values.nodes import shortened
from pistage.core.values.parameters import loads
from pistage.core.values.text import strip_invisible
from pistage.value import Frozen, replace

_WHOLE_TASK = ""  # in place of a step id
#: The kinds whose value is left as "". A matrix's lists become jobs instead. SHARE is a job's share of the test files
#: in a task with `split`, which the leader fills in separately.
_WITHOUT_VALUE = frozenset({LateKind.MATRIX, LateKind.SHARE})


class NeededTask(Frozen):
    """A finished dependency of a task: its final state and its outputs as JSON."""

    name: str
    state: State
    declared: tuple[Output, ...] = ()
    outputs: str = ""
    awaited: str | None = None  # the JSON of the runs that it waited for
    legs: tuple[EndedLeg, ...] | None = None  # the matrix jobs, in matrix order
    call: Call | None = None  # set if the task calls another pipeline
    members: tuple[NeededTask, ...] = ()  # of such a call: the called tasks or, if it has a matrix, its items
    exit_code: int | None = None  # of its last attempt


class EndedLeg(Frozen):
    """The result of one finished matrix job of a task that another task depends on.

    `matrix` holds the job's matrix values and `outputs` holds its outputs, both as JSON.
    """

    matrix: str
    state: State
    outputs: str


class ResolvedTask(Frozen):
    """The result of evaluating the templates that a task deferred until the run, such as those that read other tasks'
    outputs.

    `values` holds the results, in the order of the templates in the plan. `constraints` holds the resulting agent label
    requirements, and `skip_reason` is set if the task must be skipped.
    """

    values: tuple[str, ...] = ()
    constraints: tuple[Constraint, ...] = ()
    skip_reason: str | None = None
    legs: tuple[ResolvedLeg, ...] | None = None  # the matrix jobs, if the task has a matrix
    notes: tuple[str, ...] = ()


class ResolvedLeg(Frozen):
    """One matrix job: its short label, its matrix values as JSON, and its evaluated runtime expressions."""

    label: str
    matrix: str
    task: ResolvedTask
    may_fail: bool = False
    variant: int | None = None  # the index in `Task.variants` of what the job runs; None if the task has no variants


class ResolutionError(Exception):
    """A runtime expression cannot be evaluated, so the task fails. The message gives the reason."""


def resolve_task(task: Task, needed: Sequence[NeededTask]) -> ResolvedTask:
    """Evaluate the runtime expressions of `task`. Raise ResolutionError if one of them fails."""
    needs = {need.name: {**values_of_task(need), "exit_code": need.exit_code} for need in needed}
    evaluator = _Evaluator(RuntimeEvaluator({"needs": needs}), needed)
    if task.matrix is not None:
        return _resolve_matrix(task, task.matrix, evaluator)
    return _resolve_job(task, evaluator, matrix_texts={})


def values_of_task(needed: NeededTask) -> dict[str, Any]:
    """Build the value that templates read as `.needs.NAME` for a finished dependency.

    It holds the task's state, and its outputs or, for a matrix task, the matrix values, state and outputs of each job.
    """
    if needed.call is not None and needed.call.has_items:  # a call with a matrix, whose items appear as matrix jobs
        items = () if needed.state == State.SKIPPED else needed.members
        return {
            "state": needed.state,
            "legs": [JobRecord(matrix=loads(item.call.values), **values_of_task(item)) for item in items if item.call],
        }
    if needed.call is not None:
        return {"state": needed.state, "outputs": dict(_outputs_of_call(needed, needed.call))}
    if needed.legs is None:  # a single task
        runs = {"runs": awaited_runs_in(needed.awaited)} if needed.awaited else {}
        return {"state": needed.state, "outputs": with_defaults(needed.declared, needed.outputs), **runs}
    return {
        "state": needed.state,
        "legs": [
            JobRecord(matrix=loads(leg.matrix), state=leg.state, outputs=with_defaults(needed.declared, leg.outputs))
            for leg in needed.legs
        ],
    }


def _outputs_of_call(needed: NeededTask, call: Call) -> Iterator[tuple[str, Value]]:
    """Yield the name and value of each output that a called pipeline exports.

    Each comes from a task in that pipeline. If that task is a matrix, the value is the list of its jobs' values.
    """
    members = {member.name: values_of_task(member) for member in needed.members}
    if not members:
        return
    for export, (task, name) in call.outputs.items():
        member = members[member_name(needed.name, task)]
        if "legs" in member:
            yield export, [leg["outputs"][name] for leg in member["legs"] if name in leg["outputs"]]
        elif name in member["outputs"]:
            yield export, member["outputs"][name]


class _Evaluator(Frozen, kw_only=False):
    """Evaluates the runtime expressions of one task or matrix job. Its errors name the dependencies that failed."""

    templates: RuntimeEvaluator
    needed: Sequence[NeededTask]

    def for_leg(self, leg: LegValues) -> _Evaluator:
        """Return an evaluator with the job's values as `.matrix`. All jobs share one budget of work (`fuel`)."""
        templates = replace(self.templates, values={**self.templates.values, "matrix": leg.values})
        return _Evaluator(templates, self.needed)

    def value_of(self, late: LateValue) -> Value:
        """Evaluate an expression. Conditions and matrix lists keep their type, and all others become strings."""
        try:
            is_typed = late.kind in {LateKind.WHEN, LateKind.MATRIX}
            return self.templates.value(late.text) if is_typed else self.templates.text(late.text)
        except TemplateError as error:
            others = (f"{task.name!r} ended {task.state}" for task in self.needed if task.state is not State.SUCCEEDED)
            reason = "; ".join([f"{shortened(late.text.template)} cannot be evaluated: {error.message}", *others])
            raise ResolutionError(reason[: limits.REASON_CHARS_MAX]) from None

    def matrix_list_of(self, late: LateValue) -> Sequence[Value]:
        value = self.value_of(late)
        if isinstance(value, list) and is_valid_matrix_list(late.name, value):
            return value
        raise ResolutionError(
            f"{shortened(late.text.template)} is not a list of single values or records, as a matrix requires"
        )

    def skip_reasons(self, expressions: Iterable[LateValue], known: Mapping[str, str]) -> dict[str, str]:
        """Evaluate the `when` conditions among `expressions`, and add the reasons to skip to those that are `known`.

        The keys are step ids, and `_WHOLE_TASK`. If a step has several false conditions, the first gives the reason.
        """
        reasons = dict(known)
        for late in expressions:
            is_already_skipped = late.at in reasons or _WHOLE_TASK in reasons
            if late.kind is LateKind.WHEN and not is_already_skipped and not self._holds(late):
                reasons[late.at] = f"its condition is false: {shortened(late.text.template.strip('{} '))}"
        return reasons

    def _holds(self, condition: LateValue) -> bool:
        value = self.value_of(condition)
        try:
            return is_truthy(value)
        except TemplateError as error:
            raise ResolutionError(f"its condition cannot be evaluated: {error.message}") from None


# --- a matrix ---


def _resolve_matrix(task: Task, matrix: Matrix, evaluator: _Evaluator) -> ResolvedTask:
    """Evaluate what all jobs of a matrix have in common, and then create the jobs."""
    # A condition of the whole task that reads no matrix value is the same for all jobs.
    conditions = (late for late in task.late if late.kind is LateKind.WHEN and late.at == _WHOLE_TASK)
    common_conditions = [late for late in conditions if not _reads_matrix(late)]
    if reason := evaluator.skip_reasons(common_conditions, known={}).get(_WHOLE_TASK):
        return ResolvedTask(skip_reason=reason)
    lists = {}
    for late in task.late:
        if late.kind is not LateKind.MATRIX:
            continue
        try:
            lists[late.name] = evaluator.matrix_list_of(late)
        except ResolutionError:
            if (skipped := _skipped_task_read_by(late, evaluator.needed)) is None:
                raise
            return ResolvedTask(skip_reason=f"its matrix needs an output of '{skipped}', which was skipped")
    return _expand_matrix(task, matrix, lists, evaluator)


def _expand_matrix(
    task: Task, matrix: Matrix, lists: Mapping[str, Sequence[Value]], evaluator: _Evaluator
) -> ResolvedTask:
    """Create the jobs of a matrix, given its evaluated `lists`. If all jobs are skipped, so is the task."""
    legs, count = legs_of(matrix, lists)
    if count > limits.LEGS_MAX:
        raise ResolutionError(f"its matrix has {count} jobs; the limit is {limits.LEGS_MAX}")
    if problem := problem_of_labels(matrix.only, legs):
        raise ResolutionError(problem)
    if matrix.only:  # a partial run names the jobs to create
        legs = [leg for leg in legs if leg.label in matrix.only]
    if not legs:
        return ResolvedTask(skip_reason="its matrix has no legs")
    resolved_legs = _resolve_legs(task, legs, evaluator)
    reasons = [leg.task.skip_reason for leg in resolved_legs]
    if all(reason is not None for reason in reasons):
        return ResolvedTask(skip_reason=reasons[0])
    notes_on_duplicates = tuple(merged_items(matrix, lists))  # they tell users that equal list items became one job
    return ResolvedTask(legs=tuple(resolved_legs), notes=notes_on_duplicates)


def _resolve_legs(task: Task, legs: Sequence[LegValues], evaluator: _Evaluator) -> list[ResolvedLeg]:
    """Evaluate the expressions of each matrix job.

    The jobs may have different plans, which are the task's *variants*. Before the run, one was made for each
    combination of the values that are written in the file. An output can cause items of the matrix's `include` to merge
    into a combination that was not foreseen. That job has no variant, and fails the task.
    """
    resolved_legs = []
    size = 0
    unchanged_patterns = set(task.unchanged_jobs.patterns if task.unchanged_jobs else ())
    variant_of = variant_finder(task)
    for leg in legs:
        variant = variant_of(leg.values)
        if variant is None and task.variants:
            raise ResolutionError(f"the job {leg.label!r} merges items of 'include' by an output: write them as one")
        job = task_of_job(task, variant)
        matrix_texts = texts_of(leg.values)
        if job.skip_reason:
            resolved = ResolvedTask(skip_reason=job.skip_reason)
        else:
            resolved = _resolve_job(job, evaluator.for_leg(leg), matrix_texts)
        if resolved.skip_reason is None:
            resolved = _skip_if_unchanged(resolved, task, matrix_texts, unchanged_patterns)
        size += sum(len(value) for value in resolved.values)
        if size > limits.LATE_VALUES_BYTES_MAX:
            raise ResolutionError(f"the values from other tasks have more than {size} characters in all matrix jobs")
        matrix_json = json_of(leg.values, evaluator.templates.fuel)
        resolved_legs.append(
            ResolvedLeg(label=leg.label, matrix=matrix_json, task=resolved, may_fail=leg.may_fail, variant=variant)
        )
    return resolved_legs


def _skip_if_unchanged(
    job: ResolvedTask, task: Task, matrix_texts: Mapping[str, str], unchanged_patterns: Container[tuple[str, ...]]
) -> ResolvedTask:
    """Skip a matrix job if the planner found no change in its `paths` since the matrix last passed.

    For example, with `paths: services/{{ .matrix.name }}`, the job `api` is skipped if `services/api` is unchanged.
    """
    if task.unchanged_jobs is None:
        return job
    patterns = tuple(_pattern_with_matrix_values(path, matrix_texts) for path in task.unchanged_jobs.paths)
    if patterns not in unchanged_patterns:
        return job
    return ResolvedTask(skip_reason=NameFilter(patterns).unchanged_since(task.unchanged_jobs.passed_in))


def _reads_matrix(late: LateValue) -> bool:
    return any(path[0] == MATRIX for path in paths_read_by(late.text))


def _skipped_task_read_by(late: LateValue, needed: Sequence[NeededTask]) -> str | None:
    """Return the name of a skipped task that explains why the template `late` could not be evaluated, or None.

    The template must read from that task. If it also reads from a task that did not succeed for another reason, such as
    a failure, the skip is not accepted as the explanation.
    """
    tasks = {task.name: task for task in needed}
    sources = []
    for path in paths_read_by(late.text):  # such as ("needs", "build", "outputs", "x"), or only the start of that
        if path[0] != NEEDS or len(path) < 2:
            continue
        task_name = path[1]
        if task_name in tasks:
            output = path[3] if len(path) > 3 else ""
            sources.append(_source_of(tasks[task_name], output))
    unsuccessful = {source.name: source.state for source in sources if source.state is not State.SUCCEEDED}
    were_all_skipped = set(unsuccessful.values()) == {State.SKIPPED}
    return min(unsuccessful) if were_all_skipped else None  # any of the names would do; take the alphabetically first


def _source_of(task: NeededTask, output: str) -> NeededTask:
    """Return the task that writes an output of `task`. For a call that succeeded, that is one of its members."""
    if task.call is None or task.state is not State.SUCCEEDED or output not in task.call.outputs:
        return task
    name, member_output = task.call.outputs[output]
    member = next((one for one in task.members if one.name == member_name(task.name, name)), None)
    return task if member is None else _source_of(member, member_output)


# --- one task or matrix job ---


def _resolve_job(task: Task, evaluator: _Evaluator, matrix_texts: Mapping[str, str]) -> ResolvedTask:
    """Decide which steps run, and evaluate their values. `matrix_texts` has a matrix job's values as strings."""
    skipped_by_plan = {step.id: step.skip_reason for step in task.steps() if step.skip_reason is not None}
    skip_reasons = evaluator.skip_reasons(task.late, known=skipped_by_plan)
    if _WHOLE_TASK in skip_reasons:
        return ResolvedTask(skip_reason=skip_reasons[_WHOLE_TASK])
    running_steps = [step for step in task.steps() if step.id not in skip_reasons]
    first_step = next(task.steps(), None)
    # A task whose steps are all skipped still transfers its files, in the container of its first step. If the image of
    # that container is unknown, the whole task is skipped instead.
    only_transfers_files = not running_steps and task.has_files
    if only_transfers_files and first_step is not None and not _has_planned_image(task, first_step):
        return ResolvedTask(skip_reason=skip_reasons[first_step.id])
    return _resolve_values(task, evaluator, matrix_texts, running_steps, skip_reasons)


def _resolve_values(
    task: Task,
    evaluator: _Evaluator,
    matrix_texts: Mapping[str, str],
    running_steps: Sequence[Step],
    skip_reasons: Mapping[str, str],
) -> ResolvedTask:
    """Compute one string for each entry of `task.late`. Expressions that no running step uses are not evaluated."""
    used_containers = {step.context for step in running_steps}
    are_shared_parameters_read = any(step.shares_parameters for step in running_steps)
    values: list[str] = []
    constraints: list[Constraint] = []
    for late in task.late:
        is_unread_parameter = _is_shared_parameter(late) and not are_shared_parameters_read
        if late.kind is LateKind.WHEN:
            values.append(skip_reasons.get(late.at, ""))  # a condition's value is the reason to skip, or ""
        elif late.kind is LateKind.CHECKOUT_PATTERN:  # its `name` is the pattern
            values.append(_pattern_with_matrix_values(late.name, matrix_texts))
        elif late.kind is LateKind.IMAGE and late.at not in used_containers and not is_service_step(late.at):
            # No step will run in this container, so its image gets a placeholder, which agents do not check.
            values.append(f"<{shortened(late.text.template)}>")
        elif late.kind in _WITHOUT_VALUE or late.at in skip_reasons or is_unread_parameter:
            values.append("")
        else:
            text = _validate_text(late, str(evaluator.value_of(late)))
            values.append(text)
            if late.kind is LateKind.AGENT:
                constraints += _agent_constraints(late, text)
    if constraints and (conflict := contradiction_in([*task.constraints, *constraints])):
        raise ResolutionError(f"no agent can match {' and '.join(map(constraint_text, conflict))}: change 'agent'")
    size = sum(len(value.encode()) for value in values)
    if size > limits.LATE_VALUES_BYTES_MAX:
        raise ResolutionError(f"the values from other tasks have {size} bytes in all steps; pass large data in a file")
    return ResolvedTask(values=tuple(values), constraints=tuple(constraints))


def _has_planned_image(task: Task, step: Step) -> bool:
    """Return whether the plan has a real image name for the container of `step`.

    A runtime expression does not count, because it is not evaluated for a container in which no step runs.
    """
    is_runtime_expression = any(late.kind is LateKind.IMAGE and late.at == step.context for late in task.late)
    if is_runtime_expression:
        return False
    is_placeholder = task.context_of(step).image.startswith("<")  # such as `<template>`
    return not is_placeholder


def _is_shared_parameter(late: LateValue) -> bool:
    """Return whether `late` is a parameter that the plan stores once for all steps that have `shares_parameters`."""
    return late.kind is LateKind.PARAMETER and late.at == _WHOLE_TASK


# --- one value ---


def _validate_text(late: LateValue, text: str) -> str:
    """Validate `text`, the result of a template that was evaluated during the run, and return it normalized.

    `late.kind` specifies what the text must be, such as an image name or a cache key. Raise ResolutionError if the text
    is invalid.
    """
    if late.kind is LateKind.IMAGE:
        text = strip_invisible(text)
        if not can_be_image(text):
            raise ResolutionError(f"{shortened(text)!r} is not a valid image name")
    if late.kind is LateKind.ENV and bytes_of(f"{late.name}={text}") > limits.WORD_BYTES_MAX:
        most = f"the limit is {limits.WORD_BYTES_MAX - bytes_of(late.name) - 1}; pass large data in a file"
        raise ResolutionError(f"the variable {late.name} has {bytes_of(text)} bytes; {most}")
    if late.kind is LateKind.GROUP and (problem := problem_of_name(text)):
        raise ResolutionError(f"the name of its concurrency group {problem}: {shortened(text)!r}")
    if late.kind is LateKind.CACHE and (problem := cache_key_problem(text)):
        raise ResolutionError(f"the key of its cache {problem}: {shortened(text)!r}")
    if late.kind is LateKind.PATTERN:
        is_of_step = late.at != _WHOLE_TASK
        return _validate_pattern(text, may_be_anywhere=is_of_step)  # only a step's cache may be outside the workspace
    return text


def _validate_pattern(text: str, *, may_be_anywhere: bool) -> str:
    try:
        return clean_pattern(text, may_be_anywhere=may_be_anywhere)
    except PathPatternError as error:
        raise ResolutionError(f"the path {shortened(text)!r} of its files {error}") from None


def _pattern_with_matrix_values(pattern: str, matrix: Mapping[str, str]) -> str:
    try:
        return pattern_for_job(pattern, matrix)
    except PathPatternError as error:
        raise ResolutionError(f"the pattern {shortened(pattern)!r} {error}; {error.hint}") from None


def _agent_constraints(late: LateValue, text: str) -> list[Constraint]:
    """Convert the evaluated `text` of an `agent` setting into constraints.

    If `late.name` names a label, such as `os`, the text is its allowed value or, with `is_structure`, a JSON list of
    such values. Otherwise the text consists of whole selectors, such as `gpu=true`.
    """
    if late.name:
        values = tuple(text_of(item, Fuel()) for item in loads(text)) if late.text.is_structure else (text,)
        wrong = next(filterfalse(is_label_value, values), None)
        if wrong is not None:
            raise ResolutionError(f"{shortened(wrong)!r} is not a valid value for the agent label {late.name!r}")
        return [Constraint(key=late.name, operator="in", values=values)]
    found = [constraint_of(part) for part in constraints_in(text)]
    if None in found:
        raise ResolutionError(f"{shortened(text)!r} is not a valid agent label selector, such as gpu=true")
    return [constraint for constraint in found if constraint is not None]
