"""Tests of the planner's two entry points: `lint` checks a pipeline file, and planning expands it into a runnable plan.

Unlike planning, `lint` tolerates parameters and actions (reusable pipelines, called with `dep`) that are not available
yet.

The basic forms of a file (its name, single-step tasks and YAML anchors) and all shipped examples and predefined actions
must be accepted.
"""

import pytest

from pistage.core.codec import from_json, to_json
from pistage.core.definition import checked_pipeline_name, lint_pipeline
from pistage.core.plans.plan import Plan
from pistage.errors import Code, PistageError
from pistage.predefined import example, predefined_actions
from tests.support.core.definition.documents import library, plan_of, planned, refused, seed, seed_actions, sound


def test_lint_accepts_and_lists_missing_parameters() -> None:
    result = lint_pipeline(
        "name: a\nimage: '{{ .image }}'\nrun: echo {{ .b }} {{ .c | default('x') }} {{ .d }}\nwith: {d: 1}\n",
        actions=None,
    )
    assert result.is_ok and result.findings == ()
    assert result.parameters_needed == ("b", "image")
    assert (result.name, result.dialect, result.normalised) == ("a", "pistages", None)


def test_lint_lists_parameters_used_only_in_conditional_text() -> None:
    result = lint_pipeline("name: a\nimage: i\nrun: '{% if .a %}{{ .b }}{% endif %}'\n", actions=None)
    assert result.parameters_needed == ("a", "b")


def test_a_first_step_without_an_image_passes_lint_and_is_listed() -> None:
    result = lint_pipeline("name: a\nuses:\n  one: [{run: x}]\n  two: [{image: i, run: x}]\n", actions=None)
    assert (result.is_ok, result.images_missing) == (True, ("uses.one[0]",))
    assert lint_pipeline("name: a\nrun: x\n", actions=None).images_missing == ("",)


def test_a_missing_action_is_a_warning_in_lint_and_an_error_in_planning() -> None:
    text = "name: a\nuses: {main: [{dep: Nowhere}]}\n"
    for actions in (None, library({})):
        result = lint_pipeline(text, actions=actions)
        assert [(finding.severity, finding.code) for finding in result.findings] == [("warning", "unknown-action")]
        assert result.actions_missing == ("Nowhere",)
    assert [finding["code"] for finding in refused(text)] == ["unknown-action"]


def test_lint_also_checks_the_actions_that_it_finds() -> None:
    result = lint_pipeline("name: a\nuses: {main: [{dep: B}]}\n", actions=library({"B": "name: B\nimage: i\nrun: 5\n"}))
    assert [(finding.action, finding.code) for finding in result.errors] == [("B", "wrong-kind")]


def test_lint_does_not_judge_values_that_depend_on_missing_parameters() -> None:
    text = (
        "name: a\nimage: '{{ .x }} {{ .x }}'\nrun: x\ntimeout: '{{ .x }}'\n"
        "resources: {cpus: '{{ .x }}', memory: '{{ .x }}'}\n"
        "agent: '{{ .x }}'\nworkdir: '{{ .x }}'\nvolumes: ['{{ .x }}']\nnetworks: ['{{ .x }}']\nuser: '{{ .x }}'\n"
        "retry: '{{ .x }}'\nwhen: '{{ .x }}'\non: {retry: '{{ .x }}'}\nservices: {db: {image: '{{ .x }}'}}\n"
    )
    result = lint_pipeline(text, actions=None)
    assert result.findings == ()
    assert result.parameters_needed == ("x",)


def test_missing_parameter_of_a_dep_is_a_lint_warning() -> None:
    result = lint_pipeline("name: a\nuses: {main: [{dep: Clone Repo}]}\n", actions=library(seed_actions()))
    assert [(finding.severity, finding.code, finding.action) for finding in result.findings] == [
        ("warning", "missing-parameter", "Clone Repo")
    ]


def test_a_missing_parameter_that_is_passed_on_is_listed_once() -> None:
    text = "name: a\nuses:\n  main:\n    - dep: Clone Repo\n      with: {repo: '{{ .url }}'}\n"
    result = lint_pipeline(text, actions=library(seed_actions()))
    assert (result.findings, result.parameters_needed) == ((), ("url",))


def test_pipeline_name_is_read_from_the_file() -> None:
    assert checked_pipeline_name(seed("clone-repo-or-pistages")) == "Clone Repo, Pistages if omitted"
    assert checked_pipeline_name(seed("build-with-repo")) == "Build Pistages"
    with pytest.raises(PistageError) as caught:
        checked_pipeline_name("name: 0\nrun: x\n")
    assert caught.value.code is Code.INVALID
    assert caught.value.details["findings"]


@pytest.mark.parametrize("name", ["a", "Clone Repo, Pistages if omitted", "构建", "a/b", "a" * 200, "été: 1"])
def test_names_may_contain_spaces_commas_and_any_letters(name: str) -> None:
    assert checked_pipeline_name(f"name: '{name}'\nimage: i\nrun: x\n") == name


