"""Tests of a pipeline's typed parameters (`inputs`): their declarations, validation of values, and JSON Schema.

A `dep` step calls an action (a reusable pipeline) and supplies its inputs. The `with` key sets parameter values inside
the file.
"""

import json
import re
from itertools import count
from typing import Any

import pytest

from pistage.core import limits
from pistage.core.definition import Inputs, check_inputs, declared_inputs, inputs_schema, lint_pipeline
from pistage.core.definition.templates.values import Number
from pistage.errors import Code, PistageError
from tests.support.core.definition.documents import (
    library,
    only_step,
    plain,
    plan_of,
    planned_as_stored,
    refused,
)

DEPLOY = """
name: Deploy
image: alpine
inputs:
  env: {type: enum, options: [staging, production], required: true, description: where to}
  tag: {pattern: '^v[0-9]+(\\.[0-9]+)*$', default: v1}
  replicas: {type: integer, min: 1, max: 10, default: 2}
  share: {type: number, min: 0, max: 1}
  dry: {type: boolean, default: false}
  hosts: {type: list, items: {pattern: '^[a-z]+$'}, default: [a, b], max_items: 3}
run: "deploy {{ .env }} {{ .tag }} {{ .replicas }} {{ .dry }} {{ .hosts | join(' ') }}"
"""


def declared(**inputs: object) -> Inputs:
    found = declared_inputs(json.dumps({"name": "a", "run": "x", "inputs": inputs}))
    assert found is not None
    return found


def checked(declaration: dict[str, Any], value: object) -> object:
    """Return the converted value of a single input, or its error messages."""
    result = check_inputs(declared(x=declaration), {"x": value})
    return [fault.message for fault in result.faults] or plain(result.values["x"])


@pytest.mark.parametrize(
    ("declaration", "value", "made"),
    [
        ({}, "any", "any"),
        ({}, "", ""),
        ({}, " kept ", " kept "),
        ({}, 3, "3"),
        ({}, Number("1.20"), "1.20"),
        ({}, Number("0x10"), "0x10"),
        ({}, True, "true"),
        ({"min_length": 2, "max_length": 3}, "äöü", "äöü"),
        ({"pattern": "b"}, "abc", "abc"),
        ({"options": ["a", "b"]}, "b", "b"),
        ({"enum": [1.5, True]}, "true", "true"),
        ({"type": "enum", "options": ["1", "2"]}, 2, "2"),
        ({"type": "choice", "options": ["a"]}, "a", "a"),
        ({"type": "integer"}, "3", 3),
        ({"type": "integer"}, " 3 ", 3),
        ({"type": "integer"}, "-3", -3),
        ({"type": "integer"}, "0x10", 16),
        ({"type": "integer"}, 3.0, 3),
        ({"type": "integer"}, "1e3", 1000),
        ({"type": "integer", "options": [1, 2]}, "2", 2),
        ({"type": "integer"}, "9" * 63, int("9" * 63)),
        ({"type": "number"}, "3", 3),
        ({"type": "number"}, "0.5", 0.5),
        ({"type": "number"}, 1e300, 1e300),
        ({"type": "number", "min": 0.1, "max": 0.1}, 0.1, 0.1),
        ({"type": "boolean"}, "true", True),
        ({"type": "boolean"}, "FALSE", False),
        ({"type": "boolean"}, False, False),
        ({"type": "list"}, "a, b,c", ["a", "b", "c"]),
        ({"type": "list"}, "a\nb\n", ["a", "b"]),
        ({"type": "list"}, "one", ["one"]),
        ({"type": "list"}, Number("3.10"), ["3.10"]),
        ({"type": "list"}, "", []),
        ({"type": "list"}, '["a, b", 2]', ["a, b", "2"]),
        ({"type": "list", "items": "integer"}, "1,2", [1, 2]),
        ({"type": "list", "items": "integer"}, "[1, 2.0]", [1, 2]),
        ({"type": "array", "items": {"type": "boolean"}}, ["true", False], [True, False]),
        ({"type": "list", "items": {"options": ["a", "b"]}}, ["b", "b"], ["b", "b"]),
    ],
    ids=count(),
)
def test_values_are_converted_to_the_type_of_the_input(
    declaration: dict[str, Any],
    value: object,
    made: object,
) -> None:
    found = checked(declaration, value)
    assert (found, type(found)) == (made, type(made))


