"""Tests that an imported job tolerates what its source did: failed tests, missing files, old caches and skips."""

from typing import Any

import pytest

from pistage.core.values.nodes import text_values
from pistage.importers.conversion import read_foreign
from tests.support.core.definition.commits import a_commit, plan_at
from tests.support.importers.imports import in_own_image, jobs, said, workflow

LOCK = "${{ hashFiles('lock') }}"
DOWNLOAD = "needs: a, steps: [{uses: actions/download-artifact@v4, with: {name: dist}}, {run: x}]"


def tasks_of(text: str) -> Any:
    return draft_of(text)["tasks"]


def draft_of(text: str) -> Any:
    imported = in_own_image(text)
    assert [one.message for one in imported.remarks if one.kind == "todo"] == []
    return text_values(read_foreign(imported.text))


def upload(inputs: str, keys: str = "") -> str:
    return f"steps: [{{run: x}}, {{{keys} uses: actions/upload-artifact@v4, with: {{name: dist, {inputs}}}}}]"


def cache(inputs: str) -> str:
    return workflow(f'{{uses: actions/cache@v4, with: {{path: ~/.npm, key: "a-{LOCK}", {inputs}}}}}, {{run: x}}')


@pytest.mark.parametrize(
    "text",
    [
        "a: {image: x, script: [x], artifacts: {reports: {junit: junit.xml}}}",
        workflow("{run: x}, {uses: mikepenz/action-junit-report@v5}"),
    ],
)
def test_a_report_does_not_decide(text: str) -> None:
    assert tasks_of(text)["a"]["reports"]["strict"] == "false"


@pytest.mark.parametrize(
    ("text", "fallback"),
    [
        (workflow("{uses: actions/setup-node@v4, with: {cache: npm}}, {run: x}"), "true"),
        (cache("restore-keys: a-"), "true"),
        (cache(f'restore-keys: "a-{LOCK}"'), "false"),
        (cache(""), "false"),
        ("a: {image: x, script: [x], cache: {paths: [deps], key: {files: [lock]}}}", "false"),
        ("a: {image: x, script: [x], cache: {paths: [deps], key: {files: [lock]}, fallback_keys: [main]}}", "true"),
    ],
)
def test_a_cache_falls_back_only_if_it_has_downloads_or_its_source_does(text: str, fallback: str) -> None:
    task = tasks_of(text)["a"]
    assert task.get("steps", [task])[0]["cache"]["fallback"] == fallback


@pytest.mark.parametrize(
    ("producer", "consumer", "is_checked_by_script"),
    [
        (upload("path: dist"), DOWNLOAD, False),
        (upload('path: "a/*\\nb/*", if-no-files-found: error'), DOWNLOAD, False),
        (upload('path: "a\\nb/*"'), DOWNLOAD, True),
        (upload('path: "a\\nb", if-no-files-found: error'), DOWNLOAD, True),
        (upload("path: dist, if-no-files-found: error", "if: failure(),"), DOWNLOAD, True),
        (f"continue-on-error: true, {upload('path: dist, if-no-files-found: error')}", DOWNLOAD, True),
        (f"if: github.event_name == 'push', {upload('path: dist')}", DOWNLOAD, False),
        (f"if: github.event_name == 'push', {upload('path: dist')}", f"if: '!failure()', {DOWNLOAD}", True),
    ],
)
def test_pistage_requires_an_artifact_and_its_paths_only_if_github_does(
    producer: str, consumer: str, is_checked_by_script: bool
) -> None:
    tasks = tasks_of(jobs(a=producer, b=consumer))
    assert (tasks["a"]["artifacts"]["dist"].get("missing") == "ignore") is is_checked_by_script
    assert ("the artifact was not uploaded" in repr(tasks["b"])) is is_checked_by_script


STAGED = """
image: x
staging: {stage: test, script: [x], environment: staging, only: [develop]}
ship:
  stage: deploy
  script: [x]
  environment: production
  only: [main]
"""
STAGING = "if: github.ref_name == 'develop', environment: staging"
RELEASED = "on: {push: {branches: [main]}, release: {types: [published]}}"


@pytest.mark.parametrize(
    ("text", "gate", "is_passed"),
    [
        (STAGED, "staging", True),
        (f"{STAGED}  needs: [{{job: staging, optional: true}}]", "staging", True),
        (f"{STAGED}  needs: [staging]", "staging", False),
        (jobs(staging=STAGING, ship="needs: staging, if: always(), environment: production"), "staging", True),
        (jobs(staging=STAGING, ship="needs: staging, environment: production"), "staging", False),
        (STAGED.replace("develop", "main"), "staging", False),
        (jobs("on: release", ship="environment: production"), "approve-release", False),
        (jobs(RELEASED, ship="environment: production"), "approve-release", True),
    ],
)
def test_a_deployment_accepts_a_skipped_gate_only_if_its_source_does(text: str, gate: str, is_passed: bool) -> None:
    when = str(tasks_of(text)["ship"].get("when"))
    assert (gate in when and "'skipped'" in when) is is_passed


def test_the_tasks_of_a_deployment_with_several_rules_still_exclude_each_other() -> None:
    text = STAGED.replace("only: [main]", 'rules: [{if: $CI_COMMIT_BRANCH == "main"}, {when: manual}]')
    assert "'ship' fails if 'staging' is skipped" in said(text, "changed")
    plan = plan_at(a_commit(in_own_image(text).text))
    assert [task.name for task in plan.tasks if task.deploys and task.skip_reason is None] == ["ship"]


@pytest.mark.parametrize(
    ("retry", "causes"),
    [
        ("0", set()),
        ("2", {"failure", "oom", "timeout", "lost", "pull"}),
        ("{max: 2, when: script_failure}", {"failure", "oom", "pull"}),
        ("{max: 2, when: [runner_interrupted, server_timeout_running]}", {"lost", "timeout"}),
        ("{max: 2, when: [runner_external_dependency_failure, no_updates_running]}", {"pull", "lost"}),
        ("{max: 2, when: [runner_system_failure, job_execution_timeout]}", {"lost", "pull", "timeout"}),
        ("{max: 2, when: api_failure}", set()),
    ],
)
def test_a_gitlab_job_is_repeated_only_for_the_causes_of_its_source(retry: str, causes: set[str]) -> None:
    draft = draft_of(f"image: alpine\nplain: {{script: [x]}}\nflaky: {{script: [x], retry: {retry}}}")
    written = draft["tasks"]["flaky"].get("retry", {"limit": "2", "on": []})
    assert (draft["retry"], draft["tasks"]["plain"].get("retry")) == ("0", None)
    assert (written["limit"], set(written["on"])) == ("2", causes)


def test_a_github_job_is_never_repeated() -> None:
    assert draft_of("on: push\njobs: {a: {runs-on: ubuntu-latest, steps: [{run: x}]}}")["retry"] == "0"
