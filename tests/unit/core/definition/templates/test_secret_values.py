"""Tests that the values of secret pipeline inputs never appear in an error message or in the stored plan of a run.

A secret input is a parameter that is declared as secret. A stored secret is kept on the server and referred to by name.
"""

from __future__ import annotations

import pytest

from pistage.core.codec import to_json
from pistage.core.definition import build_plan, lint_pipeline
from pistage.core.plans.plan import Plan, Step
from pistage.errors import PistageError
from tests.support.core.definition.documents import library, only_step, refused

VALUE = 'hunter2" $(rm)\nsecond line'
ASKS = "name: Deploy\nimage: i\ninputs: {token: {secret: true}}\n"


def given(text: str, actions: dict[str, str] | None = None, **parameters: object) -> tuple[Step, dict[str, str]]:
    """Return the only step and the secret values by name. A secret's name contains the length of its value."""
    planned = build_plan(
        text,
        actions=library(actions or {}),
        parameters=parameters,
        names_secrets=True,
        secret_suffix=lambda value: str(len(value)),
    )
    written = to_json(Plan, planned.plan)
    assert not any(part in written for part in ("hunter2", "second line"))
    ((step,),) = (tuple(task.steps()) for task in planned.plan.tasks)
    return step, dict(planned.secrets)


def names_of(step: Step) -> dict[str, str]:
    return {one.variable: one.name for one in step.secrets}


def test_secret_input_becomes_a_secret_variable() -> None:
    step, values = given(ASKS + "run: deploy\n", token=VALUE)
    assert names_of(step) == {"PISTAGE_PARAM_TOKEN": "given:26"}
    assert values == {"given:26": VALUE}
    assert [(one.name, one.value) for one in step.parameters] == [("token", "***")]


def test_strings_derived_from_a_secret_input_are_secret() -> None:
    text = """
name: Deploy
image: i
inputs: {token: {secret: true}, host: {default: example.org}}
with: {login: 'ada:{{ .token }}'}
env: {URL: 'https://{{ .login }}@{{ .host }}', HOST: '{{ .host }}'}
run: deploy
"""
    step, values = given(text, token="hunter2")
    made = {one.variable: values[one.name] for one in step.secrets}
    assert made == {
        "PISTAGE_PARAM_TOKEN": "hunter2",
        "PISTAGE_PARAM_LOGIN": "ada:hunter2",
        "URL": "https://ada:hunter2@example.org",
    }
    assert step.env == {"HOST": "example.org"}


def test_secret_input_can_be_passed_to_an_action() -> None:
    text = ASKS + "uses: {main: [{dep: Inner, with: {password: '{{ .token }}'}}]}\n"
    declares = "name: Inner\nimage: i\ninputs: {password: {secret: true, min_length: 3}}\nrun: x\n"
    for action in (declares, "name: Inner\nimage: i\nwith: {password: }\nrun: x $PISTAGE_PARAM_PASSWORD\n"):
        step, values = given(text, {"Inner": action}, token="hunter2")
        assert names_of(step)["PISTAGE_PARAM_PASSWORD"] == "given:7"
        assert values == {"given:7": "hunter2"}


@pytest.mark.parametrize(
    "where",
    [
        "run: echo {{ .token }}\n",
        "image: '{{ .token }}'\nrun: x\n",
        "run: x\nwhen: .token == 'a'\n",
        "run: x\nagent: {zone: '{{ .token }}'}\n",
        "run: x\nworkdir: '/{{ .token }}'\n",
        "run: x\nagent: {zone: [a, '{{ .token }}']}\n",
        "command: [x, '{{ .token | upper }}']\n",
        "run: x\nservices: {db: {image: i, env: {PASSWORD: '{{ .token }}'}}}\n",
    ],
)
def test_secret_input_is_rejected_in_publicly_visible_keys(where: str) -> None:
    text = ASKS.replace("image: i\n", "" if "image: '" in where else "image: i\n") + where
    findings = refused(text, parameters={"token": "hunter2"})
    assert [one["code"] for one in findings] == ["secret-value"]
    assert "hunter2" not in str(findings)
    assert "secret-value" in [one.code for one in lint_pipeline(text, actions=None).findings]


@pytest.mark.parametrize("key", ["env", "settings", "with"])
@pytest.mark.parametrize("written", ["'A={{ .token }}'", "['A={{ .token }}']"])
def test_error_about_a_misplaced_secret_does_not_quote_it(key: str, written: str) -> None:
    findings = refused(f"{ASKS}run: x\n{key}: {written}\n", parameters={"token": "hunter2"})
    assert "hunter2" not in str(findings)


def test_a_stored_secret_can_be_a_parameter() -> None:
    stored = {"from_secret": "deploy-token"}
    step, values = given(ASKS + "env: {GH: '{{ .token }}'}\nrun: x\n", token=stored)
    assert (names_of(step), values) == ({"PISTAGE_PARAM_TOKEN": "deploy-token", "GH": "deploy-token"}, {})
    declared = ASKS.replace("secret: true", "secret: true, default: {from_secret: deploy-token}")
    assert names_of(given(declared + "run: x\n")[0]) == {"PISTAGE_PARAM_TOKEN": "deploy-token"}
    inner = {"Deploy": ASKS + "run: x\n"}
    step, _ = given("name: a\nuses: {m: [{dep: Deploy, with: {token: {from_secret: deploy-token}}}]}\n", inner)
    assert names_of(step) == {"PISTAGE_PARAM_TOKEN": "deploy-token"}
    (finding,) = refused(ASKS + "env: {GH: 'x{{ .token }}'}\nrun: x\n", parameters={"token": stored})
    assert finding["code"] == "wrong-input"  # this caller may not refer to stored secrets


