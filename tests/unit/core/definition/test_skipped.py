"""Tests that the templates in skipped steps and tasks are not evaluated, so that their values cannot fail a run.

This holds whether a parameter, an output or a matrix value causes the skip. The tests also cover when a skipped step's
image and agent labels still apply.
"""

import json
from collections.abc import Mapping

import pytest

from pistage.core.definition.planner.runtime_expressions import NeededTask, ResolutionError, ResolvedTask, resolve_task
from pistage.core.demand import constraint_text
from pistage.core.model import State
from pistage.core.plans.plan import Task
from pistage.core.plans.resolved_tasks import with_runtime_values
from pistage.errors import PistageError
from tests.support.core.definition.documents import plan_of, refused

#: The expression that reads the value `x` from each source.
SOURCES = {"parameter": ".x", "output": ".needs.first.outputs.x", "matrix": ".matrix.x"}
ACTIONS = {
    "Tagged": "name: Tagged\nimage: i\ninputs: {tag: {pattern: ^v}}\nrun: x\n",
    "Guarded": "name: Guarded\nimage: i\nwhen: .v | first == 'v'\nrun: x\n",
    "Placed": "name: Placed\nimage: i\nagent: gpu=true\nrun: x\n",
}
each_source = pytest.mark.parametrize("source", SOURCES)


def document(source: str, value: object, group: Mapping[str, object]) -> str:
    """Return a pipeline file whose task `use` has the given keys, with X replaced by the source's expression."""
    own = {"needs": "first"} | ({"matrix": {"x": [value]}} if source == "matrix" else {}) | dict(group)
    uses = {"first": {"outputs": ["x"], "run": "x"}, "use": own}
    return json.dumps({"name": "a", "image": "i", "with": {"x": value}, "uses": uses}).replace("X", SOURCES[source])


def outcome(source: str, value: object, **group: object) -> tuple[Task, ResolvedTask]:
    """Return the task as an agent would receive it, and the leader's resolution of the task."""
    task = plan_of(document(source, value, group), ACTIONS).task_of("use")
    if task.skip_reason is not None:
        return task, ResolvedTask(skip_reason=task.skip_reason)
    made = resolve_task(task, [NeededTask(name="first", state=State.SUCCEEDED, outputs=json.dumps({"x": value}))])
    made = made.legs[0].task if made.legs else made
    return with_runtime_values(task, made.values), made


def labels(source: str, value: str, **group: object) -> list[str]:
    task, made = outcome(source, value, **group)
    return [constraint_text(one) for one in (*task.constraints, *made.constraints)]


@each_source
@pytest.mark.parametrize(
    "step",
    [
        {"run": "x", "env": {"A": "{{ X | first }}"}},
        {"run": "x", "with": {"a": "{{ X | int }}"}},
        {"run": "x", "image": "{{ X }}"},
        {"run": "x", "agent": "={{ X }}"},
        {"run": "x", "cache": {"key": "{{ X }}", "paths": ["{{ X }}"]}},
        {"image": "p", "settings": {"a": "{{ X | first }}"}},
        {"dep": "Guarded", "with": {"v": "{{ X }}"}},
    ],
    ids=json.dumps,
)
def test_invalid_value_in_a_skipped_step_is_ignored(source: str, step: dict[str, object]) -> None:
    task, _ = outcome(source, "", steps=[{"run": "y"}, step | {"when": "X"}])
    assert [one.skip_reason is None for one in task.steps()] == [True, False]
    with pytest.raises((PistageError, ResolutionError)):
        outcome(source, "", steps=[{"run": "y"}, step])


def test_runtime_expression_of_a_skipped_step_is_not_evaluated() -> None:
    step = {"when": ".x", "image": "{{ X }}", "env": {"A": "{{ X | first }}"}, "run": "x"}
    task, _ = outcome("output", "", steps=[{"run": "y"}, step])
    assert [one.skip_reason for one in task.steps()] == [None, "its condition is false: .x"]


def test_shared_parameters_of_skipped_steps_are_not_evaluated() -> None:
    step = {"dep": "Guarded", "when": "X", "with": {"v": "{{ X | first }}", "long": "x" * 2000}}
    task, _ = outcome("output", "", steps=[{"run": "y"}, step])
    assert task.parameters


@each_source
def test_image_of_a_skipped_step_still_applies_to_later_steps(source: str) -> None:
    steps = [{"when": False, "image": "{{ X }}", "run": "x"}, {"run": "y"}]
    assert outcome(source, "alpine", steps=steps)[0].contexts[0].image == "alpine"
    with pytest.raises((PistageError, ResolutionError), match="image"):
        outcome(source, "", steps=steps)


@each_source
@pytest.mark.parametrize(
    "step",
    [
        {"run": "x", "agent": "gpu=true"},
        {"run": "x", "agent": {"gpu": "{{ X }}"}},
        {"dep": "Tagged", "agent": "gpu=true"},
        {"dep": "Placed"},
    ],
    ids=json.dumps,
)
def test_only_steps_that_run_require_labels(source: str, step: dict[str, object]) -> None:
    steps = [{"run": "y"}, step | {"when": "X"}]
    assert (labels(source, "true", steps=steps), labels(source, "", steps=steps)) == (["gpu=true"], [])


def test_labels_of_a_skipped_step_still_apply_if_the_task_has_a_shared_volume() -> None:
    assert labels("matrix", "", volumes=["v:/v"], steps=[{"run": "x", "when": "X", "agent": "gpu"}]) == ["gpu"]


@pytest.mark.parametrize("source", ["parameter", "output"])
@pytest.mark.parametrize(
    "keys",
    [
        {"matrix": {"a": "{{ X }}"}},
        {"artifacts": {"a": "{{ X }}"}},
        {"reports": {"junit": "{{ X | first }}"}},
    ],
    ids=lambda keys: json.dumps(keys)[:30],
)
def test_invalid_value_in_a_skipped_task_is_ignored(source: str, keys: dict[str, object]) -> None:
    _, made = outcome(source, "", when="X", run="x", **keys)
    assert made.skip_reason == f"its condition is false: {SOURCES[source]}"


@pytest.mark.parametrize(
    "step",
    [
        {"run": "x", "timeout": "soon"},
        {"run": "{{ .x | nothing }}"},
        {"run": "x", "env": {"A": "{{ .needs.first.outputs.y }}"}},
        {"dep": "Tagged", "with": {"tag": "1"}},
        {"dep": "Tagged", "with": {"tags": "{{ .x }}"}},
    ],
    ids=json.dumps,
)
def test_static_error_in_a_skipped_step_is_still_rejected(step: dict[str, object]) -> None:
    assert refused(document("parameter", "", {"steps": [step | {"when": "X"}]}), ACTIONS)
