"""Tests of a pull request's draft state, labels and base commit in templates."""

import json
from typing import Any

import pytest

from pistage.core.field_versions import versions_in
from pistage.core.plans.git import GitEvent
from pistage.core.plans.plan import Task
from tests.support.core.definition.commits import a_commit, errors_at, of_pull_request, plan_at

HEAD = "on: [push, pull_request]\nimage: alpine\n"
BASE = "b" * 40


def tasks_of(text: str, **values: Any) -> tuple[Task, ...]:
    return plan_at(a_commit(HEAD + text, **of_pull_request(**values) if values else {})).tasks


@pytest.mark.parametrize(
    ("condition", "values", "runs"),
    [
        ("not .git.pull_request.is_draft", {"is_draft": True}, False),
        ("not .git.pull_request.is_draft", {"is_draft": False}, True),
        (".git.pull_request.is_draft == false", {}, True),
        ("'full' in .git.pull_request.labels", {"labels": ("docs", "full")}, True),
        ("'full' in .git.pull_request.labels", {"labels": ("fuller",)}, False),
        ("'1.1' in .git.pull_request.labels", {"labels": ("1.10",)}, False),
        (".git.pull_request.labels[0] == 'docs'", {"labels": ("docs",)}, True),
        (".git.pull_request.labels == []", {}, True),
    ],
)
def test_conditions_read_drafts_and_labels(condition: str, values: dict[str, Any], runs: bool) -> None:
    [task] = tasks_of(f'tasks:\n  a: {{when: "{condition}", run: x}}', **values)
    assert (task.skip_reason is None) == runs


@pytest.mark.parametrize("value", ["labels", "labels[0]", "labels | join(' ')"])
def test_a_label_cannot_become_part_of_a_script(value: str) -> None:
    text = f"{HEAD}run: echo {{{{ .git.pull_request.{value} }}}}"
    [error] = errors_at(a_commit(text, **of_pull_request(labels=("a",))))
    assert (error.code, error.hint) == (
        "free-text",
        "write env: {LABELS: '{{ .git.pull_request.labels }}'}, and read \"$LABELS\"",
    )


def test_a_label_in_a_variable_stays_text() -> None:
    [task] = tasks_of("env: {LABELS: '{{ .git.pull_request.labels }}'}\nrun: x", labels=("{{ 1 + 1 }}", "1.10"))
    [step] = task.steps()
    assert json.loads(step.env["LABELS"]) == ["{{ 1 + 1 }}", "1.10"]


def test_a_command_can_contain_the_base_commit_only_if_it_is_known() -> None:
    text = "run: git diff {{ .git.pull_request.base_commit }}"
    [step] = tasks_of(text, base_commit=BASE)[0].steps()
    assert step.script == f"git diff {BASE}"
    [error] = errors_at(a_commit(HEAD + text, **of_pull_request()))
    assert "'git.pull_request.base_commit' has no value" in error.message
    [step] = (
        plan_at(a_commit(HEAD + text, **of_pull_request() | {"event": GitEvent.PULL_REQUEST_CLOSED})).tasks[0].steps()
    )
    assert step.script == "git diff "


@pytest.mark.parametrize(
    ("condition", "reads"),
    [
        (".git.pull_request.base == 'main'", False),
        (".git.pull_request", False),
        ("not .git.pull_request", False),
        ("(1 if .git.pull_request or .git.tag else 0)", False),
        ("'full' in .git.pull_request.labels", True),
        ("'full' in (.git.pull_request or .git.tag).labels", True),
        ("'full' in (.git.pull_request | tojson)", True),
    ],
)
def test_a_runtime_condition_depends_on_labels_only_if_it_may_read_them(condition: str, reads: bool) -> None:
    when = f"{condition} and .needs.a.outputs.x == '1'"
    text = f'tasks:\n  a: {{outputs: [x], run: x}}\n  b: {{needs: [a], when: "{when}", run: x}}'
    assert (tasks_of(text, labels=()) != tasks_of(text, labels=("full",))) == reads


@pytest.mark.parametrize("values", [{"is_draft": True}, {"labels": ("a",)}, {"base_commit": BASE}])
def test_older_masters_never_get_the_values(values: dict[str, Any]) -> None:
    assert max(versions_in(of_pull_request(**values)["pull_request"])) == 7