@pytest.mark.parametrize(
    ("declaration", "value", "messages"),
    [
        ({}, ["a"], ["the input 'x' must be a string, not a list"]),
        ({}, {"a": 1}, ["the input 'x' must be a string, not a mapping"]),
        ({}, object, ["the input 'x' must be a string, not a type"]),
        ({}, "a\0b", ["the input 'x' contains a character that cannot be passed to a command"]),
        ({}, "\ud800", ["the input 'x' contains a character that cannot be passed to a command"]),
        ({}, float("nan"), ["the input 'x' must be a string, not the number nan"]),
        ({"min_length": 3}, "ab", ["the input 'x' must have at least 3 characters, not 2"]),
        ({"max_length": 1}, "ab", ["the input 'x' must have at most 1 character, not 2"]),
        ({"min_length": 2, "max_length": 2}, "a", ["the input 'x' must have 2 characters, not 1"]),
        (
            {"min_length": 2, "pattern": "^b"},
            "a",
            [
                "the input 'x' must have at least 2 characters, not 1",
                "the input 'x' must match ^b, which the string 'a' does not",
            ],
        ),
        (
            {"pattern": "^a$"},
            "a\n",
            ["the input 'x' must match ^a$, which the string 'a' with a space after it does not"],
        ),
        ({"options": ["a", "b"]}, "c", ["the input 'x' must be one of 'a', 'b', not the string 'c'"]),
        ({"options": ["a"]}, "", ["the input 'x' must be 'a', not an empty string"]),
        ({"type": "integer"}, "three", ["the input 'x' must be an integer, not the string 'three'"]),
        ({"type": "integer"}, "", ["the input 'x' must be an integer, not an empty string"]),
        ({"type": "integer"}, "007", ["the input 'x' must be an integer, not the string '007'"]),
        ({"type": "integer"}, 3.5, ["the input 'x' must be an integer, not the number 3.5"]),
        ({"type": "integer"}, True, ["the input 'x' must be an integer, not the boolean true"]),
        ({"type": "integer"}, "1e300", ["the input 'x' must be an integer, not the string '1e300'"]),
        ({"type": "integer"}, 10**5000, ["the input 'x' must be an integer, not the number of more than 63 digits"]),
        (
            {"type": "integer", "min": 1, "max": 9},
            10,
            [
                "the input 'x' must be an integer from 1 to 9, not the number 10",
            ],
        ),
        ({"type": "integer", "min": 1}, 0, ["the input 'x' must be an integer of at least 1, not the number 0"]),
        ({"type": "integer", "options": [1, 2]}, 3, ["the input 'x' must be one of '1', '2', not the number 3"]),
        (
            {"type": "number", "max": 0.5},
            "0.6",
            ["the input 'x' must be a number of at most 0.5, not the string '0.6'"],
        ),
        ({"type": "number"}, ".inf", ["the input 'x' must be a number, not the string '.inf'"]),
        ({"type": "number"}, float("inf"), ["the input 'x' must be a number, not the number inf"]),
        ({"type": "number"}, "1e999", ["the input 'x' must be a number, not the string '1e999'"]),
        ({"type": "boolean"}, "yes", ["the input 'x' must be true or false, not the string 'yes'"]),
        ({"type": "boolean"}, 1, ["the input 'x' must be true or false, not the number 1"]),
        ({"type": "list"}, 3, ["the input 'x' must be a list, not the number 3"]),
        ({"type": "list"}, "[1", ["the input 'x' must be a list, not the string '[1'"]),
        ({"type": "list"}, "[" * 60_000, [f"the input 'x' must be a list, not the string '{'[' * 39}…'"]),
        (
            {"type": "list"},
            [None, [1]],
            [
                "item 1 of the input 'x' must be a string, not nothing",
                "item 2 of the input 'x' must be a string, not a list",
            ],
        ),
        (
            {"type": "list", "items": "integer"},
            "1,b,c",
            [
                "item 2 of the input 'x' must be an integer, not the string 'b'",
                "item 3 of the input 'x' must be an integer, not the string 'c'",
            ],
        ),
        ({"type": "list", "min_items": 1}, [], ["the input 'x' must have at least 1 item, not 0"]),
        ({"type": "list", "max_items": 0}, "a", ["the input 'x' must have at most 0 items, not 1"]),
        ({"type": "list", "min_items": 1, "max_items": 2}, "a,b,c", ["the input 'x' must have 1 to 2 items, not 3"]),
        ({"type": "list"}, ["a"] * 1001, ["the input 'x' must have at most 1000 items, not 1001"]),
        ({"type": "list"}, ["a" * 40_000] * 2, ["the input 'x' has 80008 bytes; the limit is 65536 bytes"]),
        ({}, "a" * 65_537, ["the input 'x' has 65537 characters; the limit is 65536 bytes"]),
        ({}, "ä" * 40_000, ["the input 'x' has 80000 bytes; the limit is 65536 bytes"]),
    ],
    ids=count(),  # some values are too long for test IDs
)
def test_error_states_the_expected_and_the_actual_value(
    declaration: dict[str, Any], value: object, messages: list[str]
) -> None:
    assert checked(declaration, value) == messages


