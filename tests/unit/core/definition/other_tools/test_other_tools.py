"""Tests of the diagnostics for a file or syntax that belongs to another tool, such as GitHub Actions or Kubernetes.

They identify the tool and suggest the Pistage equivalent, without false alarms for valid pipeline files.
"""

import pytest

from pistage.core.definition import lint_pipeline
from pistage.core.definition.other_tools.documents import file_of_another_tool
from tests.support.core.definition.documents import plan_of, refused

GITHUB = """
name: CI
on: push
jobs:
  test:
    runs-on: ubuntu-latest
    strategy: {matrix: {python: [3.12]}}
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
      - run: pytest
        working-directory: app
  publish:
    needs: test
    if: github.ref == 'refs/heads/main'
    steps:
      - run: ./publish
      - run: ./clean
        if: ${{ always() }}
"""
GITLAB = """
include: [{local: other.yml}]
stages: [test]
variables: {A: b}
.base: &base {image: python}
test:
  <<: *base
  stage: test
  script: [pytest]
  allow_failure: true
"""
WOODPECKER = """
steps:
  - name: test
    image: golang
    commands: [go test ./...]
  - name: publish
    depends_on: [test]
    commands: [./publish]
"""


def findings_in(text: str) -> dict[str, str]:
    """Return the message and hint of each diagnostic, keyed by path."""
    return {str(found["path"]): f"{found['message']}: {found['hint']}" for found in refused(text)}


@pytest.mark.parametrize(("text", "what"), [(GITHUB, "GitHub Actions"), (GITLAB, "GitLab CI")])
def test_importable_file_is_rejected_with_an_import_hint(text: str, what: str) -> None:
    first = refused(text)[0]
    assert what in str(first["message"]) and "pistage import" in str(first["hint"])


def test_top_level_steps_are_checked_as_one_task() -> None:
    said = findings_in(WOODPECKER)
    assert "write tasks: {main: […]}" in said["steps"]
    assert "'run'" in said["steps[0].commands"] and "'needs'" in said["steps[1].depends_on"]


def test_kubernetes_resource_is_identified() -> None:
    said = findings_in("apiVersion: argoproj.io/v1alpha1\nkind: Workflow\nspec: {entrypoint: main}\n")
    assert "a Kubernetes resource (Workflow)" in said["kind"]


@pytest.mark.parametrize(
    ("text", "what"),
    [
        ("#!/bin/sh\necho hello\n", "a script, not a pipeline file: run it with pistage script"),
        ("#!/usr/bin/perl\nprint 1\n", "a script, not a pipeline file: run it in a step"),
        ("# m h\n30 2 * * *  /opt/backup.sh >>/var/log/backup 2>&1\n", "a crontab"),
        ("MAILTO=ops@example.org\n*/5 * * * * sync\n", "a crontab"),
        ("all: test\ntest: build/app\n\t./build/app\n", "a Makefile"),
        ("pipeline {\n  agent any\n  stages { stage('a') { steps { sh 'x' } } }\n}\n", "a Jenkinsfile"),
        ("- hosts: all\n  tasks: []\n", "an Ansible playbook"),
        ("services: {web: {image: a, ports: ['80:80']}}\nvolumes: {data: {}}\n", "a Compose file"),
        ("# syntax=docker/dockerfile:1\nFROM alpine\nRUN echo a: b\n", "a Dockerfile"),
        ("from airflow import DAG\nwith DAG('a') as dag:\n    x = Y(a='b: c')\n", "Python code"),
    ],
)
def test_non_pipeline_file_is_identified_by_type(text: str, what: str) -> None:
    (said,) = findings_in(text).values()
    assert f"this is {what}" in said


@pytest.mark.parametrize(
    "text", ["name: a\nuses:\n\tmain: []\n", "name: a\nrun: |\n  x\n 30 2 * * * /x\n", "just a text\n", "a: b: c\n"]
)
def test_broken_pipeline_file_is_not_taken_for_another_file_type(text: str) -> None:
    assert "no definition" not in " ".join(findings_in(text).values())


@pytest.mark.parametrize(
    ("text", "hint"),
    [
        ("env: {TOKEN: '${{ secrets.TOKEN }}'}", "write secrets: {TOKEN: "),
        ("when: github.ref == 'refs/heads/main'", ".git is available to files in .pistage/"),
        ("env: {DAY: '{{ ds }}'}", ".schedule.date"),
        ("env: {V: '{{ steps.build.outputs.version }}'}", "outputs: [version]"),
        ("env: {V: '{{ item }}'}", "write matrix: {item: "),
    ],
)
def test_template_name_of_another_tool_gets_its_equivalent(text: str, hint: str) -> None:
    text = f"name: a\nimage: alpine\nrun: x\n{text}\n"
    assert hint in " ".join(findings_in(text).values())
    (warned,) = lint_pipeline(text, actions=None).findings
    expected = ("error", "github-expression") if "${{" in text else ("warning", "foreign-name")
    assert (warned.severity, warned.code) == expected and hint in str(warned.hint)


def test_file_type_detection_takes_linear_time() -> None:
    """No regex backtracks, so many blank lines before a syntax error are cheap."""
    for slip in ("\n" * 20_000, " \n" * 10_000, "node" + " " * 20_000, "- " + " \n" * 10_000, "#!" + "sh" * 10_000):
        assert file_of_another_tool(f"{slip}x: [") is None or slip.startswith("#!")


