"""Tests of parsing a pipeline file's `reuse` key, which lets a task use a cached result instead of running.

A task with side effects cannot be reused; an action (a reusable pipeline) declares them with the `effects` key.
"""

import json

import pytest

from pistage.core import limits
from pistage.core.definition import build_plan, lint_pipeline
from pistage.core.plans.reuse import Reuse
from pistage.predefined import predefined_actions
from tests.support.core.definition.commits import a_commit, errors_at, plan_at
from tests.support.core.definition.documents import library, only_task, plan_of, planned_as_stored


def a_file(keys: str, top: str = "", run: str = "make") -> str:
    return f"name: CI\non: push\nimage: alpine\n{top}\ntasks:\n  api: {{run: {run!r}, {keys}}}\n"


@pytest.mark.parametrize(
    ("written", "read"),
    [
        ("true", Reuse(paths=("**",), for_s=7 * 86_400)),
        ("false", None),
        ("{}", Reuse()),
        ("{paths: ./api/}", Reuse(paths=("api",))),
        ("{paths: [api, '!**.md'], for: 12h}", Reuse(paths=("api", "!**/*.md"), for_s=12 * 3_600)),
        ("{for: forever}", Reuse(for_s=limits.KEEP_FOREVER_S)),
    ],
)
def test_reuse_values_are_parsed(written: str, read: Reuse | None) -> None:
    assert plan_at(a_commit(a_file(f"reuse: {written}"))).tasks[0].reuse == read


def test_reuse_works_in_single_step_files_and_pipeline_json() -> None:
    assert only_task("name: a\nimage: alpine\nrun: make\nreuse: true").reuse == Reuse()
    task = {"name": "a", "reuse": {"for": "1h"}, "steps": [{"image": "alpine", "command": ["make"]}]}
    assert plan_of(json.dumps({"pipelineTasks": [task]})).tasks[0].reuse == Reuse(for_s=3_600)


@pytest.mark.parametrize(
    ("text", "said"),
    [
        (a_file("reuse: [api]"), "true, false, or a mapping with 'paths' and 'for'"),
        (a_file("reuse: {path: api}"), "'path'"),
        (a_file("reuse: {paths: []}"), "reuse.paths has 0 patterns"),
        (a_file("reuse: {paths: /api}"), "is absolute"),
        (a_file("reuse: {paths: '{{ .part }}'}"), "has a template"),
        (a_file("reuse: {for: soon}"), "a duration or forever"),
        (a_file("reuse: true, deploys: production"), "cannot be reused: it has 'deploys'"),
        (a_file("reuse: true, approve: true"), "cannot be reused: it has 'approve'"),
        (a_file("reuse: true, id_tokens: {T: {audience: a}}"), "cannot be reused: it has 'id_tokens'"),
        (a_file("reuse: true", "volumes: ['out:/out']"), "it mounts a volume"),
        (a_file("reuse: true, services: {db: {image: redis, volumes: ['d:/d']}}"), "it mounts a volume"),
        (a_file("reuse: true, networks: [n]"), "it joins a network"),
        (a_file("reuse: true, artifacts: {c: {paths: c, every: 1m, resume: true}}"), "resumes from a checkpoint"),
        (a_file("reuse: true", "checkout: {depth: 0}"), "gets no .git"),
        (a_file("reuse: true", run="echo $PISTAGE_GIT_COMMIT"), "reads PISTAGE_GIT_COMMIT, which is not set"),
        (a_file("reuse: true", run="echo ${PISTAGE_RUN_NUMBER}"), "reads PISTAGE_RUN_NUMBER"),
        (a_file("reuse: true, compat: github", run="echo $GITHUB_SHA"), "reads GITHUB_SHA"),
    ],
)
def test_invalid_reuse_is_an_error_with_a_hint(text: str, said: str) -> None:
    (error,) = errors_at(a_commit(text))
    assert said in error.message
    assert error.hint


@pytest.mark.parametrize("effect", ["deploys: production", "approve: true", "id_tokens: {T: {audience: a}}"])
def test_an_effect_of_an_action_counts_for_the_task_that_calls_it(effect: str) -> None:
    text = "name: CI\non: push\ntasks:\n  api: {dep: Ship, reuse: true}"
    (error,) = errors_at(a_commit(text), {"Ship": f"name: Ship\nimage: alpine\nrun: ship\n{effect}"})
    assert error.code == "not-reusable"