def test_all_input_errors_are_reported_together_with_positions() -> None:
    given = {"tag": "1", "replicas": "99", "share": True, "dry": "no", "hosts": ["a", "B", 3], "evn": "x"}
    findings = refused(DEPLOY, None, given)
    assert [(finding["path"], finding["line"], finding["code"]) for finding in findings] == [
        ("with.env", 5, "missing-input"),
        ("with.tag", 6, "wrong-input"),
        ("with.replicas", 7, "wrong-input"),
        ("with.share", 8, "wrong-input"),
        ("with.dry", 9, "wrong-input"),
        ("with.hosts[1]", 10, "wrong-input"),
        ("with.hosts[2]", 10, "wrong-input"),
        ("with.evn", 5, "unknown-input"),
    ]
    assert findings[0]["message"] == "the input 'env' is required"
    assert findings[0]["hint"] == "provide one of 'staging', 'production'"
    assert findings[-1]["hint"] == "did you mean 'env'?"
    assert all(finding["hint"] for finding in findings)


def test_defaults_are_applied_and_origins_are_recorded() -> None:
    step = only_step(DEPLOY, env="staging", replicas="3")
    assert step.script == "deploy staging v1 3 false a b"
    assert {one.name: (one.value, one.origin) for one in step.parameters} == {
        "env": ("staging", "given to the run"),
        "tag": ("v1", "default of the input"),
        "replicas": ("3", "given to the run"),
        "dry": ("false", "default of the input"),
        "hosts": ('["a", "b"]', "default of the input"),
    }


def test_value_and_its_string_form_give_the_same_plan() -> None:
    texts = {"env": "staging", "replicas": "3", "dry": "true", "hosts": "x, y"}
    assert plan_of(DEPLOY, None, texts) == plan_of(
        DEPLOY, None, {"env": "staging", "replicas": 3, "dry": True, "hosts": ["x", "y"]}
    )


@pytest.mark.parametrize(("given", "written"), [("1.50", "1.50"), (" .5 ", "0.5"), ("+3", "3"), ("0x10", "16")])
def test_numbers_keep_their_spelling_if_it_is_valid_json(given: str, written: str) -> None:
    inputs = "{n: {type: number}, l: {type: list, items: number}}"
    text = f"name: a\nimage: i\ninputs: {inputs}\n" + "run: echo {{ .n }} {{ .l | raw }}\n"
    assert only_step(text, n=given, l=given).script == f"echo {written} [{written}]"


def test_a_required_input_with_a_default_is_refused_unless_stored() -> None:
    text = "name: a\nimage: i\ninputs: {x: {required: true, default: y}}\nrun: echo {{ .x }}\n"
    assert [finding.code for finding in planned_as_stored(text).findings] == ["conflicting-keys"]
    assert [step.script for step in planned_as_stored(text).plan.tasks[0].steps()] == ["echo y"]
    assert (lint_pipeline(text, actions=None).parameters_needed, inputs_schema(text)["required"]) == ((), [])


@pytest.mark.parametrize("inputs", ["", "inputs: {x: {required: true}}\n"])
def test_unrepresentable_value_is_reported_once(inputs: str) -> None:
    text = f"name: a\nimage: i\n{inputs}run: echo {{{{ .x }}}}\n"
    assert [finding["code"] for finding in refused(text, None, {"x": 10**70})] == ["bad-parameter"]


def test_a_null_counts_as_not_given() -> None:
    assert only_step(DEPLOY, env="staging", tag=None, nothing=None).script == "deploy staging v1 2 false a b"
    assert [finding["code"] for finding in refused(DEPLOY, None, {"env": None})] == ["missing-input"]


