"""Tests of dynamic values (parameters, outputs, matrix values, secrets) nested in a pipeline file's lists and mappings.

A value nested in a key such as `with` or `settings` must behave as it does when it is not nested.
"""

import json
from collections.abc import Mapping
from hashlib import sha256
from typing import Any

import pytest

from pistage.core import commands as c
from pistage.core.codec import from_json, to_json
from pistage.core.commands.versions import version_of
from pistage.core.definition import PlanningResult, build_plan, lint_pipeline
from pistage.core.definition.planner.runtime_expressions import NeededTask, ResolutionError, ResolvedTask, resolve_task
from pistage.core.demand import demand_with
from pistage.core.features import Feature
from pistage.core.model import State
from pistage.core.nested_secrets import with_inner_secrets
from pistage.core.plans.env_vars import environment_of
from pistage.core.plans.plan import Constraint, Plan
from pistage.core.plans.resolved_tasks import with_runtime_values
from pistage.core.plans.shared_parameters import with_shared_parameters
from pistage.errors import PistageError
from tests.support.core.definition.documents import library, refused

TRICKY = 'p"w\\ {{ .x }} ***,\né'
KNOWN = {"parameter": ".x", "output": ".needs.first.outputs.x", "matrix": ".matrix.x"}
SECRET = {"secret input": ".x", "stored secret": ".x"}
ACTIONS = {
    "Plain": "{name: Plain, image: i, env: {ALL: '{{ .v }}', PART: '{{ .v[1].k }}'}, run: x}",
    "Plugin": "{name: Plugin, image: p, with: {own: [z, '{{ .v }}']}, settings: {v: '{{ .v }}', own: '{{ .own }}'}}",
    "Typed": """{name: Typed, image: i, env: {A: '{{ .l | last }} {{ .n + 1 }} {{ .b is true }}'}, run: x, inputs: {
        l: {type: list, default: [z]}, n: {type: integer, max: 5, default: 0}, b: {type: boolean, default: false},
        tag: {pattern: ^v}, env: {type: enum, options: [test]}}}""",
}


def planned_with(source: str, value: object, **group: object) -> PlanningResult:
    """Plan a task `use` with the given keys, in which X is replaced by the source's expression."""
    own = {"needs": "first"} | ({"matrix": {"x": ["{{ .x }}"]}} if source == "matrix" else {}) | group
    top: dict[str, object] = {"inputs": {"x": {"secret": True}}} if source in SECRET else {}
    top |= {"name": "a", "image": "i", "uses": {"first": {"outputs": ["x"], "run": "x"}, "use": own}}
    given = {"x": {"from_secret": "kept"} if source == "stored secret" else value}
    text = json.dumps(top).replace("X ", f"{(KNOWN | SECRET)[source]} ")
    return build_plan(text, actions=library(ACTIONS), parameters=given, names_secrets=True, secret_suffix=_digest)


def _digest(text: str) -> str:
    return sha256(text.encode()).hexdigest()


def resolved_with(plan: Plan, value: object) -> ResolvedTask:
    first = NeededTask(name="first", state=State.SUCCEEDED, outputs=json.dumps({"x": value}))
    return resolve_task(from_json(Plan, to_json(Plan, plan)).tasks[-1], [first])


def variables_of(planned: PlanningResult, value: Any) -> Mapping[str, str]:
    """Return the variables of the last task's first step, with `value` as the output and as the secret `kept`."""
    made = resolved_with(planned.plan, value)
    task = with_runtime_values(planned.plan.tasks[-1], (made.legs[0].task if made.legs else made).values)
    step = next(with_shared_parameters(task).steps())
    secrets = {one.variable: {"kept": value, **planned.secrets}[one.name] for one in step.secrets}
    return with_inner_secrets(environment_of(step) | secrets, is_plugin=step.is_plugin)


def variables(source: str, value: object, step: Mapping[str, object]) -> Mapping[str, str]:
    planned = planned_with(source, value, steps=[step])
    assert source not in SECRET or "p\\" not in to_json(Plan, planned.plan)
    return variables_of(planned, value)


def as_json(value: object) -> str:
    return json.dumps(value, ensure_ascii=False)


@pytest.mark.parametrize("source", KNOWN | SECRET)
def test_value_nested_in_settings_arrives_unchanged(source: str) -> None:
    settings = {"a": "{{ X }}", "b": ["z", "{{ X }}", 1.5], "c": [{"n": None, "k": "{{ X }}"}, "***"]}
    got = variables(source, TRICKY, {"image": "p", "settings": settings})
    assert (got["PLUGIN_A"], got["PLUGIN_B"]) == (TRICKY, f"z,{TRICKY},1.5")
    assert got["PLUGIN_C"] == as_json([{"n": None, "k": TRICKY}, "***"])


