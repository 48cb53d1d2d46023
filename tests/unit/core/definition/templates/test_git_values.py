"""Tests of the `.git` values in pipeline templates, which describe a run's repository, ref, commit and event.

This Git context cannot be overridden. Its free text (arbitrary strings such as a commit message) never becomes code.
"""

import shlex

import pytest

from pistage.core.definition import lint_pipeline
from pistage.core.definition.planner.runtime_expressions import resolve_task
from tests.support.core.definition.commits import a_commit, errors_at, of_pull_request, plan_at
from tests.support.core.definition.documents import only_task

HOSTILE = "'; rm -rf / # $(x) {{ x }}"


def value_of(expression: str, **facts: object) -> str:
    step = next(plan_at(a_commit(f'run: x\nenv: {{A: "{{{{ {expression} }}}}"}}', **facts)).tasks[0].steps())
    assert step.parameters == ()
    return step.env["A"]


def test_templates_can_read_the_git_context() -> None:
    assert (
        value_of(".git.repository ~ ' ' ~ .git.ref ~ ' ' ~ .git.short_commit") == "shop/prices refs/heads/main aaaaaaa"
    )
    assert value_of(".git.message", message=HOSTILE) == HOSTILE
    assert value_of(".git.pull_request.number", **of_pull_request()) == "7"
    plan = plan_at(a_commit("with: {at: '{{ .git.branch }}'}\nconcurrency: 'ci-{{ .at }}-{{ .git.event }}'\nrun: x"))
    assert plan.concurrency is not None and plan.concurrency.group == "ci-main-push"


def test_pull_request_fields_are_empty_without_a_pull_request() -> None:
    names = ("", ".is_fork", ".base")
    assert [value_of(f".git.pull_request{name}") for name in names] == ["false", "false", ""]


def test_git_values_stay_literal_in_runtime_expressions() -> None:
    env = "env: {A: '{{ .matrix.n }}{{ .git.pull_request.base }}{{ .git.author }}'}"
    text = "uses: {a: {matrix: {n: [1]}, run: x, " + env + "}}"
    (leg,) = resolve_task(plan_at(a_commit(text, author=HOSTILE)).tasks[0], []).legs or ()
    assert leg.task.values == (f"1{HOSTILE}",)


@pytest.mark.parametrize(
    ("name", "hint"),
    [
        (".git.brnach", "did you mean .git.branch?"),
        (".git.sha", "commit, short_commit"),
        (".git.pull_request.titel | default('')", ".git.pull_request.title"),
        (".git.branch.name", ".git.branch has no fields"),
    ],
)
def test_unknown_git_field_is_an_error_in_lint_and_planning(name: str, hint: str) -> None:
    text = f"on: push\nwhen: {name} == 'a'\nrun: x"
    (error,) = lint_pipeline(text, actions=None).errors
    assert hint in (error.hint or "") and errors_at(a_commit(text)) == [error]


@pytest.mark.parametrize(
    "text",
    [
        "with: {git: {branch: main}}\nrun: x",
        "inputs: {git: {type: string}}\nrun: x",
        "uses: {a: [{run: x, with: {git: 1}}]}",
        "uses: {a: [{dep: A, with: {git: {branch: main}}}]}",
    ],
)
def test_parameter_cannot_shadow_the_git_context(text: str) -> None:
    errors = errors_at(a_commit(text), {"A": "name: A\nwhen: .git.branch == 'main'\nrun: x"})
    assert {one.code for one in errors} == {"hidden-name"}


@pytest.mark.parametrize(
    ("condition", "hint"),
    [
        (".git.branch == 'refs/heads/main'", "write 'main', or compare .git.ref"),
        (
            ".git.event in ['push', 'pr']",
            "the events are push, tag, pull_request, pull_request_closed, schedule, local, manual",
        ),
    ],
)
def test_comparison_with_an_impossible_value_is_an_error(condition: str, hint: str) -> None:
    assert [one.hint for one in lint_pipeline(f"on: push\nwhen: {condition}\nrun: x", actions=None).errors] == [hint]
    assert lint_pipeline(
        f"name: a\nwith: {{git: {{branch: a, event: b}}}}\nwhen: {condition}\nrun: x", actions=None
    ).is_ok


def test_git_is_an_ordinary_parameter_outside_a_repository() -> None:
    text = "name: a\nrun: echo {{ .git.branch }}"
    assert next(only_task(text, git={"branch": "b"}).steps()).script == "echo b"
    assert lint_pipeline(text, actions=None).parameters_needed == ("git",)
    assert "hidden-name" in {one.code for one in errors_at(a_commit(text), parameters={"git": {"branch": "b"}})}


@pytest.mark.parametrize(
    "text",
    [
        "run: echo {{ .git.message }}",
        "run: echo {{ .git.branch | q }}",
        "run: \"{% if true %}{{ ('a' ~ .git['author']) | lower }}{% endif %}\"",
        "run: echo {{ .git['mes' ~ 'sage'] }}",
        "run: echo {{ .git | tojson }}",
        "run: echo {{ .nothing | default(.git.pull_request.title) }}",
        "when: false\nrun: echo {{ .git.tag }}",
        "command: [sh, -c, 'echo {{ .git.message }}']",
        "uses: {a: [{run: x, on: {failed: 'echo {{ .git.message }}'}}]}",
        "services: {db: {image: i, health: 'test {{ .git.branch }}'}}\nrun: x",
        "services: [{name: db, image: i, command: [sh, -c, 'echo {{ .git.message }}']}]\nrun: x",
        "with: {a: ['{{ .git.message }}'], b: 'x{{ .a[0] }}'}\nrun: echo {{ .b }}",
        "uses: {a: [{dep: Plain, with: {text: '{{ .git.message }}'}}]}",
    ],
)
def test_free_text_in_a_script_is_rejected(text: str) -> None:
    actions = {"Plain": "name: Plain\ninputs: {text: {type: string}}\nrun: echo {{ .text }}"}
    assert [one.code for one in errors_at(a_commit(text, message=HOSTILE), actions)] == ["free-text"]


def test_lint_suggests_the_variable_for_free_text() -> None:
    (error,) = lint_pipeline("on: push\nrun: echo {{ .git.branch }}", actions=None).errors
    assert error.hint == 'write "$PISTAGE_GIT_BRANCH"'


def test_script_may_insert_safe_git_fields_and_use_free_text_in_conditions() -> None:
    text = "run: x {{ .git.short_commit }} {{ 'a' if .git.branch == 'main' else 'b' }}{% if .git.tag %} c{% endif %}"
    assert next(plan_at(a_commit(text)).tasks[0].steps()).script == "x aaaaaaa a"


def test_free_text_may_be_passed_to_an_action_that_quotes_it() -> None:
    commit = a_commit("uses: {a: [{dep: Say, with: {text: '{{ .git.message }}'}}]}", message=HOSTILE)
    step = next(plan_at(commit, {"Say": "name: Say\nrun: echo {{ .text | q }}"}).tasks[0].steps())
    assert shlex.split(step.script or "") == ["echo", HOSTILE]