def test_an_input_without_a_type_is_a_string() -> None:
    assert only_step("name: a\nimage: i\ninputs:\n  x:\nrun: echo {{ .x }}\n", x=3).script == "echo 3"


def test_an_empty_declaration_accepts_no_parameters() -> None:
    (finding,) = refused("name: a\nimage: i\ninputs: {}\nrun: x\n", None, {"y": 1})
    assert (finding["code"], finding["hint"]) == ("unknown-input", "the pipeline accepts no inputs: 'inputs' is empty")


def test_without_inputs_every_parameter_is_accepted() -> None:
    text = "name: a\nimage: i\nwith: {x: 1}\nrun: echo {{ .x }} {{ .y }}\n"
    for nothing in ("", "inputs: null\n"):
        assert only_step(text + nothing, x="2", y=[1]).script == "echo 2 [1]"


# --- together with `with` ----------------------------------------------------------------------------------------


def test_values_under_the_with_key_can_use_inputs_but_cannot_be_overridden() -> None:
    text = "name: a\nimage: i\ninputs: {env: {default: dev}}\nwith: {host: '{{ .env }}.example.org'}\n"
    text += "run: ping {{ .host }}\n"
    assert only_step(text).script == "ping dev.example.org"
    assert only_step(text, env="qa").script == "ping qa.example.org"
    (finding,) = refused(text, None, {"host": "x"})
    assert finding["message"] == "there is no input 'host'"
    assert finding["hint"] == ("the pipeline sets it; move it from 'with' to 'inputs' to let callers set it")


def test_a_name_in_both_inputs_and_with_is_an_error() -> None:
    (finding,) = refused("name: a\nimage: i\ninputs: {x: {default: 1}}\nwith: {x: 2}\nrun: x\n")
    assert (finding["code"], finding["line"], finding["path"]) == ("repeated-name", 4, "with.x")


def test_step_parameter_can_override_an_input() -> None:
    text = (
        "name: a\ninputs: {x: {default: '1'}}\nuses:\n  main:\n    - {image: i, run: 'echo {{ .x }}', with: {x: 2}}\n"
    )
    assert only_step(text).script == "echo 2"


def test_a_template_with_an_undeclared_name_is_reported() -> None:
    (finding,) = refused("name: a\nimage: i\ninputs: {repo: {default: r}}\nrun: echo {{ .rpeo }}\n")
    assert finding["message"] == "the parameter 'rpeo' has no value; the known parameters are 'repo'"
    assert (
        finding["hint"]
        == "did you mean 'repo'? otherwise declare 'rpeo' in 'inputs', or derive it from inputs in 'with'"
    )


def test_an_optional_input_without_a_value_needs_a_default_in_the_template() -> None:
    text = "name: a\nimage: i\ninputs: {x: {}}\nrun: echo {{ .x }}\n"
    (finding,) = refused(text)
    assert (finding["code"], finding["hint"]) == (
        "missing-parameter",
        "pass it to the run: --with x=…, or give the input a 'default', or make it 'required'",
    )
    assert only_step(text.replace(".x }}", ".x | default('none') }}")).script == "echo none"


# --- called from another pipeline --------------------------------------------------------------------------------

ACTIONS = {"Deploy": DEPLOY}
USE = "name: Use\nuses:\n  main:\n    - dep: Deploy\n      with: {env: staging%s}\n"


def test_parameters_of_a_dep_step_are_converted_to_the_input_types() -> None:
    step = only_step(USE % ", replicas: '3', dry: true, hosts: x", ACTIONS)
    assert step.script == "deploy staging v1 3 true x"
    assert {one.name: one.origin for one in step.parameters} == {
        "env": "with beside dep Deploy",
        "replicas": "with beside dep Deploy",
        "dry": "with beside dep Deploy",
        "hosts": "with beside dep Deploy",
        "tag": "default of the input of the action 'Deploy'",
    }


def test_errors_in_parameters_of_a_dep_step_have_their_positions() -> None:
    text = "name: Use\nuses:\n  main:\n    - dep: Deploy\n      with:\n        replicas: 99\n"
    text += "        hosts: [a, B]\n        tga: v2\n"
    findings = refused(text, ACTIONS)
    assert [(finding["path"], finding["line"], finding["code"]) for finding in findings] == [
        ("uses.main[0].with", 6, "missing-input"),
        ("uses.main[0].with.replicas", 6, "wrong-input"),
        ("uses.main[0].with.hosts[1]", 7, "wrong-input"),
        ("uses.main[0].with.tga", 8, "unknown-input"),
    ]
    assert all(finding["action"] is None for finding in findings)
    assert findings[1]["message"] == (
        "the input 'replicas' of the action 'Deploy' must be an integer from 1 to 10, not the number 99"
    )
    assert [finding["code"] for finding in refused("name: U\nuses: {main: [{dep: Deploy}]}\n", ACTIONS)] == [
        "missing-input"
    ]