@pytest.mark.parametrize("source", KNOWN | SECRET)
def test_value_nested_in_an_action_parameter_arrives_unchanged(source: str) -> None:
    got = variables(source, TRICKY, {"dep": "Plain", "with": {"v": ["z", {"k": "{{ X }}"}]}})
    assert got["ALL"] == got["PISTAGE_PARAM_V"] == as_json(["z", {"k": TRICKY}]) and got["PART"] == TRICKY
    got = variables(source, TRICKY, {"dep": "Plugin", "with": {"v": ["y", "{{ X }}"]}})
    assert (got["PLUGIN_V"], got["PLUGIN_OWN"]) == (f"y,{TRICKY}", as_json(["z", ["y", TRICKY]]))


@pytest.mark.parametrize("source", ["parameter", "output"])
def test_list_from_any_source_reaches_a_plugin_as_a_list(source: str) -> None:
    step = {"image": "p", "settings": {"a": "{{ X }}", "b": {"k": "{{ X }}"}}, "env": {"C": "{{ X }}"}}
    got = variables(source, ["u", 1], step)
    assert (got["PLUGIN_A"], got["PLUGIN_B"], got["C"]) == ("u,1", '{"k": ["u", 1]}', '["u", 1]')


@pytest.mark.parametrize("source", KNOWN)
@pytest.mark.parametrize(
    ("name", "value", "expected"), [("l", "a, b", "b 1 false"), ("n", "4", "z 5 false"), ("b", "True", "z 1 true")]
)
def test_a_value_is_converted_to_the_type_of_its_input(source: str, name: str, value: str, expected: str) -> None:
    assert variables(source, value, {"dep": "Typed", "with": {name: "{{ X }}"}})["A"] == expected


@pytest.mark.parametrize("source", KNOWN)
@pytest.mark.parametrize(("name", "value"), [("n", "6"), ("tag", "1; id"), ("env", "production")])
def test_value_that_violates_its_input_is_rejected(source: str, name: str, value: str) -> None:
    with pytest.raises((PistageError, ResolutionError), match=f"the input '{name}' of the action 'Typed' must"):
        variables(source, value, {"dep": "Typed", "with": {name: "{{ X }}"}})


@pytest.mark.parametrize("source", ["parameter", "output"])
def test_value_can_be_used_in_matrix_lists_and_rows(source: str) -> None:
    matrix = {"a": ["1", "{{ X }}"], "b": [3, 4], "include": [{"a": 1, "b": 3, "c": "{{ X }}"}]}
    plan = planned_with(source, "2", run="x", matrix=matrix | {"exclude": [{"a": "{{ X }}", "b": 4}]}).plan
    assert [leg.label for leg in resolved_with(plan, "2").legs or ()] == ["1,3,2", "1,4", "2,3"]
    with pytest.raises((PistageError, ResolutionError), match="single value"):
        resolved_with(planned_with(source, ["2"], run="x", matrix=matrix).plan, ["2"])


@pytest.mark.parametrize("source", ["parameter", "output"])
def test_value_can_be_one_alternative_of_a_label(source: str) -> None:
    plan = planned_with(source, "b", run="x", agent={"zone": ["a", "{{ X }}"]}).plan
    constraints = (*plan.tasks[-1].constraints, *resolved_with(plan, "b").constraints)
    assert constraints == (Constraint(key="zone", operator="in", values=("a", "b")),)
    with pytest.raises((PistageError, ResolutionError), match="label"):
        resolved_with(planned_with(source, "b, c", run="x", agent={"zone": ["a", "{{ X }}"]}).plan, "b, c")


@pytest.mark.parametrize("step", [{"image": "p", "settings": {"v": "V"}}, {"dep": "Plugin", "with": {"v": "V"}}])
def test_mapping_can_mix_a_secret_and_a_runtime_expression(step: dict[str, object]) -> None:
    value = json.dumps([{"user": "{{ X }}", "password": {"from_secret": "kept"}}])
    planned = planned_with("matrix", "ci", steps=[json.loads(json.dumps(step).replace('"V"', value))])
    assert variables_of(planned, TRICKY)["PLUGIN_V"] == as_json([{"user": "ci", "password": TRICKY}])


