"""Tests of parsing a pipeline file's `approve` key, which makes a task wait for a manual approval.

They cover YAML, the JSON file format, actions (reusable pipelines), and the inputs that an approver fills in. A stored
file is one that the server accepted earlier.
"""

import json

import pytest

from pistage.core import limits
from pistage.core.commands import SubmitRun, versions
from pistage.core.definition import lint_pipeline
from pistage.core.definition.readers.approvals import checked_inputs, declared_inputs
from pistage.core.field_versions import without_rules
from pistage.core.notices import End, Notify
from pistage.core.plans.approvals import Approval
from pistage.core.plans.runtime_expressions import LateKind
from pistage.errors import PistageError
from tests.support.core.definition.documents import only_task, plan_of, planned, refused
from tests.support.paths import ROOT

ONE = "name: a\nimage: i\nrun: x\n"
DEPLOY = {"Deploy": "name: Deploy\nimage: i\nrun: x\napprove: {by: role:admin, message: 'To {{ .to }}?'}\n"}
CALLER = "name: a\nuses:\n  main:\n    steps: [{dep: Deploy, with: {to: prod}}]\n"
GATED = "name: a\nimage: i\nuses:\n  gate: {run: x, approve: true}\n  deploy: {needs: gate, run: y}\n"


def codes(text: str, actions: dict[str, str] | None = None) -> list[object]:
    return [finding["code"] for finding in refused(text, actions) if finding["severity"] == "error"]


def test_true_uses_the_defaults_and_false_disables_approval() -> None:
    assert only_task(ONE + "approve: true").approval == Approval(timeout_s=7 * 86_400)
    assert only_task(ONE + "approve: false").approval is None


def test_yaml_and_pipeline_json_accept_every_approval_key() -> None:
    said = {"by": ["ada", "role:admin", "group:Site Ops"], "self": True, "message": "Go?", "timeout": "30d"}
    task = {"name": "t", "steps": [{"image": "i"}], "approve": said}
    expected = Approval(by=tuple(said["by"]), allows_self=True, message="Go?", timeout_s=30 * 86_400)
    assert only_task(f"{ONE}approve: {json.dumps(said)}").approval == expected
    assert only_task(json.dumps({"name": "a", "pipelineTasks": [task]})).approval == expected


@pytest.mark.parametrize(
    ("approve", "code"),
    [
        ("ada", "wrong-kind"),
        ("{by: []}", "bad-approver"),
        ("{by: }", "bad-approver"),
        ("{by: 'role:viewer'}", "wrong-kind"),
        ("{by: 'group:'}", "wrong-kind"),
        ("{by: cluster}", "wrong-kind"),
        ("{by: '{{ .who }}'}", "wrong-kind"),
        ("{self: '{{ .who }}'}", "wrong-kind"),
        ("{reviewers: [ada]}", "unknown-key"),
        ("{whoever: [ada]}", "unknown-key"),
        ("{timeout: 91d}", "wrong-kind"),
        ("{inputs: {a-b: }}", "bad-name"),
        ("{inputs: {a: {secret: true}}}", "secret-value"),
    ],
)
def test_invalid_approval_is_an_error_even_in_a_stored_file(approve: str, code: str) -> None:
    found = lint_pipeline(f"{ONE}approve: {approve}\n", actions=None, is_stored=True).errors
    assert [finding.code for finding in found] == [code]


@pytest.mark.parametrize("text", ["approve: true\nuses: {g: [{run: x}]}", "uses: {g: [{run: x, approve: true}]}"])
def test_misplaced_approve_is_an_error_even_in_a_stored_file(text: str) -> None:
    found = lint_pipeline(f"name: a\nimage: i\n{text}\n", actions=None, is_stored=True).errors
    assert [finding.code for finding in found] == ["misplaced-key"]


def test_the_task_that_uses_an_action_waits_for_its_approval() -> None:
    expected = Approval(by=("role:admin",), message="To prod?")
    assert only_task(CALLER, DEPLOY).approval == expected
    assert only_task(CALLER + "    approve: false\n", DEPLOY).approval == expected
    assert codes(CALLER + "    approve: {self: true}\n", DEPLOY) == ["two-approvals"]
    through = DEPLOY | {"Outer": CALLER.replace("name: a", "name: Outer")}
    assert only_task("name: a\ndep: Outer\n", through).approval == expected


def test_skipped_action_needs_no_approval() -> None:
    text = "name: a\nimage: i\nuses: {main: [{run: x}, {dep: Deploy, when: false, with: {to: prod}}]}\n"
    assert only_task(text, DEPLOY).approval is None


def test_start_node_cannot_bypass_an_approval() -> None:
    assert planned(GATED, start_node="gate").plan.tasks[0].approval is not None
    with pytest.raises(PistageError, match="would skip the approval of 'gate'"):
        planned(GATED, start_node="deploy")


def test_message_may_use_outputs_but_not_matrix_values_or_secrets() -> None:
    text = (ROOT / "docs/guides/approvals.md").read_text(encoding="utf-8").split("```yaml\n")[1].split("```")[0]
    made = planned(text)
    assert made.findings == ()
    assert [one.kind for one in made.plan.task_of("deploy").late] == [LateKind.MESSAGE]
    legs = "name: a\nimage: i\nuses: {g: {run: x, matrix: {n: [1]}, approve: {message: '{{ .matrix.n }}'}}}\n"
    assert codes(legs) == ["late-value"]
    secret = ONE + "with: {key: {from_secret: key}}\napprove: {message: '{{ .key }}'}\n"
    assert codes(secret) == ["secret-value"]


def test_number_of_approvals_per_run_is_limited() -> None:
    groups = "".join(f"  g{n}: {{run: x, approve: true}}\n" for n in range(limits.APPROVALS_OF_RUN_MAX + 1))
    assert codes(f"name: a\nimage: i\nuses:\n{groups}") == ["plan-too-large"]


@pytest.mark.parametrize("key", ["approve: true", "notify: {to: chat, on: approval}"])
def test_approvals_are_rejected_with_older_masters(key: str) -> None:
    command = SubmitRun(run_id="r", project="default", owner="o", plan=without_rules(plan_of(ONE + key)), source="")
    assert versions.version_of(command) == 4
    assert [one.code for one in lint_pipeline(ONE + key, actions=None, knows_approvals=False).errors] == ["not-yet"]


def test_approval_notifications_must_be_requested_explicitly() -> None:
    notify = "notify: [{to: a, on: [approval, failed]}, {to: b, on: always}]"
    asking, always = plan_of(ONE + notify).notify
    assert asking == Notify(to="a", on=(End.FAILED,), on_approval=True)
    assert not always.on_approval


def test_inputs_are_validated_and_converted_to_strings() -> None:
    inputs = "{n: {type: integer, max: 5, required: true}, dry: {type: boolean, default: true}, note: }"
    approval = only_task(f"{ONE}approve: {{inputs: {inputs}}}").approval
    assert approval is not None
    declared = declared_inputs(approval.inputs)
    assert checked_inputs(declared, {"n": "3"}, 100) == {"n": "3", "dry": "true", "note": ""}
    assert checked_inputs(declared, {"n": 3, "note": "{{ .n }}"}, 100)["note"] == "{{ .n }}"
    wrong = {"is required": {}, "at most 5": {"n": 6}, "no input 'm'": {"n": 1, "m": 1}}
    for message, given in (wrong | {"the limit for this task is 100": {"n": 1, "note": "x" * 100}}).items():
        with pytest.raises(PistageError, match=message):
            checked_inputs(declared, given, 100)