def test_error_inside_an_action_names_the_action() -> None:
    actions = ACTIONS | {"Middle": USE % ", dry: maybe"}
    (finding,) = refused("name: Top\nuses: {main: [{dep: Middle}]}\n", actions)
    assert (finding["action"], finding["line"], finding["path"]) == ("Middle", 5, "uses.main[0].with.dry")


def test_rendered_values_are_checked_against_the_inputs_of_the_action() -> None:
    text = "name: Use\ninputs: {n: {type: integer, required: true}}\nuses:\n  main:\n    - dep: Deploy\n"
    text += "      with: {env: staging, replicas: '{{ .n }}'}\n"
    assert only_step(text, ACTIONS, n="4").script == "deploy staging v1 4 false a b"
    (finding,) = refused(text, ACTIONS, {"n": 40})
    assert finding["path"] == "uses.main[0].with.replicas"
    found = lint_pipeline(text, actions=library(ACTIONS))
    assert (found.findings, found.parameters_needed) == ((), ("n",))


# --- lint --------------------------------------------------------------------------------------------------------


def test_lint_lists_required_inputs_only() -> None:
    found = lint_pipeline(DEPLOY, actions=None)
    assert (found.findings, found.parameters_needed) == ((), ("env",))


def test_lint_reports_invalid_inputs_of_a_dep() -> None:
    found = lint_pipeline(USE % ", dry: maybe", actions=library(ACTIONS))
    assert [(finding.severity, finding.path) for finding in found.findings] == [("error", "uses.main[0].with.dry")]
    found = lint_pipeline(USE % ", tga: '{{ .later }}', dry: '{{ .later }}'", actions=library(ACTIONS))
    assert [(finding.code, finding.path) for finding in found.findings] == [("unknown-input", "uses.main[0].with.tga")]
    assert found.parameters_needed == ("later",)


def test_lint_warns_of_templates_with_undeclared_names() -> None:
    found = lint_pipeline("name: a\nimage: i\ninputs: {x: {}}\nrun: echo {{ .y }} {{ .x | q }}\n", actions=None)
    assert [(finding.severity, finding.code) for finding in found.findings] == [("warning", "missing-parameter")]


def test_values_are_not_checked_against_a_faulty_declaration() -> None:
    text = "name: a\nimage: i\ninputs: {x: {type: integer, default: many}, y: {}}\nrun: echo {{ .x }} {{ .y }}\n"
    assert [finding["path"] for finding in refused(text, None, {"z": 1})] == ["inputs.x.default"]


def test_a_template_in_a_default_is_refused_and_not_rendered_if_stored() -> None:
    result = planned_as_stored(
        "name: a\nimage: i\ninputs: {x: {default: '{{ .y }}'}, y: {}}\nrun: echo {{ .x }}\n", None, {"y": 1}
    )
    assert [finding.code for finding in result.findings] == ["literal-template"]
    (task,) = result.plan.tasks
    assert [step.script for step in task.steps()] == ["echo {{ .y }}"]


def test_parameters_of_schedules_are_checked_against_the_inputs() -> None:
    schedule = "schedule:\n  - '@daily'\n  - {cron: '@hourly', with: {replicas: %s, hosts: [a], dry: null}}\n"
    found = lint_pipeline(DEPLOY + schedule % "3", actions=None)
    assert (found.findings, found.parameters_needed) == ((), ("env",))
    found = lint_pipeline(DEPLOY + schedule % "30, tga: 1", actions=None)
    assert [(finding.path, finding.line) for finding in found.findings] == [
        ("schedule[1].with.replicas", 14),
        ("schedule[1].with.tga", 14),
    ]


# --- the pipeline dialect ----------------------------------------------------------------------------------------