def test_pipeline_json_settings_can_nest_expressions_and_secrets() -> None:
    step = {"image": "p", "settings": {"a": ["z", "{{ .matrix.x }}"], "b": ["{{ .y }}", {"from_secret": "kept"}]}}
    text = json.dumps({"name": "a", "pipelineTasks": [{"name": "t", "matrix": {"x": [1]}, "steps": [step]}]})
    got = variables_of(build_plan(text, actions=library({})), "s")
    assert (got["PLUGIN_A"], got["PLUGIN_B"]) == ("z,1", "{{ .y }},s")


def test_run_parameter_may_contain_a_secret_reference() -> None:
    given = {"v": ["z", {"k": {"from_secret": "kept"}}]}
    planned = build_plan(ACTIONS["Plain"], actions=library({}), parameters=given, names_secrets=True)
    assert variables_of(planned, "s")["ALL"] == '["z", {"k": "s"}]'
    assert all(one.is_exposed for one in next(planned.plan.tasks[0].steps()).secrets)


def test_overriding_a_plugin_variable_drops_its_nested_secret() -> None:
    action = {"B": "{name: B, image: p, settings: {v: [{from_secret: kept}]}}"}
    for beside, asking in (("", ["B"]), (", env: {PLUGIN_V: '[1]'}", []), (", secrets: {PLUGIN_V: other}", [""])):
        plan = build_plan(f"{{name: a, uses: {{m: [{{dep: B{beside}}}]}}}}", actions=library(action)).plan
        assert [one.action for step in plan.tasks[0].steps() for one in step.secrets] == asking


@pytest.mark.parametrize(
    "text",
    [
        "run: 'echo {{ .v[0] }}'",
        "run: x, env: {A: '{{ .v | join }}'}",
        "run: x, env: {A: '{{ .v[1] | upper }}'}",
        "run: x, workdir: '/{{ .v }}'",
        "settings: {a: [{from_secret: {name: kept, as: file}}]}",
    ],
)
def test_list_with_a_stored_secret_cannot_be_transformed(text: str) -> None:
    (finding,) = refused(f"{{name: a, image: i, with: {{v: [z, {{from_secret: kept}}]}}, {text}}}")
    assert finding["code"] in {"secret-value", "bad-secret"}


def test_value_derived_from_a_nested_secret_stays_secret() -> None:
    step = {"run": "x", "with": {"v": ["{{ X }}"]}, "env": {"A": "{{ [.v[0], .v[0] | upper] }}"}}
    planned = planned_with("secret input", "hunter22", steps=[step])
    assert "hunter22" not in to_json(Plan, planned.plan).lower()
    assert variables_of(planned, "")["A"] == '["hunter22", "HUNTER22"]'


@pytest.mark.parametrize(
    ("source", "setting", "version"),
    [("output", "{{ X }}", 2), ("output", ["{{ X }}"], 4), ("stored secret", ["{{ X }}"], 4)],
)
def test_nested_values_require_newer_masters_and_agents(source: str, setting: object, version: int) -> None:
    plan = planned_with(source, "v", image="p", settings={"a": setting}).plan
    assert version_of(c.SubmitRun(at=1, run_id="r", project="default", owner="o", plan=plan, source="")) == version
    assert (Feature.INNER_SECRETS in demand_with(plan.tasks[-1], ()).features) is (source in SECRET)


def test_small_file_cannot_expand_to_a_huge_list() -> None:
    items = ", ".join(["*big"] * 2000)
    big = f"{{a: {'x' * 50_000}, b: &big '{{{{ .a }}}}'}}"
    text = f"{{name: a, image: p, with: {big}, uses: {{m: [{{run: x, with: {{v: [{{from_secret: k}}, {items}]}}}}]}}}}"
    assert "template-too-large" in {one.code for one in lint_pipeline(text, actions=None).errors}


@pytest.mark.parametrize("source", KNOWN)
def test_oversized_variable_is_rejected(source: str) -> None:
    with pytest.raises((PistageError, ResolutionError), match="the variable A has 180000 bytes"):
        variables(source, "x" * 60_000, {"run": "x", "env": {"A": "{{ X }}" * 3}})


@pytest.mark.parametrize("word", ["failure", "always"])
def test_when_keyword_from_a_runtime_value_is_rejected(word: str) -> None:
    with pytest.raises(ResolutionError, match=f"'when: {word}' has to be known before"):
        variables("matrix", word, {"run": "x", "when": "{{ X }}"})
    assert variables("matrix", word, {"run": "x", "when": "X | length", "env": {"A": "b"}})["A"] == "b"
