"""Runtime expressions ("late values"): templates that read `.matrix` or `.needs.TASK.outputs.NAME`.

Planning validates the names in such a template and stores it unevaluated. The leader evaluates it when its task is
ready to start.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from pistage.core.definition.templates.template import Branching, Segment, Template, parse_template
from pistage.core.definition.templates.values import Expression, Fuel, Value
from pistage.core.plans.calls import member_name
from pistage.core.plans.env_vars import matrix_variable_of
from pistage.core.plans.runtime_expressions import LateText, Output
from pistage.core.values.json_writer import dumps
from pistage.core.values.nodes import shortened
from pistage.core.values.structures import leaves_of
from pistage.value import Frozen, field
lazy from pistage.core.definition.templates.expressions import paths_of

NEEDS: Final = "needs"
MATRIX: Final = "matrix"
#: Template names that get their values only during the run, unless a parameter shadows them.
LATE_NAMES: Final = frozenset({NEEDS, MATRIX})
WHERE: Final = (
    "runtime expressions work in 'env', 'when', 'image', 'with', 'agent', 'cache', 'settings', 'build', 'publish' and"
    " file paths"
)
_RESULTS: Final = (("state",), ("exit_code",))  # the paths below `.needs.TASK` that describe how the task ended


class RuntimeString(str):
    """A template that must be evaluated during the run, for example because it reads another task's outputs.

    As a string, its content is only the template's source text. The attribute `late` holds the data needed for
    evaluation. Callers must use `late`, and must not derive new strings, which would lose that data.
    """

    late: LateText

    def __new__(cls, late: LateText) -> RuntimeString:
        made = super().__new__(cls, late.template)
        made.late = late
        return made


class RuntimeNames(Frozen):
    """The names of the values that a task's templates can read during the run, for validating the templates.

    `needs` maps each dependency of the task to its output names, and is None outside a task. `matrix` holds the task's
    matrix variables. `with_legs` lists the dependencies that have a matrix.
    """

    needs: Mapping[str, frozenset[str]] | None = None
    with_legs: frozenset[str] = frozenset()
    with_runs: frozenset[str] = frozenset()  # dependencies with `wait.runs`
    calls: frozenset[str] = frozenset()  # dependencies with `call`
    may_have_legs: frozenset[str] = frozenset()  # dependencies that call an action that is not yet known
    unknown_calls: frozenset[str] = frozenset()  # dependencies that call a pipeline that is not yet known
    matrix: frozenset[str] = frozenset()
    # Maps a matrix variable to one of its values that is misleading as a number, such as the version 3.10.
    versions: Mapping[str, str] = field(default_factory=dict)
    closed: frozenset[tuple[str, ...]] = frozenset()  # the outputs that cannot hold free text, as paths below `.needs`


def names_of_group(
    needed: Mapping[str, Sequence[Output]],
    with_legs: Iterable[str] = (),
    matrix: frozenset[str] = frozenset(),
    *,
    may_have_legs: Iterable[str] = (),
) -> RuntimeNames:
    """Return the names of the task outputs and matrix variables that a task's templates may read.

    `needed` maps each dependency of the task to the outputs that the dependency declares. `matrix` holds the names of
    the task's matrix variables.
    """
    output_names = {name: frozenset(one.name for one in outputs) for name, outputs in needed.items()}
    return RuntimeNames(
        needs=output_names, with_legs=frozenset(with_legs), may_have_legs=frozenset(may_have_legs), matrix=matrix
    )


def runtime_string(source: str, late: Mapping[str, LateText], given: Mapping[str, Value]) -> RuntimeString:
    """Package the template `source` with the parameters that it reads, for evaluation during the run.

    `given` holds the parameters whose values are already known. `late` holds the parameters that must themselves be
    evaluated during the run.
    """
    return RuntimeString(LateText(template=source, given=dumps(given), late=late))


def runtime_structure(value: Value) -> RuntimeString | None:
    """Wrap a list or mapping for evaluation during the run, if any of its items is a template that must wait for the
    run.

    Otherwise return None.
    """
    late = {place: leaf.late for place, leaf in leaves_of(value) if isinstance(leaf, RuntimeString)}
    return RuntimeString(LateText(template=dumps(value), late=late)) if late else None


def problems_of(template: Template, names: RuntimeNames) -> Iterator[tuple[str, str]]:
    """Yield a message and a hint for each invalid reference to `.needs` or `.matrix` in a template."""
    for path in paths_in(template.segments):
        if path[0] == NEEDS:
            yield from _problems_of_need(path, names)
        else:
            yield from _problems_of_matrix(path, names)


def how_scripts_read(template: Template) -> str:
    """Return a hint on how a script can read a task output or matrix value from an environment variable.

    The hint is for the first such value in `template`. Templates must not insert these values into a script's code.
    """
    path: tuple[str, ...] = next(paths_in(template.segments), ())
    match path:
        case (root, name, *_) if root == MATRIX:  # .matrix.NAME
            return f"a script reads ${matrix_variable_of(name)}"
        case (_, _, "outputs", name, *_) if re.fullmatch(r"\w+", name):  # .needs.TASK.outputs.NAME
            variable = name.upper()
            # For example: for a script write env: {TAG: '{{ .needs.build.outputs.tag }}'}, and read $TAG
            return f"for a script write env: {{{variable}: '{{{{ .{'.'.join(path)} }}}}'}}, and read ${variable}"
    return "a script reads them from its environment"


def paths_read_by(late: LateText) -> Iterator[tuple[str, ...]]:
    """Yield each reference to `.needs` or `.matrix` in a template that is evaluated during the run, as a tuple such as
    ("needs", "build", "outputs", "x").

    In a called pipeline, a template names a task by its name in that file. The result has the task's full name in the
    run instead, which includes the call.
    """
    if not late.is_structure:  # a structure has templates only in its inner values
        for path in paths_in(parse_template(late.template, Fuel()).segments):
            if path[0] == MATRIX and late.reads_item:
                continue  # this `.matrix` belongs to the task that calls the pipeline, not to this task
            if path[0] == NEEDS and late.call and len(path) > 1:
                _, task, *below_task = path
                yield NEEDS, member_name(late.call, task), *below_task
            else:
                yield path
    for inner in late.late.values():
        yield from paths_read_by(inner)


def _problems_of_matrix(path: tuple[str, ...], names: RuntimeNames) -> Iterator[tuple[str, str]]:
    if len(path) < 2 or path[1] not in names.matrix:
        spelled = shortened("." + ".".join(path), 60)
        known = ", ".join(f".matrix.{name}" for name in sorted(names.matrix)) or "no matrix"
        yield f"'{spelled}' has no value here", f"this task has {known}"


def _problems_of_need(path: tuple[str, ...], names: RuntimeNames) -> Iterator[tuple[str, str]]:
    """Yield a message and a hint if `path`, a reference to `.needs`, is invalid. These are the valid forms:

        .needs.TASK.state
        .needs.TASK.exit_code                      not for a matrix or a call
        .needs.TASK.outputs.NAME                   not for a matrix
        .needs.TASK.legs                           for a matrix
        .needs.TASK.runs.PIPELINE.run, or .tasks   for a task with `wait.runs`

    A template may write a shorter path than these, or a longer one.
    """
    spelled = shortened("." + ".".join(path), 60)
    if names.needs is None:
        yield f"'{spelled}' has a value only in a task", "move it into a task that lists the other task in 'needs'"
        return
    names_no_output = (f"'{spelled}' does not name an output", "write .needs.TASK.outputs.NAME")
    if len(path) < 2:  # a bare `.needs`
        yield names_no_output
        return
    task = path[1]
    below_task = path[2:]
    attribute = below_task[0] if below_task else None
    is_result = below_task in _RESULTS
    is_output = attribute == "outputs" and len(below_task) >= 2
    if meant := _tasks_with_hyphen(path, names):
        yield f"'{spelled}' does not name an output", f"'-' subtracts: write .needs['{shortened(meant[0], 40)}']"
    elif below_task == ("exit_code",) and task in names.with_legs | names.calls:
        yield "a matrix or a call has no exit code", f"read .needs.{shortened(task, 40)}.state"
    elif is_result and task in names.needs:
        return  # valid
    elif task in names.with_legs:
        yield from _problems_of_needed_matrix(task, attribute)
    elif attribute == "runs" and task in names.with_runs:
        yield from _problems_of_awaited(below_pipeline=below_task[2:], spelled=spelled)
    elif attribute == "legs" and task in names.may_have_legs:
        return  # cannot be checked yet
    elif not is_result and not is_output:
        yield names_no_output
    elif task not in names.needs:
        yield _problem_of_unlisted(task, names.needs)
    elif task not in names.unknown_calls:  # only `.needs.TASK.outputs.NAME` is left
        yield from _problems_of_output(task, output=below_task[1], declared=names.needs[task])


def _problems_of_needed_matrix(task: str, attribute: str | None) -> Iterator[tuple[str, str]]:
    """Check the `attribute` in `.needs.TASK.ATTRIBUTE` for a task with a matrix, whose jobs are called "legs"."""
    if attribute != "legs":
        name = shortened(task, 40)
        yield (
            f"each matrix job of '{name}' has outputs of its own",
            f"write .needs.{name}.legs, a list with all of them",
        )


def _problem_of_unlisted(task: str, needs: Iterable[str]) -> tuple[str, str]:
    known = ", ".join(shortened(name, 40) for name in list(needs)[:20]) or "nothing"
    return (
        f"this task's 'needs' does not list '{shortened(task, 40)}'",
        f"it needs {known}: add the task to 'needs'",
    )


def _problems_of_awaited(below_pipeline: tuple[str, ...], spelled: str) -> Iterator[tuple[str, str]]:
    """Check the part of a path that follows `.needs.TASK.runs.PIPELINE`. `spelled` is the whole path, for messages."""
    if below_pipeline and below_pipeline[0] not in {"run", "tasks"}:
        yield f"there is no '{spelled}'", "an awaited pipeline has 'run' and 'tasks'"


def _problems_of_output(task: str, output: str, declared: frozenset[str]) -> Iterator[tuple[str, str]]:
    if output not in declared:
        known = ", ".join(sorted(declared)[:20]) or "none"
        message = f"the task '{shortened(task, 40)}' declares no output '{shortened(output, 40)}'"
        yield message, f"its outputs are {known}: add it to 'outputs' there"


def paths_in(segments: Sequence[Segment]) -> Iterator[tuple[str, ...]]:
    """Yield each reference to `.needs` or `.matrix` in a template, as a tuple such as ("needs", "build", "outputs",
    "version").
    """
    for segment in segments:
        match segment:
            case Expression():
                yield from paths_of(LATE_NAMES, segment.tree)
            case Branching():
                for condition, body in segment.branches:
                    if condition is not None:
                        yield from paths_of(LATE_NAMES, condition.tree)
                    yield from paths_in(body)


def _tasks_with_hyphen(path: tuple[str, ...], names: RuntimeNames) -> list[str]:
    """Return the needed tasks that `path` may be meant to name: `.needs.unit-tests` reads only `.needs.unit`."""
    if names.needs is None or len(path) != 2:
        return []
    return [task for task in names.needs if task.startswith(f"{path[1]}-")]
