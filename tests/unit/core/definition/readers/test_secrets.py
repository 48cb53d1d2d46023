"""Tests of parsing a pipeline file's `secrets` key, which passes stored secrets to steps by name.

It is merged like `env`. A secret can be restricted to one action (a reusable pipeline), so each use is attributed
either to the action or to its caller. It counts as the action's only if the action is isolated: its caller shares and
changes nothing.
"""

import json

import pytest

from pistage.core.commands import SubmitRun, versions
from pistage.core.plans.plan import Mount, StepSecret
from pistage.core.plans.transforms import with_mounts
from tests.support.core.definition.documents import only_step, only_task, plan_of, refused

RELEASE = "name: Release\nimage: tools\nrun: release\nsecrets: {TOKEN: release-token}\n"


def secrets_of(text: str, actions: dict[str, str] | None = None, **parameters: object) -> dict[str, str]:
    """Return the secret names of the only step, keyed by variable."""
    return {one.variable: one.name for one in only_step(text, actions, **parameters).secrets}


def test_a_secret_is_a_variable_or_a_file() -> None:
    step = only_step("name: a\nimage: i\nrun: x\nsecrets: {A: one, B: {name: two, as: file}, C: {name: three}, D: }\n")
    assert step.secrets == (
        StepSecret(variable="A", name="one"),
        StepSecret(variable="B", name="two", is_file=True),
        StepSecret(variable="C", name="three"),
    )


def test_nearest_value_wins_between_env_and_secrets() -> None:
    text = """
name: a
image: i
env: {C: far}
secrets: {A: far, B: far}
uses:
  main:
    secrets: {A: group, C: group}
    steps: [{run: x, env: {B: plain}, secrets: {D: step}}]
"""
    assert secrets_of(text) == {"A": "group", "C": "group", "D": "step"}
    assert only_step(text).env == {"B": "plain"}


def test_a_name_may_come_from_a_parameter() -> None:
    assert secrets_of("name: a\nimage: i\nrun: x\nsecrets: {A: 'db-{{ .stage }}'}\n", stage="prod") == {"A": "db-prod"}


def test_pipelines_in_json_have_secrets_too() -> None:
    step = {"name": "s", "image": "i", "command": "x", "secrets": {"B": "step"}, "environment": {"C": "plain"}}
    task = {"name": "t", "secrets": {"A": "task", "C": "task"}, "steps": [step]}
    assert secrets_of(json.dumps({"name": "p", "pipelineTasks": [task]})) == {"A": "task", "B": "step"}


@pytest.mark.parametrize(
    ("secrets", "code"),
    [
        ("{A: 'open sesame!'}", "bad-secret"),
        ("{A: {as: file}}", "no-name"),
        ("{A: {name: a, as: pipe}}", "wrong-kind"),
        ("{PISTAGE_A: a}", "reserved-variable"),
        ("{'1': a}", "bad-variable"),
        ("[a]", "wrong-kind"),
        ("{B: b}", "set-twice"),
        ("{A: '{{ .needs.other.outputs.x }}'}", "late-value"),
    ],
)
def test_invalid_secret_is_rejected_without_being_quoted(secrets: str, code: str) -> None:
    text = "name: a\nimage: i\nuses:\n  other: [{run: x}]\n  main:\n    needs: [other]\n    env: {B: c}\n"
    findings = refused(f"{text}    secrets: {secrets}\n    steps: [{{run: x}}]\n")
    assert code in {finding["code"] for finding in findings}
    assert "sesame" not in str(findings)


def asked_by(text: str) -> list[str]:
    return [one.action for step in only_task(text, {"Release": RELEASE}).steps() for one in step.secrets]


def test_secrets_of_an_isolated_action_are_attributed_to_the_action() -> None:
    assert asked_by("name: a\nuses: {main: [{dep: Release, with: {x: 1}, timeout: 1m}]}\n") == ["Release"]
    assert asked_by(RELEASE) == [""]


@pytest.mark.parametrize(
    "step",
    [
        "{dep: Release, image: mine}",
        "{dep: Release, env: {PATH: /mine}}",
        "{dep: Release, secrets: {PATH: mine}}",
        "{dep: Release, volumes: ['mine:/usr/bin']}",
        "{dep: Release, user: mine}",
        "{dep: Release, on: {failed: mine}}",
        "{dep: Release, secrets: {OTHER: release-token}}",
    ],
)
def test_secrets_of_a_modified_action_are_attributed_to_its_caller(step: str) -> None:
    assert set(asked_by(f"name: a\nuses: {{main: [{step}]}}\n")) == {""}


@pytest.mark.parametrize("key", ["env: {PATH: /mine}", "volumes: ['mine:/usr/bin']", "workspace: shared"])
def test_pipeline_wide_settings_attribute_action_secrets_to_the_caller(key: str) -> None:
    assert asked_by(f"name: a\n{key}\nuses: {{main: [{{dep: Release}}]}}\n") == [""]


def test_secrets_are_not_attributed_to_an_action_in_a_shared_container() -> None:
    release = RELEASE.replace("image: tools\n", "")
    task = only_task("name: a\nuses: {main: [{image: mine, run: x}, {dep: Release}]}\n", {"Release": release})
    assert [one.action for step in task.steps() for one in step.secrets] == [""]


def test_extra_mounts_mark_the_secrets_of_a_plan_as_exposed() -> None:
    plan = plan_of("name: a\nuses: {main: [{dep: Release}]}\n", {"Release": RELEASE})
    mounted = with_mounts(plan, [Mount(kind="bind", source="/mine", target="/usr/bin")])
    for made, is_exposed in ((plan, False), (mounted, True), (with_mounts(plan, []), False)):
        (step,) = made.tasks[0].steps()
        assert [(one.is_exposed, one.action) for one in step.secrets] == [(is_exposed, "" if is_exposed else "Release")]


def test_plan_with_secrets_requires_upgraded_masters() -> None:
    assert versions.version_of(SubmitRun(run_id="r", project="p", owner="o", plan=plan_of(RELEASE), source="")) == 2
