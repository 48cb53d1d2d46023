"""The free text of whoever starts a repository's file chooses no code."""

from typing import Any

import pytest

from pistage.core.definition import lint
from pistage.core.plans.git import GitEvent
from pistage.predefined import predefined_actions
from tests.support.core.definition.commits import a_commit, errors_at, plan_at
from tests.support.core.definition.documents import library

ACTIONS = predefined_actions() | {
    "Quotes": "name: Quotes\nimage: a\ninputs: {v: {}}\nrun: sh -c {{ .v | q }}",
    "Pulls": "name: Pulls\nimage: '{{ .v }}'\nrun: x",
    "Nests": "name: Nests\nwith: {w: 'a{{ .v }}'}\nuses: {a: {dep: Pulls, with: {v: '{{ .w }}'}}}",
    "Lists": "name: Lists\ninputs: {v: {options: ['1']}}\nimage: 'a:{{ .v }}'\nrun: x",
    "Says": 'name: Says\nimage: a\ninputs: {v: {}}\nrun: echo "$PISTAGE_PARAM_V"',
}
#: Tasks in which the value at @ chooses code, or where a secret goes.
CHOOSING = [
    "run: 'echo {{ @ | q }}'",
    "command: [tool, '{{ @ }}']",
    "{run: x, image: 'app:{{ @ }}'}",
    "{run: x, when: false, image: \"{{ 'a' ~ @ | string | lower }}\"}",
    "{run: x, env: {LD_PRELOAD: '{{ @ }}'}}",
    "{run: x, env: {node_options: '{{ @ }}'}}",
    "{run: x, agent: {pool: '{{ @ }}'}}",
    "{run: x, secrets: {KEY: 'key-{{ @ }}'}}",
    "{run: x, deploys: 'to-{{ @ }}'}",
    "{run: x, workdir: '/{{ @ }}'}",
    "{run: x, services: {db: {image: 'db:{{ @ }}'}}}",
    "{run: x, matrix: {tag: ['{{ @ }}']}}",
    "{run: x, artifacts: {out: 'a/{{ @ }}'}}",
    "steps: [{image: plugin, settings: {script: 'echo {{ @ }}'}}]",
    "steps: [{run: x, with: {v: [a, '{{ @ }}']}, image: '{{ .v[1] }}'}]",
    "{dep: Quotes, with: {v: '{{ @ }}'}}",
    "{dep: Nests, with: {v: '{{ @ }}'}}",
    "{dep: ./lib/pulls.yaml, with: {v: '{{ @ }}'}}",
    "{dep: Run Python Script, with: {script: 'print({{ @ }})'}}",
]
SHOWING = [
    "{run: x, env: {NOTE: '{{ @ }}'}}",
    "{run: x, when: \"@ != 'a'\"}",
    "{run: x, approve: {message: 'Ship {{ @ }}?'}}",
    "{run: x, image: \"{{ 'a' if @ == 'b' else 'c' }}\"}",
    "{dep: Says, with: {v: '{{ @ }}'}}",
    "{dep: Lists, with: {v: '{{ @ }}'}}",
    "{dep: Post to Slack, with: {text: '{{ @ }}'}}",
]
FILES = {"lib/pulls.yaml": "image: '{{ .v }}'\nrun: x"}
OUTPUT = ".needs.first.outputs.out"


def a_file(task: str, value: str = ".note", declared: str = "{}", output: str = "{}", on: str = "manual") -> str:
    task = "{needs: first, " + (task if task[0] == "{" else f"{{{task}}}")[1:].replace("@", value)
    first = f"{{run: x, outputs: {{out: {output}}}}}"
    return f"on: [{on}]\nimage: a\ninputs: {{note: {declared}}}\nuses:\n  first: {first}\n  second: {task}\n"


def started(text: str, **given: object) -> dict[str, Any]:
    commit = a_commit(text, FILES, event=GitEvent.MANUAL)
    return {"commit": commit, "actions": ACTIONS, "parameters": given, "foreign": tuple(given)}


@pytest.mark.parametrize("task", CHOOSING)
def test_free_text_is_refused_at_the_start_in_lint_and_in_the_run_of_a_push(task: str) -> None:
    text = a_file(task, declared="{pattern: '^[0-9]$', default: '2'}", on="manual, push")
    assert "free-text" in {one.code for one in errors_at(**started(text, note="1"))}
    assert "free-text" in {one.code for one in errors_at(a_commit(text, FILES), ACTIONS)}
    assert "free-text" in {
        one.code for one in lint(text, actions=library(ACTIONS), commit=a_commit(text, FILES)).errors
    }


@pytest.mark.parametrize("task", CHOOSING)
@pytest.mark.parametrize("declared", ["{options: ['1', '2']}", "{type: integer}"])
def test_a_listed_value_or_a_number_may_stand_anywhere(task: str, declared: str) -> None:
    assert plan_at(**started(a_file(task, declared=declared), note="1")).tasks


@pytest.mark.parametrize("task", SHOWING)
@pytest.mark.parametrize("value", [".note", OUTPUT])
def test_free_text_may_be_shown_compared_and_handed_on(task: str, value: str) -> None:
    assert plan_at(**started(a_file(task, value), note="1")).tasks


@pytest.mark.parametrize("task", CHOOSING)
def test_an_output_chooses_no_code_in_a_run_that_was_given_free_text(task: str) -> None:
    assert "free-text" in {one.code for one in errors_at(**started(a_file(task, OUTPUT), note="1"))}


def test_an_output_names_an_image_if_it_is_listed_or_the_run_has_no_free_text() -> None:
    task = "{run: x, image: 'app:{{ @ }}'}"
    assert plan_at(**started(a_file(task, OUTPUT, output="{options: [a, b]}"), note="1")).tasks
    assert plan_at(**started(a_file(task, OUTPUT))).tasks
    assert plan_at(**started(a_file(task, OUTPUT, declared="{default: a}"), note="a")).tasks


def test_lint_knows_an_input_that_has_no_value() -> None:
    (error,) = lint(a_file("run: \"echo {{ @ | default('') | q }}\""), actions=None).errors
    assert error.code == "free-text" and '"$PISTAGE_PARAM_NOTE"' in (error.hint or "")


def test_without_manual_only_what_a_starter_gives_is_free_text() -> None:
    text = a_file("{run: x, image: 'app:{{ @ }}'}", declared="{default: a}", on="push")
    assert plan_at(a_commit(text), parameters={"note": "b"}).tasks[1].contexts[0].image == "app:b"
    assert [one.code for one in errors_at(a_commit(text), parameters={"note": "b"}, foreign=["note"])] == ["free-text"]


def test_free_text_may_name_the_run_and_its_concurrency_group() -> None:
    text = a_file("run: x") + "title: 'For {{ .note }}'\nconcurrency: {group: 'of-{{ .note }}'}\n"
    assert "For a" in repr(plan_at(**started(text, note="a"), has_caption=True).caption)
