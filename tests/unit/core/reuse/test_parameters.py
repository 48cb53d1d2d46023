"""Tests of `reuse.parameters`: the other parameters of a run are neither in a task's key nor in its environment."""

import json

import pytest

from pistage.core.definition import build_plan
from pistage.core.plans.env_vars import environment_of
from pistage.core.plans.plan import Task
from pistage.core.plans.shared_parameters import with_shared_parameters
from pistage.core.reuse.keys import TaskInputs, changed_inputs, key_of
from pistage.errors import PistageError
from tests.support.core.definition.documents import library

ACTION = 'name: tool\nimage: alpine\nrun: echo "$PISTAGE_PARAM_LEVEL"'


def a_task(steps: str = "[{run: make}]", names: str = "[mode]", **given: str) -> Task:
    text = f"""\
name: CI
image: alpine
inputs: {{mode: {{default: fast}}, note: {{default: ''}}, key: {{secret: true, required: false}}}}
tasks:
  test: {{reuse: {{parameters: {names}}}, steps: {steps}}}
"""
    return with_shared_parameters(build_plan(text, actions=library({"tool": ACTION}), parameters=given).plan.tasks[0])


def changes(old: Task, new: Task) -> list[str]:
    return changed_inputs(*(key_of(TaskInputs(scope=(), task=one)).inputs for one in (old, new)))


@pytest.mark.parametrize("mode", ["fast", "x" * 5_000], ids=["short", "shared by the steps"])
def test_other_parameters_are_absent_from_the_key_and_the_environment(mode: str) -> None:
    task = a_task(mode=mode, note="hotfix", key="hunter2-hunter2")
    assert environment_of(task.first_step()) == {"PISTAGE_PARAM_MODE": mode}
    assert not [*task.secret_uses()]
    assert changes(task, a_task(mode=mode)) == []
    assert changes(task, a_task(mode="slow")) == ["the parameter mode"]


def test_a_named_secret_parameter_is_passed() -> None:
    task = a_task(names="[key]", key="hunter2-hunter2")
    assert [one.variable for one in task.secret_uses()] == ["PISTAGE_PARAM_KEY"]


@pytest.mark.parametrize(
    "step",
    [
        "{run: make, env: {NOTE: '{{ .note }}'}}",
        "{run: echo $PISTAGE_PARAM_OWN, with: {own: '{{ .note }}'}}",
        "{dep: tool, with: {level: '{{ .note }}'}}",
        "{run: make, services: {db: {image: redis, env: {NOTE: '{{ .note }}'}}}}",
    ],
)
def test_a_parameter_that_a_template_passes_on_is_in_the_key(step: str) -> None:
    assert changes(a_task(f"[{step}]", "[]", note="a"), a_task(f"[{step}]", "[]", note="b"))


def test_pipeline_json_can_name_parameters() -> None:
    task = {"name": "a", "reuse": {"parameters": ["mode"]}, "steps": [{"image": "alpine", "command": ["make"]}]}
    text, given = json.dumps({"pipelineTasks": [task]}), {"mode": "1", "other": "2"}
    step = build_plan(text, actions=library({}), parameters=given).plan.tasks[0].first_step()
    assert environment_of(step) == {"PISTAGE_PARAM_MODE": "1"}


@pytest.mark.parametrize(
    ("steps", "names", "said"),
    [
        ("[{run: echo $PISTAGE_PARAM_NOTE}]", "[mode]", "reads PISTAGE_PARAM_NOTE, which is not in its reuse.param"),
        ("[{run: make}]", "[mood]", "names 'mood', which the file does not have"),
        ("[{run: make}]", "mode", "a list of names"),
        ("[{run: make}]", "[[mode]]", "a name"),
    ],
)
def test_mistakes_are_reported(steps: str, names: str, said: str) -> None:
    with pytest.raises(PistageError) as raised:
        a_task(steps, names)
    assert said in str(raised.value.details["findings"])