def test_explicit_or_constant_variables_are_allowed() -> None:
    keys = "reuse: true, compat: github, env: {GITHUB_SHA: '{{ .git.commit }}'}"
    text = a_file(keys, run="echo $GITHUB_SHA $GITHUB_JOB $GITHUB_WORKSPACE $PISTAGE_TASK >$PISTAGE_OUTPUTS/x")
    assert plan_at(a_commit(text)).tasks[0].reuse is not None


def test_reuse_inside_an_action_is_ignored_with_a_warning() -> None:
    actions = {"Build": "name: Build\nimage: alpine\nrun: make\nreuse: true"}
    assert only_task("name: a\ndep: Build", actions).reuse is None
    for own, codes in (("", ["no-effect"]), ("\nreuse: true", [])):
        assert [
            one.code for one in lint_pipeline(f"name: a\ndep: Build{own}", actions=library(actions)).findings
        ] == codes


@pytest.mark.parametrize(
    ("keys", "codes"),
    [
        ("reuse: {paths: api}, checkout: false", ["no-effect"]),
        ("reuse: {paths: api}, cache: {paths: [c], key: k, files: [go.sum]}", ["not-in-paths"]),
        ("reuse: {paths: api}, workdir: api, cache: {paths: [c], key: k, files: [go.sum, '*.lock', /etc/x]}", []),
    ],
)
def test_paths_that_miss_what_the_task_reads_get_a_warning(keys: str, codes: list[str]) -> None:
    assert [one.code for one in lint_pipeline(a_file(keys), actions=None).findings] == codes


@pytest.mark.parametrize("name", predefined_actions())
def test_every_predefined_action_declares_its_effects(name: str) -> None:
    assert "\neffects: " in predefined_actions()[name]


@pytest.mark.parametrize(
    ("step", "has_effects"),
    [
        ("{dep: Send Webhook, with: {url: 'https://example.org'}}", True),
        ("{dep: Send Webhook, with: {url: 'https://example.org'}, when: false}", False),
        ("{dep: Outer}", True),
        ("{dep: Run Terraform, with: {command: apply}}", True),
        ("{dep: Run Terraform, with: {command: validate}}", False),
        ("{dep: Build and Push Image, with: {image: 'registry.example.org/a:latest'}}", True),
        ("{dep: Build and Push Image, with: {image: 'registry.example.org/a:latest', push: false}}", False),
        ("{dep: Wait for URL, with: {url: 'https://example.org'}}", False),
    ],
)
def test_a_task_that_calls_an_action_with_effects_cannot_be_reused(step: str, has_effects: bool) -> None:
    outer = "name: Outer\ntasks: {main: [{dep: Send Webhook, with: {url: 'https://example.org'}}]}"
    actions = library(predefined_actions() | {"Outer": outer})
    text = f"name: CI\ntasks:\n  main: {{reuse: true, workspace: shared, steps: [{step}]}}"
    assert [one.code for one in lint_pipeline(text, actions=actions).errors] == ["not-reusable"] * has_effects
    stored = build_plan(text, actions=actions, is_stored=True)
    assert (stored.plan.tasks[0].reuse is None) == has_effects


@pytest.mark.parametrize(
    ("effects", "other", "codes"),
    [
        ("true", "reuse: true, ", ["not-reusable"]),
        (".push", "reuse: true, ", ["not-reusable"]),
        ("not .push", "reuse: true, ", []),
        ("true", "", []),
    ],
)
def test_pipeline_with_side_effects_needs_a_task_that_is_never_reused(
    effects: str, other: str, codes: list[str]
) -> None:
    tasks = f"{{build: {{reuse: true, run: make}}, ship: {{{other}run: ship}}}}"
    text = f"name: A\nimage: alpine\nwith: {{push: true}}\neffects: {effects}\ntasks: {tasks}"
    assert [one.code for one in lint_pipeline(text, actions=None).findings] == codes


@pytest.mark.parametrize("effects", ["sends mail", "[mail]", "failure", "'a ==='", ".psuh"])
def test_invalid_effects_are_refused_and_count_as_true_if_stored(effects: str) -> None:
    action = f"name: A\nimage: alpine\nwith: {{push: false}}\neffects: {effects}\nrun: ship"
    assert [one.code for one in planned_as_stored(action).findings] == ["bad-effects"]
    found = lint_pipeline("name: CI\ntasks: {main: {reuse: true, dep: A}}", actions=library({"A": action}))
    assert [one.code for one in found.errors] == ["not-reusable"]
