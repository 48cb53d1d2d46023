"""Tests of which steps get `pipefail`, and which pipes are rejected."""

import yaml

from pistage.core.definition import build_plan
from pistage.core.field_versions import without_rules
from pistage.core.plans.pipes import pipes_of
from pistage.predefined import predefined_actions
from pistage.value import replace
from tests.support.cases import each
from tests.support.core.definition.documents import library, only_step, refused

HEAD = "name: a\nimage: i\n"
CONDITION = "if a | grep -q x; then b; fi"


@each(
    ("keys", "has_pipefail"),
    [
        ("run: a || b", False),
        ("run: a | b", True),
        ("run: a | b\nshell: sh", True),
        ("run: a | b\nshell: ksh", True),
        ("run: a | b\nshell: bash", False),
        ("run: a\nshell: bash -x", True),
        ("run: a | b\ncompat: gitlab", True),
        ("run: a | b\ncompat: github\nshell: bash -x", False),
        ("tasks: {a: [{run: a, on: {failed: a | b}}]}", True),
    ],
)
def test_only_a_step_whose_result_can_change_needs_an_upgraded_agent(keys: str, has_pipefail: bool) -> None:
    step = only_step(HEAD + keys)
    assert step.has_pipefail == has_pipefail
    assert without_rules(step) == replace(step, has_pipefail=False)


@each(
    "keys",
    [f"run: {CONDITION}", f"run: {CONDITION}\nshell: bash", f"tasks: {{a: [{{run: a, on: {{failed: {CONDITION}}}}}]}}"],
)
def test_early_reader_in_a_condition_is_an_error_with_its_repair(keys: str) -> None:
    [finding] = refused(HEAD + keys)
    assert (finding["code"], "grep PATTERN >/dev/null" in str(finding["hint"])) == ("early-reader", True)
    only_step(HEAD + keys.replace("grep -q x", "grep x >/dev/null"))


@each("key", ["shell: sh +o pipefail", "compat: github", "compat: gitlab"])
def test_early_reader_is_accepted_where_the_step_keeps_other_rules(key: str) -> None:
    assert only_step(f"{HEAD}run: {CONDITION}\n{key}").script == CONDITION


def test_stored_step_with_an_early_reader_keeps_its_branch() -> None:
    planned = build_plan(f"{HEAD}run: {CONDITION}", actions=library({}), is_stored=True)
    assert [one.code for one in planned.findings] == ["early-reader"]
    assert planned.plan == without_rules(planned.plan)


def test_no_predefined_action_has_an_early_reader_in_a_condition() -> None:
    def scripts(node: object) -> list[str]:
        if isinstance(node, dict):
            return [node["run"]] if isinstance(node.get("run"), str) else scripts(list(node.values()))
        return [script for one in node for script in scripts(one)] if isinstance(node, list) else []

    found = [pipes_of(script) for text in predefined_actions().values() for script in scripts(yaml.safe_load(text))]
    assert sum(one.has_pipe for one in found) > 10
    assert [one.in_condition for one in found if one.in_condition] == []
