"""Tests of the diagnostics for keys in the wrong place in a pipeline file.

A command or a guard (such as `when` or `approve`) that would have no effect is an error. A harmless unknown key is only
a warning, except in a strict project (one with safer defaults). A stored file is one that the server accepted earlier.
"""

import json

import pytest

from pistage.core.definition import build_plan, lint_pipeline
from tests.support.core.definition.documents import library

ACTIONS = library({"Greet": "name: Greet\nwith: {who: world}\nrun: echo {{ .who }}\n"})


def task(*lines: str) -> str:
    """Build a file whose task has these lines, starting on line 5."""
    return "name: CI\ntasks:\n  first: {run: make}\n  second:\n" + "".join(f"    {line}\n" for line in lines)


def pipeline(**keys: object) -> str:
    return json.dumps({"name": "CI", "pipelineTasks": [{"name": "a", "steps": [{"image": "i"}], **keys}]})


LOST = [
    (task("run: make", "licences:", "  run: exit 1"), 6),
    (task("run: make", "licences:", "- dep: Greet"), 6),
    (task("run: make", "publish:", "  image: plugin", "  settings: {repo: a}"), 6),
    (task("run: make", "licences: {commands: [exit 1]}"), 6),
    (task("run: make", "extra: {deep: [{deeper: {steps: [{run: x}]}}]}"), 6),
    (task("run: make", "options: {approve: true}"), 6),
    (task("run: make") + "licences:\n  run: exit 1\n", 6),
    (task("run: make") + "reports:\n  run: exit 1\n", 6),
    (task("run: make") + "description:\n  run: exit 1\n", 7),
    (task("run: make") + ".unused: &unused {run: exit 1}\n", 6),
    (task("<<: &base {run: make}", "licences: {<<: *base}"), 6),
    (task("run: make", "deploy: production"), 6),
    (task("run: make", "resue: true"), 6),
    (task("- run: make", "  need: first"), 6),
    (task("run: make", "resources:", "  cpus: 1", "  needs: first"), 8),
    (task("run: make", "services:", "  db:", "    image: postgres", "    when: failure"), 9),
    (task("run: make", "env:", "  A: b", "  deploys: production"), 8),
    (task("run: make", "secrets:", "  A: b", "  deploys: production"), 8),
    (task("run: make", "artifacts:", "  a: b", "  deploys: production"), 8),
    (task("run: make", "matrix:", "  a: [b]", "  needs: [first]"), 8),
    (task("run: make", "matrix:", "  include:", "  - a: b", "    approve: true"), 9),
    (task("run: make", "agent:", "  gpu: a", "  deploys: production"), 8),
    (task("run: cat a.deploys", "env:", "  A: b", "  deploys: production"), 8),
    (task("dep: Greet", "with:", "  who: you", "  approve: true"), 8),
    (task("run: |", "  ./deploy.sh", "  when: .ref == 'main'"), 7),
    (task("run: |", "  ./deploy.sh", "  approve:", "    message: |", "      Sure?"), 7),
    (task("run:", "- echo one", "  - exit 1"), 6),
    (task("- dep: Greet", "  run: exit 1"), 6),
    (pipeline(second={"steps": [{"image": "i"}]}), 1),
    (pipeline(steps=[{"image": "i", "authConfig": {"username": "a", "command": "x"}}]), 1),
]
HARMLESS = [
    task("run: make", "owner: test team"),
    task("run: make", "TODO: make this faster"),
    task("run: make", "runbook: ./docs/runbook.md"),
    task("run: make", "tools: [pytest, mypy]"),
    task("run: make", "notes: {when: every night, needs: a database, paths: [src], tasks: 3}"),
    task("run: make") + "dept: finance\n",
    task("run: make") + "via: push\n",
    task("run: make", "note: make sure that this stays fast"),
    task("run: make", "gate: {by: [release]}"),
    task("run: make", "extra: {x-old: {run: make}}"),
    task("run: make", "resources: {cpus: 1, name: small}"),
    task("run: make") + "defaults: {run: {shell: bash}}\n",
    "name: CI\n.base: &base {run: make}\ntasks: {a: {<<: *base}}\n",
    "name: CI\nshared: {base: &base [{run: make}]}\ntasks: {a: *base}\n",
    pipeline(owner="team a"),
]
CORRECT = [
    task("run: make", "x-old: {run: make}"),
    task("run: make", "env: {A: b, when: now, run: 1}"),
    task("run: make", "env:", "  A: b", "  'deploys': 3"),
    task("run: echo $deploys", "env:", "  A: b", "  deploys: 3"),
    task("run: echo $PISTAGE_MATRIX_NEEDS", "matrix:", "  a: [b]", "  needs: [first]"),
    task("run: make", "matrix:", "  run: [1, 2, 3]"),
    task("run: make", "artifacts:", "  a: b", "  dist:", "    paths: [out]", "    when: always"),
    task("run: |", "  cat <<A <<'---'", "  A", "  when: always", "  ---"),
    task("run: |", '  a="$(yq "', "  when: always", '  ")"'),
    task("language: python", "script: |", "  paths: list[str] = []", "  print(paths)"),
    task("run: |", "  cat <<EOF", "  when: now", "  EOF"),
    task("run: |", "  echo '", "  run: x", "  '"),
    task("image: plugin", "settings: {paths: a, script: b}"),
]