def test_text_outside_templates_is_not_checked_for_foreign_names() -> None:
    text = "name: a\nimage: alpine\nrun: git clone https://github.com/{{ .owner }}/item env.production\n"
    assert lint_pipeline(text, actions=None).findings == ()
    assert "--with owner=" in findings_in(text)["run"]


def test_parameter_may_have_a_name_that_other_tools_use() -> None:
    for text in (
        "with: {item: 1}\nrun: echo {{ .item }}",
        "inputs: {env: {}}\nrun: echo {{ .env | q }}",
        "run: '{{ .env }}'",
    ):
        assert lint_pipeline(f"name: a\nimage: alpine\n{text}\n", actions=None).findings == ()


@pytest.mark.parametrize(
    ("command", "read"),
    [
        ("{{ .matrix.python }}", "a script reads $PISTAGE_MATRIX_PYTHON"),
        ("{{ .needs.b.outputs.tag }}", "write env: {TAG: '{{ .needs.b.outputs.tag }}'}, and read $TAG"),
    ],
)
def test_runtime_expression_in_a_script_gets_a_hint_to_use_a_variable(command: str, read: str) -> None:
    needed = "b: {image: i, run: x, outputs: [tag]}"
    group = f"c: {{image: i, needs: b, matrix: {{python: ['{{{{ .needs.b.outputs.tag }}}}']}}, run: 'echo {command}'}}"
    (said,) = findings_in(f"name: a\nuses:\n  {needed}\n  {group}\n").values()
    assert read in said


@pytest.mark.parametrize(
    ("keys", "hint"),
    [
        ("artifacts: {paths: [public/], expire_in: 1 week}", "artifacts: {site: {paths: "),
        ("services: ['postgres:16']", "services: {db: {image: "),
        ("secrets: [TOKEN]", "secrets: {TOKEN: "),
        ("env: [A=b]", "env: {NAME: value}"),
        ("schedule: daily", "'@daily'"),
    ],
)
def test_value_in_the_syntax_of_another_tool_gets_a_hint(keys: str, hint: str) -> None:
    (said,) = findings_in(f"name: a\nimage: alpine\nrun: x\n{keys}\n").values()
    assert hint in said


def test_artifact_may_be_named_paths() -> None:
    text = "name: a\nimage: alpine\nrun: x\nartifacts: {paths: a/, reports: b/}\n"
    assert [one.name for one in plan_of(text).tasks[0].artifacts] == ["paths", "reports"]


def test_step_with_only_a_foreign_command_key_is_rejected() -> None:
    for commands, code in (("", "no-run"), ("[x]", "unknown-key")):
        text = f"name: a\nimage: i\nuses:\n  b:\n    - run: x\n    - commands: {commands}\n"
        assert code in {finding["code"] for finding in refused(text) if finding["severity"] == "error"}
    stored = "name: b\nimage: i\nuses: {c: [{commands: [x]}]}\n"
    assert "no-run" in {finding["code"] for finding in refused("name: a\nuses: {d: [{dep: b}]}\n", {"b": stored})}


def test_broken_file_without_a_name_gets_a_syntax_error() -> None:
    assert "tabs are not allowed" in str(refused("image: alpine\nrun:\n\tmake test\n")[0]["message"])
    assert "Python" not in str(refused("run: |\n  cat <<E\nimport os\nE\n")[0]["message"])


@pytest.mark.parametrize(
    "command", ["echo v=1 >>$GITHUB_OUTPUT", "echo ::set-output name=v::1", 'echo a >>"${GITHUB_ENV}"']
)
def test_script_that_writes_github_output_files_is_refused(command: str) -> None:
    (found,) = lint_pipeline(f"name: a\nimage: alpine\nrun: |\n  {command}\n", actions=None).findings
    assert (found.severity, found.code) == ("error", "foreign-name")


@pytest.mark.parametrize("command", ["add-mask", "error", "warning", "notice"])
def test_supported_workflow_command_gets_no_warning(command: str) -> None:
    assert not lint_pipeline(f"name: a\nimage: alpine\nrun: echo ::{command}::text\n", actions=None).findings


def test_file_with_newlines_stripped_by_curl_gets_a_hint() -> None:
    (finding,) = lint_pipeline("name: Helloimage: alpinerun: echo hello", actions=None).errors
    assert "--data-binary" in str(finding.hint)


@pytest.mark.parametrize("name", ["cache", "image", "reports", "description"])
def test_task_or_job_may_be_named_like_a_key(name: str) -> None:
    def hints(text: str) -> list[str | None]:
        return [one.hint for one in lint_pipeline(text, actions=None).findings if one.code == "foreign-name"]

    step = "{image: i, run: ls $HOME $GITHUB_WORKSPACE}"
    for group in (step, f"[{step}]"):
        assert hints(f"name: a\nuses: {{{name}: {group}}}") == [
            "write /workspace; if the image or the agent sets it, write ${GITHUB_WORKSPACE:?}"
        ]
    job = "{steps: [{run: 'echo ${{ github.actor }}'}]}"
    assert hints(f"on: push\njobs: {{{name}: {job}}}") == hints(f"on: push\njobs: {{build: {job}}}")


def test_shell_variables_in_a_plugin_script_setting_get_no_warning() -> None:
    assert lint_pipeline("name: a\nimage: ssh\nsettings: {script: [cd $HOME]}", actions=None).findings == ()