def test_secret_named_by_a_run_parameter_is_marked_as_exposed() -> None:
    default = "name: Deploy\nimage: i\ninputs: {token: {secret: true, default: {from_secret: a}}}\nrun: x\n"
    assert [one.is_exposed for one in given(default)[0].secrets] == [False]
    assert [one.is_exposed for one in given(default, token={"from_secret": "a"})[0].secrets] == [True]


def test_parameters_name_stored_secrets_only_with_permission() -> None:
    step = only_step("name: a\nimage: i\nrun: x $PISTAGE_PARAM_BODY\n", None, body={"from_secret": "deploy-token"})
    assert step.secrets == ()


def test_publicly_readable_value_of_a_secret_input_is_rejected() -> None:
    inner = {"Deploy": ASKS + "run: x\n"}
    text = "name: a\nuses: {m: [{dep: Deploy, with: {token: hunter2}}]}\n"
    assert [one["code"] for one in refused(text, inner)] == ["secret-value"]
    declared = ASKS.replace("secret: true", "secret: true, default: hunter2") + "run: x\n"
    assert [one["code"] for one in refused(declared)] == ["secret-value"]
    with pytest.raises(PistageError) as refusal:
        build_plan(ASKS + "run: x\n", actions=library({}), parameters={"token": "hunter2"}, keeps_parameters=True)
    (finding,) = refusal.value.details["findings"]
    assert "a schedule's parameters are stored where others can read them" in finding["message"]
    assert "store it with pistage secret set NAME" in finding["hint"]


def test_validation_error_does_not_show_the_secret() -> None:
    text = ASKS.replace("secret: true", "secret: true, pattern: '^[a-z]+$'") + "run: x\n"
    (finding,) = refused(text, parameters={"token": "hunter2"})
    assert "hunter2" not in str(finding)
    assert "^[a-z]+$" in str(finding["message"])
    (finding,) = refused(text.replace("pattern", "min_length: 8, pattern"), parameters={"token": "hunter2"})
    assert "a string of at least 8 characters that matches ^[a-z]+$" in str(finding["message"])


@pytest.mark.parametrize("declared", ["{type: integer}", "{type: list}", "{type: enum, options: ['4711']}", "{}"])
def test_secret_stays_secret_as_an_action_input_of_any_type(declared: str) -> None:
    actions = {"Inner": f"name: Inner\nimage: i\ninputs: {{pin: {declared}}}\nrun: x\n"}
    step, values = given(ASKS + "uses: {main: [{dep: Inner, with: {pin: '{{ .token }}'}}]}\n", actions, token="4711")
    assert [(one.name, one.value) for one in step.parameters] == [("pin", "***")]
    assert values == {"given:4": "4711"}


@pytest.mark.parametrize(
    "declared",
    ["type: boolean", "type: integer", "pattern: '^a$'", "type: enum, options: [a]", "max_length: 3"],
)
def test_action_input_error_does_not_show_the_secret(declared: str) -> None:
    actions = {"Inner": f"name: Inner\nimage: i\ninputs: {{pin: {{{declared}}}}}\nrun: x\n"}
    text = ASKS + "uses: {main: [{dep: Inner, with: {pin: '{{ .token }}'}}]}\n"
    (finding,) = refused(text, actions, {"token": "hunter2"})
    assert finding["code"] == "wrong-input"
    assert "hunter2" not in str(finding)


@pytest.mark.parametrize("template", [".token | int", ".names[.token]", ".host[.token]"])
def test_template_error_does_not_show_the_secret(template: str) -> None:
    text = ASKS + f"with: {{names: {{a: b}}, host: h}}\nenv: {{A: '{{{{ {template} }}}}'}}\nrun: x\n"
    (finding,) = refused(text, parameters={"token": "hunter2"})
    assert "hunter2" not in str(finding)
    assert "'token'" in str(finding["message"])


@pytest.mark.parametrize(
    "template", [".token or .other", ".token | default(.other, true)", ".token if .token else .other"]
)
def test_stored_secret_is_truthy_in_templates(template: str) -> None:
    text = f"name: a\nimage: i\nenv: {{A: '{{{{ {template} }}}}'}}\nrun: x $PISTAGE_PARAM_OTHER\n"
    step, _ = given(text, token={"from_secret": "mine"}, other={"from_secret": "another"})
    assert names_of(step)["A"] == "mine"


def test_oversized_secret_variable_is_rejected_without_quoting() -> None:
    text = ASKS + "env: {A: '{{ .token }}{{ .token }}{{ .token }}'}\nrun: x\n"
    (finding,) = refused(text, parameters={"token": "hunter2" * 9_000})
    assert "hunter2" not in str(finding)


def test_literal_default_in_a_template_is_not_secret() -> None:
    step, values = given(ASKS + "env: {A: '{{ .token | default(\"none\") }}'}\nrun: x\n")
    assert (step.env, step.secrets, values) == ({"A": "none"}, (), {})


def test_schedule_must_use_a_stored_secret_for_a_secret_input() -> None:
    def scheduled(token: str) -> str:
        return ASKS + f"schedule: {{cron: '0 3 * * *', with: {{token: {token}}}}}\nrun: x\n"

    (schedule,) = lint_pipeline(scheduled("{from_secret: deploy-token}"), actions=None).schedules.values()
    assert schedule.parameters == {"token": {"from_secret": "deploy-token"}}
    assert [one.code for one in lint_pipeline(scheduled("hunter2"), actions=None).findings] == ["secret-value"]
    assert lint_pipeline(scheduled(""), actions=None).findings == ()


def test_empty_value_of_a_secret_input_is_not_treated_as_secret() -> None:
    step, values = given(ASKS + "env: {A: '{{ .token }}'}\nrun: x\n", token="")
    assert (step.secrets, values, step.env) == ((), {}, {"A": ""})
