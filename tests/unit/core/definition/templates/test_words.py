"""Tests that a value from outside a file reaches its script as literal text in one word, or is refused."""

import json
from typing import Any

import pytest

from pistage.core.definition import build_plan, lint_pipeline
from pistage.errors import PistageError
from pistage.predefined import predefined_actions
from pistage.value import replace
from tests.support.core.definition.commits import a_commit
from tests.support.core.definition.documents import library

ACTIONS = library(
    {
        "Remove": "name: Remove\nrun: rm {{ .name }}",
        "Outer": "name: Outer\ntasks: {a: [{dep: Remove, with: {name: a b}}]}",
        **predefined_actions(),
    }
)
REMOVE = "rm -rf {{ .v }}"


def text_of(step: Any, **more: Any) -> str:
    return json.dumps(
        {"name": "a", "image": "i", "tasks": {"t": [{"run": step} if isinstance(step, str) else step]}} | more
    )


def errors_of(text: str, value: object = None, **how: Any) -> list[dict[str, Any]]:
    try:
        build_plan(text, actions=ACTIONS, parameters={"v": value}, **how)
    except PistageError as error:
        return [one for one in error.details["findings"] if one["severity"] == "error"]
    return []


@pytest.mark.parametrize(
    ("script", "literal", "altered"),
    [
        *(
            (REMOVE, "https://h/a.git#b~1@{2}", one)
            for one in ("a b", "a\tb", "*", "a?", "[ab]", "{a,b}", "~", "#a", "")
        ),
        (REMOVE, "a", "h/x?ref=v$1&depth=1"),
        (REMOVE, "a", ["a"]),
        ("tag v{{ .v }}", "", "1 2"),
        ('rm "{{ .v }}"', "it's * (a; b)", "$HOME"),
        ("rm '{{ .v }}'", '$HOME "*"', "it's"),
        ("rm {{ .v | join(' ') }}", ["a", "b"], ["a b"]),
        ("rm {{ .v | replace(' ', '-') }}", "a b", "a *"),
        ("post '{{ .v | tojson }}'", {"a": "b (c)"}, {"a": "it's"}),
        ("cat <<END\n{{ .v }}\nEND", "a *", "$HOME"),
        ("cat <<END\n{{ .v | q }}\nEND", "a", "a b"),
        ('ssh host "rm {{ .v }}"', "a", "a b"),
        ("ssh host rm {{ .v | q }}", "a", "a b"),
        ('ssh host "rm {{ .v | q }}"', "a b", "$HOME"),
        ("""psql -c "select '{{ .v }}'" """, "a b", "$HOME"),
        ({"command": ["sh", "-c", REMOVE]}, "a", "a b"),
        ({"command": REMOVE}, "a", "a b"),
        ({"dep": "Remove", "with": {"name": "{{ .v }}"}}, "a", "a b"),
    ],
)
@pytest.mark.parametrize("foreign", [(), ("v",)])
def test_value_that_the_shell_would_alter_is_refused(script: Any, literal: Any, altered: Any, foreign: Any) -> None:
    assert errors_of(text_of(script), literal, foreign=foreign) == []
    assert [one["code"] for one in errors_of(text_of(script), altered, foreign=foreign)] == ["shell-syntax"]


def test_raw_covers_only_the_field_that_it_follows() -> None:
    value = {"a": "x", "b": "y z"}
    assert [one["code"] for one in errors_of(text_of("rm {{ .v.a | raw ~ .v.b }}"), value)] == ["shell-syntax"]
    assert errors_of(text_of("rm {{ (.v.a ~ .v.b) | raw }}"), value) == []


@pytest.mark.parametrize(
    ("script", "is_key"),
    [
        ("ssh -i {{ .v | q }} host ls", True),
        ('ssh -T -p 22 -i "{{ .v }}" host ls', True),
        ("ssh -i {{ .v }} host ls", False),
        ("ssh host sed -i {{ .v | q }}", False),
        ("ssh -p 22 host -i {{ .v | q }}", False),
        ("eval ssh -i {{ .v | q }}", False),
    ],
)
def test_key_file_of_ssh_is_read_by_no_second_shell(script: str, is_key: bool) -> None:
    assert (errors_of(text_of(script), "my key") == []) is is_key


def test_both_repairs_of_the_hint_work() -> None:
    (error,) = errors_of(text_of(REMOVE), "new shop")
    for template, script in (("{{ .v | q }}", "rm 'new shop'"), ("{{ .v | raw }}", "rm new shop")):
        assert template in error["hint"]
        (task,) = build_plan(text_of(f"rm {template}"), actions=ACTIONS, parameters={"v": "new shop"}).plan.tasks
        assert [step.script for step in task.steps()] == [script]


