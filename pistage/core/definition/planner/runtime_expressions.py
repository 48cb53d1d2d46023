"""Evaluation of a task's runtime expressions and matrix jobs, once all of its dependencies have finished.

`task.late` lists the runtime expressions as `LateValue`s. The field `at` of each is the id of the step or container
that it belongs to, or "" for the whole task. Its `text.template` is the expression as written. What its `name` means
depends on its `kind`: the name of a variable, a matrix list or an agent label, or else a path pattern. For example,
`env: {V: "{{ .needs.build.outputs.version }}"}` gives the kind ENV, a step's id as `at`, and the name "V".

`needed` holds the task's finished dependencies. A leg is a matrix job. A "call" is a task that runs another pipeline,
whose tasks are its "members". A call with a matrix runs that pipeline several times, and each repetition is an "item".

`Fuel` is a budget that limits the work of evaluating templates.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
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
    needs = {one.name: {**values_of_task(one), "exit_code": one.exit_code} for one in needed}
    evaluation = RuntimeEvaluator({"needs": needs})
    if task.matrix is not None:
        return _with_legs(task, task.matrix, evaluation, needed)
    return _resolved(task, evaluation, needed, matrix={})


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
        return {"state": needed.state, "outputs": dict(_exported(needed, needed.call))}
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


def _exported(needed: NeededTask, call: Call) -> Iterator[tuple[str, Value]]:
    """Yield the name and value of each output that a called pipeline exports.

    Each comes from a task in that pipeline. If that task is a matrix, the value is the list of its jobs' values.
    """
    members = {one.name: values_of_task(one) for one in needed.members}
    if not members:
        return
    for export, (task, name) in call.outputs.items():
        member = members[member_name(needed.name, task)]
        if "legs" in member:
            yield export, [leg["outputs"][name] for leg in member["legs"] if name in leg["outputs"]]
        elif name in member["outputs"]:
            yield export, member["outputs"][name]


def _with_legs(task: Task, matrix: Matrix, evaluation: RuntimeEvaluator, needed: Sequence[NeededTask]) -> ResolvedTask:
    """Expand a task's matrix into jobs, and evaluate each job's expressions. If all are skipped, so is the task."""
    # A condition of the whole task that reads no matrix value is the same for all jobs, so it is decided first.
    conditions = (one for one in task.late if one.kind is LateKind.WHEN and one.at == _WHOLE_TASK)
    common_conditions = [one for one in conditions if not _reads_matrix(one)]
    reason = _reasons_to_skip(common_conditions, known={}, evaluation=evaluation, needed=needed).get(_WHOLE_TASK)
    if reason:
        return ResolvedTask(skip_reason=reason)
    lists, skipped = _lists_of(task, evaluation, needed)
    if skipped is not None:
        return ResolvedTask(skip_reason=f"its matrix needs an output of '{skipped}', which was skipped")
    legs, count = legs_of(matrix, lists)
    if count > limits.LEGS_MAX:
        raise ResolutionError(f"its matrix has {count} jobs; the limit is {limits.LEGS_MAX}")
    if problem := problem_of_labels(matrix.only, legs):
        raise ResolutionError(problem)
    if matrix.only:  # a partial run names the jobs to create
        legs = [leg for leg in legs if leg.label in matrix.only]
    if not legs:
        return ResolvedTask(skip_reason="its matrix has no legs")
    resolved_legs = _resolved_legs(task, legs, evaluation, needed)
    reasons = [leg.task.skip_reason for leg in resolved_legs]
    if all(reason is not None for reason in reasons):  # every job is skipped
        return ResolvedTask(skip_reason=reasons[0])
    notes_on_duplicates = tuple(merged_items(matrix, lists))  # they tell users that equal list items became one job
    return ResolvedTask(legs=tuple(resolved_legs), notes=notes_on_duplicates)


def _resolved_legs(
    task: Task, legs: Sequence[LegValues], evaluation: RuntimeEvaluator, needed: Sequence[NeededTask]
) -> list[ResolvedLeg]:
    """Evaluate the expressions of each matrix job, with that job's values as `.matrix`.

    The jobs may have different plans, which are the task's "variants". Before the run, one was made for each
    combination of the values that are written in the file. An output can cause items of the matrix's `include` to merge
    into a combination that was not foreseen. That job has no variant, and fails the task.

    A task's key `paths` can skip single jobs. For example, `unchanged_jobs.paths` is `services/{{ .matrix.name }}`, and
    `unchanged_jobs.patterns` has `services/api` because nothing there has changed since the matrix last passed, in the
    run `passed_in`. The job with the name `api` is then skipped.
    """
    made = []
    size = 0
    unchanged = set(task.unchanged_jobs.patterns if task.unchanged_jobs else ())
    variant_of = variant_finder(task)
    for leg in legs:
        variant = variant_of(leg.values)
        if variant is None and task.variants:
            raise ResolutionError(f"the job {leg.label!r} merges items of 'include' by an output: write them as one")
        job = task_of_job(task, variant)
        texts = texts_of(leg.values)
        job_evaluation = replace(evaluation, values={**evaluation.values, "matrix": leg.values})
        resolved_leg = _resolved_job(job, job_evaluation, needed, texts)
        if task.unchanged_jobs is not None and resolved_leg.skip_reason is None:
            # Insert the job's values into `paths`, and skip the job if the planner found those paths unchanged.
            patterns = tuple(_for_job(one, texts) for one in task.unchanged_jobs.paths)
            if patterns in unchanged:
                skip_reason = NameFilter(patterns).unchanged_since(task.unchanged_jobs.passed_in)
                resolved_leg = ResolvedTask(skip_reason=skip_reason)
        size += sum(len(value) for value in resolved_leg.values)
        if size > limits.LATE_VALUES_BYTES_MAX:
            raise ResolutionError(f"the values from other tasks have more than {size} characters in all matrix jobs")
        text = json_of(leg.values, evaluation.fuel)
        made.append(
            ResolvedLeg(label=leg.label, matrix=text, task=resolved_leg, may_fail=leg.may_fail, variant=variant)
        )
    return made


def _resolved_job(
    job: Task, evaluation: RuntimeEvaluator, needed: Sequence[NeededTask], matrix: Mapping[str, str]
) -> ResolvedTask:
    """Evaluate the expressions of a matrix job, unless the plan already skips it."""
    if job.skip_reason:
        return ResolvedTask(skip_reason=job.skip_reason)
    return _resolved(job, evaluation, needed, matrix)


def _lists_of(
    task: Task, evaluation: RuntimeEvaluator, needed: Sequence[NeededTask]
) -> tuple[dict[str, Sequence[Value]], str | None]:
    """Evaluate the lists of a matrix. Also return the name of a task if a list is missing because it was skipped."""
    lists = {}
    for one in task.late:
        if one.kind is not LateKind.MATRIX:
            continue
        try:
            lists[one.name] = _list(one, evaluation, needed)
        except ResolutionError:
            if (skipped := _skipped_source(one, needed)) is None:
                raise
            return lists, skipped
    return lists, None


def _list(one: LateValue, evaluation: RuntimeEvaluator, needed: Sequence[NeededTask]) -> Sequence[Value]:
    value = _evaluated(one, evaluation, needed)
    if isinstance(value, list) and is_valid_matrix_list(one.name, value):
        return value
    raise ResolutionError(
        f"{shortened(one.text.template)} is not a list of single values or records, as a matrix requires"
    )


def _skipped_source(one: LateValue, needed: Sequence[NeededTask]) -> str | None:
    """Return the name of a skipped task that explains why the template `one` could not be evaluated, or None.

    The template must read from that task. If it also reads from a task that did not succeed for another reason, such as
    a failure, the skip is not accepted as the explanation.
    """
    tasks = {task.name: task for task in needed}
    sources = []
    for path in paths_read_by(one.text):  # such as ("needs", "build", "outputs", "x"), or only the start of that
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


def _reads_matrix(one: LateValue) -> bool:
    return any(path[0] == MATRIX for path in paths_read_by(one.text))


def _reasons_to_skip(
    late: Iterable[LateValue], known: Mapping[str, str], evaluation: RuntimeEvaluator, needed: Sequence[NeededTask]
) -> dict[str, str]:
    """Evaluate the `when` conditions that had to wait for the run, and return why each step is skipped.

    The result is keyed by step id, and `_WHOLE_TASK` for the task. The result includes the reasons in
    `known`. If a step has several false conditions, the first one provides the reason.
    """
    reasons = dict(known)
    for one in late:
        is_already_skipped = one.at in reasons or _WHOLE_TASK in reasons
        if one.kind is not LateKind.WHEN or is_already_skipped:
            continue
        if not _holds(_evaluated(one, evaluation, needed)):
            reasons[one.at] = f"its condition is false: {shortened(one.text.template.strip('{} '))}"
    return reasons


def _resolved(
    task: Task, evaluation: RuntimeEvaluator, needed: Sequence[NeededTask], matrix: Mapping[str, str]
) -> ResolvedTask:
    """Evaluate the templates that a task deferred until the run, such as those that read other tasks' outputs.

    Conditions are evaluated first, so that values needed only by skipped steps are never evaluated. For a matrix job,
    `matrix` holds its values as text.
    """
    skipped_by_plan = {step.id: step.skip_reason for step in task.steps() if step.skip_reason is not None}
    skipped = _reasons_to_skip(task.late, skipped_by_plan, evaluation, needed)
    if _WHOLE_TASK in skipped:
        return ResolvedTask(skip_reason=skipped[_WHOLE_TASK])
    running = [step for step in task.steps() if step.id not in skipped]
    first = next(task.steps(), None)
    # A task whose steps are all skipped still transfers its files, in the container of its first step. If the image of
    # that container is unknown, the whole task is skipped instead.
    only_transfers_files = not running and task.has_files
    if only_transfers_files and first is not None and not _has_planned_image(task, first):
        return ResolvedTask(skip_reason=skipped[first.id])
    used_containers = {step.context for step in running}
    are_shared_parameters_read = any(step.shares_parameters for step in running)
    values: list[str] = []
    constraints: list[Constraint] = []
    for one in task.late:
        is_unread_parameter = _is_shared_parameter(one) and not are_shared_parameters_read
        if one.kind is LateKind.WHEN:
            values.append(skipped.get(one.at, ""))  # a condition's value is the reason to skip, or "" if there is none
        elif one.kind is LateKind.CHECKOUT_PATTERN:
            values.append(_for_job(one.name, matrix))
        elif one.kind is LateKind.IMAGE and one.at not in used_containers and not is_service_step(one.at):
            # No step will run in this container, so its image gets a placeholder, which agents do not check.
            values.append(f"<{shortened(one.text.template)}>")
        elif one.kind in _WITHOUT_VALUE or one.at in skipped or is_unread_parameter:
            values.append("")
        else:
            text = _checked(one, str(_evaluated(one, evaluation, needed)))
            values.append(text)
            if one.kind is LateKind.AGENT:
                constraints += _constraints(one, text)
    if constraints and (found := contradiction_in([*task.constraints, *constraints])):
        raise ResolutionError(f"no agent can match {' and '.join(map(constraint_text, found))}: change 'agent'")
    size = sum(len(value.encode()) for value in values)
    if size > limits.LATE_VALUES_BYTES_MAX:
        raise ResolutionError(f"the values from other tasks have {size} bytes in all steps; pass large data in a file")
    return ResolvedTask(values=tuple(values), constraints=tuple(constraints))


def _has_planned_image(task: Task, step: Step) -> bool:
    """Return whether the plan has a real image name for the container of `step`.

    A runtime expression does not count, because it is not evaluated for a container in which no step runs.
    """
    is_runtime_expression = any(one.kind is LateKind.IMAGE and one.at == step.context for one in task.late)
    if is_runtime_expression:
        return False
    is_placeholder = task.context_of(step).image.startswith("<")  # such as `<template>`
    return not is_placeholder


def _is_shared_parameter(one: LateValue) -> bool:
    """Return whether `one` is a parameter that the plan stores once for all steps that have `shares_parameters`."""
    return one.kind is LateKind.PARAMETER and one.at == _WHOLE_TASK


def _checked(one: LateValue, text: str) -> str:
    """Validate `text`, the result of a template that was evaluated during the run, and return it normalized.

    `one.kind` specifies what the text must be, such as an image name or a cache key. Raise ResolutionError if the text
    is invalid.
    """
    if one.kind is LateKind.IMAGE:
        text = strip_invisible(text)
        if not can_be_image(text):
            raise ResolutionError(f"{shortened(text)!r} is not a valid image name")
    if one.kind is LateKind.ENV and bytes_of(f"{one.name}={text}") > limits.WORD_BYTES_MAX:
        most = f"the limit is {limits.WORD_BYTES_MAX - bytes_of(one.name) - 1}; pass large data in a file"
        raise ResolutionError(f"the variable {one.name} has {bytes_of(text)} bytes; {most}")
    if one.kind is LateKind.GROUP and (problem := problem_of_name(text)):
        raise ResolutionError(f"the name of its concurrency group {problem}: {shortened(text)!r}")
    if one.kind is LateKind.CACHE and (problem := cache_key_problem(text)):
        raise ResolutionError(f"the key of its cache {problem}: {shortened(text)!r}")
    if one.kind is LateKind.PATTERN:
        is_of_step = one.at != _WHOLE_TASK
        return _pattern(text, may_be_anywhere=is_of_step)  # only a step's cache may be outside the workspace
    return text


def _evaluated(one: LateValue, evaluation: RuntimeEvaluator, needed: Sequence[NeededTask]) -> Value:
    try:
        is_typed = one.kind in {LateKind.WHEN, LateKind.MATRIX}
        return evaluation.value(one.text) if is_typed else evaluation.text(one.text)
    except TemplateError as error:
        others = (f"{task.name!r} ended {task.state}" for task in needed if task.state is not State.SUCCEEDED)
        reason = "; ".join([f"{shortened(one.text.template)} cannot be evaluated: {error.message}", *others])
        raise ResolutionError(reason[: limits.REASON_CHARS_MAX]) from None


def _holds(value: Value) -> bool:
    try:
        return is_truthy(value)
    except TemplateError as error:
        raise ResolutionError(f"its condition cannot be evaluated: {error.message}") from None


def _constraints(one: LateValue, text: str) -> list[Constraint]:
    """Convert the evaluated `text` of an `agent` setting into constraints.

    If `one.name` names a label, such as `os`, the text is its allowed value or, with `is_structure`, a JSON list of
    such values. Otherwise the text consists of whole selectors, such as `gpu=true`.
    """
    if one.name:
        values = tuple(text_of(item, Fuel()) for item in loads(text)) if one.text.is_structure else (text,)
        wrong = next(filterfalse(is_label_value, values), None)
        if wrong is not None:
            raise ResolutionError(f"{shortened(wrong)!r} is not a valid value for the agent label {one.name!r}")
        return [Constraint(key=one.name, operator="in", values=values)]
    found = [constraint_of(part) for part in constraints_in(text)]
    if None in found:
        raise ResolutionError(f"{shortened(text)!r} is not a valid agent label selector, such as gpu=true")
    return [constraint for constraint in found if constraint is not None]


def _for_job(pattern: str, matrix: Mapping[str, str]) -> str:
    try:
        return pattern_for_job(pattern, matrix)
    except PathPatternError as error:
        raise ResolutionError(f"the pattern {shortened(pattern)!r} {error}; {error.hint}") from None


def _pattern(text: str, *, may_be_anywhere: bool) -> str:
    try:
        return clean_pattern(text, may_be_anywhere=may_be_anywhere)
    except PathPatternError as error:
        raise ResolutionError(f"the path {shortened(text)!r} of its files {error}") from None
