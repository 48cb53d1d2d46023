"""A template that selects its text refuses a string such as "no", which it would take for true."""

import json

import pytest

from pistage.core.definition import build_plan
from tests.support.core.definition.documents import planned_as_stored, refused, script_of

SWITCHES = (
    "deploy {% if .v %}--force{% endif %}",
    "deploy {% if false %}a{% elif .v and true %}--force{% endif %}",
    "deploy {{ '--force' if .v else '' }}",
    "deploy {{ not .v }}",
)


def text_of(**keys: object) -> str:
    return json.dumps({"name": "a", "image": "i", "run": "x"} | keys)


@pytest.mark.parametrize("template", SWITCHES)
@pytest.mark.parametrize("value", ["no", "Off", "0"])
def test_switch_with_a_string_that_means_false_is_refused(template: str, value: str) -> None:
    for text in (text_of(run=template), text_of(env={"A": template})):
        assert [one["code"] for one in refused(text, None, {"v": value})] == ["odd-condition"]
        assert build_plan(text, actions=None, parameters={"v": False}).findings == ()


def test_test_for_the_presence_of_an_inserted_value_accepts_it() -> None:
    assert script_of("ls {% if .v %}--color={{ .v }}{% endif %}", v="no").strip() == "ls --color=no"
    assert script_of("ls {% if .v == 'no' %}-a{% endif %}", v="no").strip() == "ls -a"
    assert script_of("ls {{ .v | int if .v else 7 }}", v="0").strip() == "ls 0"


def test_known_switch_beside_a_runtime_value_is_judged_before_the_run() -> None:
    second = {"needs": "a", "run": "x", "env": {"A": "{{ .needs.a.outputs.x }}{% if .v %} -f{% endif %}"}}
    tasks = {"a": {"run": "x", "outputs": ["x"]}, "b": second}
    stored = planned_as_stored(json.dumps({"name": "a", "image": "i", "with": {"v": "no"}, "tasks": tasks}))
    assert [one.code for one in stored.forgiven] == ["odd-condition"]
    assert {one.text.refuses_denials_in_text for one in stored.plan.task_of("b").late} == {False}


@pytest.mark.parametrize("when", [".v", "not .v", "{{ not .v }}"])
def test_condition_is_reported_once(when: str) -> None:
    assert [one["code"] for one in refused(text_of(when=when), None, {"v": "no"})] == ["odd-condition"]


def test_stored_file_keeps_its_result() -> None:
    stored = build_plan(text_of(run=SWITCHES[0], **{"with": {"v": "no"}}), actions=None, is_stored=True)
    assert [one.code for one in stored.forgiven] == ["odd-condition"]
    assert [step.script for step in stored.plan.tasks[0].steps()] == ["deploy --force"]