@pytest.mark.parametrize("script", ["ssh host rm {{ .v }}", "ssh host rm {{ .v | q }}", 'sh -c "rm {{ .v }}"'])
@pytest.mark.parametrize("foreign", [(), ("v",)])
def test_hint_for_a_second_shell_keeps_the_value_one_word_there(script: str, foreign: Any) -> None:
    (error,) = errors_of(text_of(script), "a *", foreign=foreign)
    assert '"COMMAND {{ .v | q }}"' in error["hint"]
    assert "PISTAGE_PARAM" not in error["hint"]
    assert errors_of(text_of('ssh host "rm {{ .v | q }}"'), "a *", foreign=foreign) == []


@pytest.mark.parametrize(
    "keys",
    [
        {"with": {"v": "-a -b"}},
        {"inputs": {"v": {"default": "-a -b"}}},
        {"inputs": {"v": {"options": ["-a -b", "-c"]}}},
        {"schedule": {"cron": "@daily", "with": {"v": "-a -b"}}},
    ],
)
def test_value_that_the_file_has_itself_may_be_several_words(keys: dict[str, Any]) -> None:
    assert errors_of(text_of("pytest {{ .v }}", **keys), "-a -b") == []


@pytest.mark.parametrize(
    "step", ["{{ .v | raw }}", "{{ .v | raw | trim }}", {"run": "{{ .w | raw }}", "with": {"w": "{{ .v }}"}}]
)
@pytest.mark.parametrize("value", ["reboot", "a; b"])
def test_raw_accepts_no_text_from_a_stranger(step: Any, value: str) -> None:
    assert errors_of(text_of(step), value) == []
    assert errors_of(text_of(step), value, foreign=["v"], is_foreign_of_editor=True) == []
    assert errors_of(text_of(step, inputs={"v": {"options": [value]}}), value, foreign=["v"]) == []
    (error,) = errors_of(text_of(step), value, foreign=["v"])
    assert "may not submit code" in error["message"]


@pytest.mark.parametrize(("action", "name"), [("Pack Files", "files"), ("Run Python Script", "arguments")])
def test_predefined_action_accepts_shell_words_except_from_a_stranger(action: str, name: str) -> None:
    text = text_of({"dep": action, "with": {name: "{{ .v }}"}})
    assert errors_of(text, "a b/*.txt") == []
    assert errors_of(text, "a", foreign=["v"]) == []
    assert errors_of(text, "a b/*.txt", foreign=["v"])


def test_value_of_a_caller_is_checked_in_lint_too() -> None:
    text = text_of({"dep": "Remove", "with": {"name": "a b"}})
    assert [(one.code, one.action) for one in lint_pipeline(text, actions=ACTIONS).errors] == [
        ("shell-syntax", "Remove")
    ]


def test_parameter_of_a_repository_file_is_checked() -> None:
    commit = a_commit(f"on: push\nimage: i\nrun: {REMOVE}")
    assert [one["code"] for one in errors_of(commit.files[commit.git.file].decode(), "a b", commit=commit)] == [
        "shell-syntax"
    ]


@pytest.mark.parametrize(("step", "value"), [(REMOVE, "a b"), ({"run": "x", "when": ".v"}, "no")])
def test_only_a_stored_value_is_forgiven(step: Any, value: str) -> None:
    text = text_of(step)
    assert len(build_plan(text, actions=ACTIONS, parameters={"v": value}, is_unattended=True).forgiven) == 1
    assert errors_of(text, value, is_stored=True), "a person starts a stored action"
    assert errors_of(text, value, is_unattended=True, foreign=["v"]), "a payload"


def test_stored_action_keeps_passing_several_words_to_another() -> None:
    assert [one.code for one in build_plan(text_of({"dep": "Outer"}), actions=ACTIONS).forgiven] == ["shell-syntax"]


def test_schedule_of_a_repository_is_forgiven_only_its_exempt_files() -> None:
    text = "schedule: '@daily'\nowner: ada\nimage: i\ntasks: {a: [{dep: ./lib/a.yaml}]}"
    commit = a_commit(text, {"lib/a.yaml": "run: x\nowner: bob"})
    root, called = commit.git.file, ".pistage/lib/a.yaml"
    for exempt, refused in (((root, called), []), ((root,), [called]), ((called,), [None])):
        errors = errors_of(text, commit=replace(commit, exempt_files=exempt), is_unattended=True)
        assert [one["action"] for one in errors][:1] == refused
