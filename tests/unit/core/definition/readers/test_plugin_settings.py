"""Tests of a step's `settings` key, which configures Drone and Woodpecker plugin images through PLUGIN_* variables."""

import pytest

from pistage.core.definition.planner.runtime_expressions import resolve_task
from pistage.core.plans.plan import StepSecret
from pistage.core.plans.resolved_tasks import with_runtime_values
from tests.support.core.definition.documents import only_step, only_task, plan_of, refused

SETTINGS = """
name: a
image: i
with: {n: 1.20}
settings:
  some-bool: false
  some_String: hello
  anInt: 3
  dotted.name: '{{ .n }}'
  list: [a, 2, true]
  nested: [{a: 1}, [b]]
  complex: {abc: 2, list: [x, '3']}
  nothing:
"""


def test_settings_become_plugin_variables() -> None:
    step = only_step(SETTINGS)
    assert step.env == {
        "PLUGIN_SOME_BOOL": "false",
        "PLUGIN_SOME_STRING": "hello",
        "PLUGIN_ANINT": "3",
        "PLUGIN_DOTTED_NAME": "1.20",
        "PLUGIN_LIST": "a,2,true",
        "PLUGIN_NESTED": '[{"a": 1}, ["b"]]',
        "PLUGIN_COMPLEX": '{"abc": 2, "list": ["x", "3"]}',
    }


def test_plugin_runs_its_entrypoint_unless_the_step_has_a_command() -> None:
    step = only_step(SETTINGS)
    assert (step.script, step.entrypoint, step.command, step.is_plugin) == (None, None, None, True)
    assert only_step(SETTINGS + "run: x\n").script == "x"


def test_plugin_shares_the_workspace_by_default() -> None:
    text = "name: a\nuses: {m: {WORKSPACE steps: [{image: i, run: x}, {image: p, settings: {a: b}}]}}\n"
    assert only_task(text.replace("WORKSPACE", "")).shares_workspace
    assert not only_task(text.replace("WORKSPACE", "workspace: own,")).shares_workspace


def test_setting_may_be_a_runtime_expression() -> None:
    text = "name: a\nuses: {m: {matrix: {v: [1.20]}, steps: [{image: i, settings: {tags: 'v{{ .matrix.v }}'}}]}}\n"
    task = plan_of(text).tasks[0]
    (leg,) = resolve_task(task, []).legs or ()
    assert next(iter(with_runtime_values(task, leg.task.values).steps())).env == {"PLUGIN_TAGS": "v1.20"}


def test_a_setting_may_be_a_secret() -> None:
    step = only_step("name: a\nimage: i\nsettings: {token: {from_secret: chat}, room: b}\n")
    assert step.secrets == (StepSecret(variable="PLUGIN_TOKEN", name="chat"),)
    assert step.env == {"PLUGIN_ROOM": "b"}


@pytest.mark.parametrize(
    ("step", "expected"),
    [
        ("{settings: {a: b}}", "runs a plugin image, but it has no image"),
        ("{image: i, settings: [a]}", "settings must be a mapping"),
        ("{image: i, settings: {a-b: 1, a_b: 2}}", "the settings 'a-b' and 'a_b' are both PLUGIN_A_B"),
        ("{image: i, settings: {a: {from_secret: 'no name'}}}", "this is not a valid secret name"),
        ("{image: i, settings: {'a b=': 1}}", "is not a valid variable name"),
        ("{dep: B, settings: {a: b}}", "'settings' has no effect on a step with 'dep'"),
    ],
)
def test_wrong_settings_are_refused(step: str, expected: str) -> None:
    [finding] = refused(f"name: a\nuses: {{m: [{step}]}}\n", {"B": "name: B\nimage: i\nrun: x\n"})
    assert expected in str(finding["message"])