@pytest.mark.parametrize(("text", "line"), LOST)
def test_misplaced_command_or_guard_is_an_error_but_a_warning_in_a_stored_file(text: str, line: int) -> None:
    assert [one.line for one in lint_pipeline(text, actions=ACTIONS).errors] == [line]
    stored = build_plan(text, actions=ACTIONS, is_stored=True)
    assert line in [one.line for one in stored.findings]


@pytest.mark.parametrize("text", HARMLESS)
def test_key_that_only_looks_like_a_note_is_an_error_unless_the_file_is_stored(text: str) -> None:
    (warning,) = build_plan(text, actions=ACTIONS, is_stored=True).findings
    assert [one.path for one in lint_pipeline(text, actions=ACTIONS).errors] == [warning.path]


@pytest.mark.parametrize("text", CORRECT)
def test_valid_names_and_data_that_resemble_keys_get_no_diagnostics(text: str) -> None:
    assert build_plan(text, actions=ACTIONS).findings == ()


@pytest.mark.parametrize(
    ("text", "line"),
    [
        (task("run: make", "env:", "  A: b", "  timeout: 1m"), 8),
        (task("run: make", "matrix:", "  a: [b]", "  dep: [lowest, latest]"), 8),
        (task("run: make", "matrix:", "  a: [b]", "  when: [success, failure]"), 8),
        (task("run: make", "matrix:", "  a: [b]", "  approve: [true, false]"), 8),
        (task("run: make", "with:", "  a: b", "  licences: {run: exit 1}"), 8),
        (task("image: plugin", "settings:", "  a: b", "  approve: true"), 8),
        (task("run:", "  tar czf", "  - src"), 6),
        (task("command:", "- make", "  check"), 6),
    ],
)
def test_an_ambiguous_line_is_refused_until_quotes_decide_it(text: str, line: int) -> None:
    errors = lint_pipeline(text, actions=ACTIONS).errors
    assert {one.line for one in errors} == {line}
    assert any("quotes" in str(one.hint) for one in errors)


@pytest.mark.parametrize(
    ("text", "line"),
    [
        (task("run: |", "  cat <<END", "  when: failure"), 7),
        (task("run: |", '  echo "{{ "a #b" }}', '  when: now"'), 7),
        (task("language: python", "script: |", "  print(1)", "  when: always"), 8),
    ],
)
def test_a_line_of_text_that_resembles_a_key_gets_a_warning(text: str, line: int) -> None:
    assert {one.line for one in build_plan(text, actions=ACTIONS).findings} == {line}


def test_misplaced_task_is_still_reported_after_many_harmless_unknown_keys() -> None:
    assert lint_pipeline(
        task("run: make", *(f"key{n}: a" for n in range(100)), "licences: {run: x}"), actions=None
    ).errors