def test_steps_of_pipeline_json_get_inputs_as_variables() -> None:
    text = json.dumps(
        {
            "name": "p",
            "inputs": {
                "n": {"type": "integer", "required": True},
                "level": {"enum": ["low", "high"], "default": "low"},
            },
            "pipelineTasks": [{"name": "t", "steps": [{"image": "a"}]}],
        }
    )
    step = only_step(text, n="3")
    assert [(one.name, one.value) for one in step.parameters] == [("level", "low"), ("n", "3")]
    assert [finding["path"] for finding in refused(text, None, {"level": "mid"})] == ["with.n", "with.level"]
    assert lint_pipeline(text, actions=None).parameters_needed == ("n",)


# --- limits ------------------------------------------------------------------------------------------------------


def test_the_total_size_of_values_is_limited() -> None:
    inputs = declared(**{f"x{number}": {} for number in range(5)})
    result = check_inputs(inputs, {f"x{number}": "a" * 60_000 for number in range(5)})
    assert [fault.message for fault in result.faults] == [
        "the inputs have 300000 characters in total; the limit is 262144"
    ]


def test_number_of_reported_errors_is_limited() -> None:
    text = json.dumps({"name": "a", "run": "x", "inputs": {f"x{number}": {"type": "int"} for number in range(100)}})
    with pytest.raises(PistageError) as caught:
        declared_inputs(text)
    assert len(caught.value.details["findings"]) == limits.FINDINGS_MAX  # type: ignore[arg-type]
    inputs = declared(x={"type": "list", "items": "integer"})
    assert len(check_inputs(inputs, {"x": ["a"] * 1000}).faults) == limits.FINDINGS_MAX
    assert len(check_inputs(inputs, {str(number): 1 for number in range(10_000)}).faults) == limits.FINDINGS_MAX


def test_pattern_matching_counts_against_the_planning_budget() -> None:
    """Many uses of an action with a long string each are rejected instead of being matched for minutes."""
    actions = {"P": "name: P\nimage: i\ninputs: {x: {pattern: '^(a|b)*$'}}\nrun: x\n"}
    steps = "".join(f"    - {{dep: P, with: {{x: {'ab' * 25_000}}}}}\n" for _ in range(20))
    top = "".join("    - {dep: Q}\n" for _ in range(20))
    findings = refused(f"name: a\nuses:\n  main:\n{top}", actions | {"Q": f"name: Q\nuses:\n  main:\n{steps}"})
    assert {finding["code"] for finding in findings} == {"inputs-too-large"}


# --- JSON Schema ---------------------------------------------------------------------------------------------------


def test_the_schema_has_everything_that_a_form_needs() -> None:
    schema = inputs_schema(DEPLOY + "description: brings it there\n")
    assert schema == {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "title": "Deploy",
        "description": "brings it there",
        "type": "object",
        "properties": {
            "env": {"description": "where to", "type": "string", "enum": ["staging", "production"]},
            "tag": {"type": "string", "pattern": "^v[0-9]+(\\.[0-9]+)*$", "default": "v1"},
            "replicas": {"type": "integer", "minimum": 1, "maximum": 10, "default": 2},
            "share": {"type": "number", "minimum": 0, "maximum": 1},
            "dry": {"type": "boolean", "default": False},
            "hosts": {
                "type": "array",
                "items": {"type": "string", "pattern": "^[a-z]+$"},
                "maxItems": 3,
                "default": ["a", "b"],
            },
        },
        "required": ["env"],
        "additionalProperties": False,
    }
    assert list(schema["properties"]) == ["env", "tag", "replicas", "share", "dry", "hosts"]  # type: ignore[call-overload]


def test_schema_without_inputs_allows_any_object() -> None:
    assert inputs_schema("name: a\nrun: x\nwith: {y: 1}\n") == {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "title": "a",
        "type": "object",
        "additionalProperties": True,
    }


def test_a_faulty_declaration_has_no_schema() -> None:
    with pytest.raises(PistageError) as caught:
        inputs_schema("name: a\nrun: x\ninputs: {x: {type: integer, default: many}}\n")
    assert caught.value.code is Code.INVALID


# --- long names and values ---------------------------------------------------------------------------------------


def test_messages_stay_short_for_long_names_and_values() -> None:
    long = "x" * 190
    result = check_inputs(declared(**{long: {"options": ["y" * 60_000], "pattern": "y" * 900}}), {long: "z" * 60_000})
    assert result.faults and all(len(fault.message) < 400 for fault in result.faults)
    assert not any(re.search(r"[\n\x00]", fault.message) for fault in result.faults)