def test_every_predefined_action_passes_lint_and_needs_only_required_inputs() -> None:
    needed = {name: lint_pipeline(text, actions=None) for name, text in predefined_actions().items()}
    assert all(result.is_ok and not result.findings and not result.images_missing for result in needed.values())
    assert {name: result.name for name, result in needed.items()} == {name: name for name in needed}
    assert {"Clone Repository", "Fetch File", "Run Python Script", "Run Node Script", "Send Webhook"} <= needed.keys()
    assert needed["Clone Repository"].parameters_needed == ("repo",)


@pytest.mark.parametrize("name", sound())
def test_every_example_can_be_planned(name: str) -> None:
    actions = predefined_actions() | seed_actions()
    result = planned(sound()[name], actions, {"repo": "git@example.com:a/b.git"} if name == "seed clone-repo" else {})
    assert all(finding.code in {"deeper-keys", "not-yet"} for finding in result.findings)


def test_demo_is_a_small_graph_that_uses_only_alpine() -> None:
    plan = plan_of(example("demo").text)
    assert {task.name: task.needs for task in plan.tasks} == {
        "prepare": (),
        "build": ("prepare",),
        "test": ("prepare",),
        "report": ("build", "test"),
    }
    assert {context.image for task in plan.tasks for context in task.contexts} == {"alpine"}


def test_unknown_example_error_lists_the_available_examples() -> None:
    with pytest.raises(PistageError) as caught:
        example("nothing")
    assert caught.value.code is Code.NOT_FOUND
    assert caught.value.hint is not None and "demo" in caught.value.hint


@pytest.mark.parametrize("name", sound())
def test_a_plan_survives_serialisation(name: str) -> None:
    actions = predefined_actions() | seed_actions()
    plan = plan_of(sound()[name], actions, {"repo": "r"})
    assert from_json(Plan, to_json(Plan, plan)) == plan


def test_predefined_scripts_read_their_parameters_from_the_environment() -> None:
    nasty = "a b'; rm -rf $HOME \"`id`"
    for name in ("Clone Repository", "Fetch File", "Send Webhook", "Wait for URL", "Unpack Archive"):
        key = {"Clone Repository": "repo", "Unpack Archive": "archive"}.get(name, "url")
        (task,) = plan_of(predefined_actions()[name], None, {key: nasty}).tasks
        step = next(task.steps())
        assert "rm -rf $HOME" not in (step.script or "")
        assert nasty in step.env.values()


def test_task_with_an_inline_command_has_one_step() -> None:
    keys = "needs: first\n    when: always\n    retry: 3\n    env: {A: b}\n    outputs: [v]\n    "
    parts = (
        "run: x\n    image: busybox\n    cache: {paths: [/c], key: k}",
        "run: x\n        image: busybox\n        cache: {paths: [/c], key: k}",
    )
    text = f"name: a\nimage: alpine\nuses:\n  first: [{{run: x}}]\n  second:\n    {keys}"
    assert plan_of(f"{text}{parts[0]}\n") == plan_of(f"{text}steps:\n      - {parts[1]}\n")


def test_single_step_task_may_use_an_action_or_a_script() -> None:
    actions = {"Say": "name: Say\nimage: alpine\nrun: echo {{ .text }}\n"}
    (said,) = plan_of("name: a\nuses: {main: {dep: Say, with: {text: hello}}}\n", actions).tasks
    assert [step.script for step in said.steps()] == ["echo hello"]
    (coded,) = plan_of("name: a\nimage: python\nuses: {main: {script: print(1), language: python}}\n").tasks
    assert [step.program.text for step in coded.steps() if step.program] == ["print(1)"]


@pytest.mark.parametrize("command", ["run: x", "dep: Say"])
def test_task_cannot_have_both_steps_and_a_command(command: str) -> None:
    (finding,) = refused(f"name: a\nuses: {{main: {{{command}, steps: [{{image: i, run: x}}]}}}}\n")
    assert finding["code"] == "misplaced-key"


def test_tasks_can_share_an_anchor_under_an_x_key() -> None:
    text = """
name: a
x-node: &node
  image: node:22
  retry: 2
  env: &env {CI: 1}
uses:
  lint: {<<: *node, run: npm run lint}
  test:
    <<: *node
    env: {<<: *env, DEBUG: 1}
    run: npm test
"""
    lint_task, test_task = plan_of(text).tasks
    assert lint_task.contexts[0].image == test_task.contexts[0].image == "node:22"
    assert lint_task.retry == test_task.retry
    assert [dict(next(task.steps()).env) for task in (lint_task, test_task)] == [{"CI": "1"}, {"DEBUG": "1", "CI": "1"}]
    assert lint_pipeline(text, actions=None).findings == ()
