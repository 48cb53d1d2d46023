"""Tests of reusable workflows, which `pistage import` converts to `call` and to files of their own."""

from typing import Any

import pytest

from pistage.core.values.nodes import text_values
from pistage.importers.conversion import read_foreign
from tests.support.core.definition.commits import of_tag
from tests.support.importers.imports import all_converted, converted, jobs, said, started

CALLED, INNER = ".github/workflows/x.yml", ".github/workflows/y.yml"
CALL = f"uses: ./{CALLED}"
TAKES_V = "on: {workflow_call: {inputs: {v: {type: string}}}}"
EACH = f"{CALL}, strategy: {{matrix: {{v: [VALUES]}}}}, with: {{v: '${{{{ matrix.v }}}}'}}"


def written(text: str, files: dict[str, str]) -> dict[str, Any]:
    """Return the content of each file by its name. That of the caller is empty."""
    assert said(text, files=files) == ""
    return {one.name: text_values(read_foreign(one.text)) for one in all_converted(text, files, "own")}


def optional(**names: str) -> dict[str, dict[str, str]]:
    return {variable: {"name": name, "optional": "true"} for variable, name in names.items()}


def test_callers_share_a_file_with_typed_parameters() -> None:
    top = "on: {push: , workflow_call: {inputs: {n: {type: number, default: 2}, a-b: {type: boolean}, git: }}}"
    files = {CALLED: jobs(top, x="steps: [{run: 'x ${{ inputs.n }} ${{ inputs.git }}'}]", y="if: inputs.a-b")}
    text = jobs(a=CALL, b=f"{CALL}, with: {{n: 3, A-B: true, git: x}}")
    caller, called = written(text, files).values()
    assert caller["tasks"]["b"] == {"call": "./lib/x.yaml", "with": {"n": "3", "a_b": "true", "_git": "x"}}
    assert "on" not in called and called["inputs"]["n"] == {"type": "number", "default": "2"}
    assert started(text, files=files) == "a/x b/x b/y"


def test_callers_that_pass_different_secrets_get_different_files() -> None:
    env = "{KEY: '${{ secrets.key }}', OTHER: '${{ secrets.other }}'}"
    files = {CALLED: jobs("on: workflow_call", x=f"steps: [{{run: x, env: {env}}}]")}
    made = written(jobs(a=f"{CALL}, secrets: {{key: '${{{{ secrets.OWN }}}}'}}", b=f"{CALL}, secrets: inherit"), files)
    assert [one["call"] for one in made[""]["tasks"].values()] == ["./lib/x.yaml", "./lib/x-2.yaml"]
    assert made["lib/x"]["tasks"]["x"]["steps"] == [{"env": {"OTHER": ""}, "secrets": optional(KEY="own"), "run": "x"}]
    assert made["lib/x-2"]["tasks"]["x"]["steps"][0]["secrets"] == optional(KEY="key", OTHER="other")


def test_secrets_that_were_not_passed_reach_no_called_job() -> None:
    step = "steps: [{run: x, env: {A: '${{ secrets.a }}', B: '${{ secrets.b }}'}}]"
    files = {
        CALLED: jobs("on: workflow_call", x=step, y=f"environment: e, {step}", z=f"uses: ./{INNER}, secrets: inherit"),
        INNER: jobs("on: workflow_call", x=step),
    }
    made = written(jobs(a=f"{CALL}, secrets: {{a: '${{{{ secrets.own }}}}'}}"), files)
    x, y, z = made["lib/x"]["tasks"].values()
    assert z == {"call": "./y.yaml"} and y["steps"][0]["secrets"] == {"A": "own"}
    assert x["steps"][0]["secrets"] == made["lib/y"]["tasks"]["x"]["steps"][0]["secrets"] == optional(A="own")


def test_called_file_has_the_permissions_name_and_events_of_its_caller() -> None:
    step = "{run: x, env: {T: '${{ github.token }}', W: '${{ github.workflow }}'}}"
    files = {CALLED: jobs("name: Inner\non: workflow_call", x=f"if: github.event_name == 'release', steps: [{step}]")}
    task = written(jobs("name: Outer\non: release\npermissions: {issues: write}", a=CALL), files)["lib/x"]["tasks"]["x"]
    assert task["steps"][0]["provider_token"]["permissions"] == {"issues": "write"}
    assert (task["when"], task["steps"][0]["env"]) == (".git.event == 'tag'", {"W": "Outer"})


def test_matrix_calls_a_workflow_once_for_each_value() -> None:
    files = {CALLED: jobs(TAKES_V, x="", y="needs: x, if: inputs.v == 'new'")}
    text = jobs(a=EACH.replace("VALUES", "old, new"), b="needs: a")
    assert written(text, files)[""]["tasks"]["a"]["fail_fast"] == "true"
    assert started(text, files=files) == "a:new/x a:new/y a:old/x b"
    assert "b" not in started(text, "a:old/x", files)


def test_input_that_a_parameter_cannot_express_is_written_into_the_file() -> None:
    files = {CALLED: f"{TAKES_V}\njobs: {{x: {{runs-on: '${{{{ inputs.v }}}}', steps: [{{run: x}}]}}}}"}
    text = jobs(a=EACH.replace("VALUES", "ubuntu-latest, windows-latest"), b="needs: a")
    assert started(text, files=files) == "a-ubuntu-latest/x a-windows-latest/x b"
    assert started(jobs(a=EACH.replace("VALUES", "ubuntu-latest, windows-latest")), files=files) == "a-ubuntu-latest/x"


def test_input_with_shell_syntax_is_pasted() -> None:
    files = {CALLED: jobs(TAKES_V, x="steps: [{run: 'x ${{ inputs.v }}'}]")}
    made = written(jobs(a=EACH.replace("VALUES", "'*.c', $HOME")), files)
    assert [made[name]["tasks"]["x"]["steps"][-1]["run"] for name in ("lib/x", "lib/x-2")] == ["x *.c", "x $HOME"]


def test_job_after_a_call_whose_jobs_are_all_skipped_is_skipped() -> None:
    files, text = {CALLED: jobs("on: workflow_call", x="if: github.ref_type == 'tag'")}, jobs(a=CALL, b="needs: a")
    assert (started(text, files=files), started(text, files=files, **of_tag("v1"))) == ("", "a/x b")


@pytest.mark.parametrize(
    ("keys", "called", "todo"),
    [
        ("", jobs(a=CALL), "calls itself"),
        (", with: {w: 1}", jobs(TAKES_V, x=""), "has no input 'w'"),
        (", secrets: {a: '${{ secrets[matrix.a] }}'}", jobs(TAKES_V, x=""), "name each secret"),
        ("", jobs("on: workflow_call\nconcurrency: x", x=""), "write 'concurrency'"),
        ("", jobs("on: workflow_call", x="steps: [{uses: actions/download-artifact@v4}]"), "must name artifacts"),
    ],
)
def test_what_a_call_cannot_express_is_a_todo(keys: str, called: str, todo: str) -> None:
    assert todo in said(jobs(a=CALL + keys), files={CALLED: called})


def test_output_that_the_caller_cannot_see_is_a_todo_where_it_is_read() -> None:
    top = "on: {workflow_call: {inputs: {v: {type: string}}, outputs: {o: {value: '${{ inputs.v }}'}}}}"
    files = {CALLED: jobs(top, x="")}
    assert said(jobs(a=CALL, b="needs: a"), files=files) == ""
    assert "needs.a.outputs.o has no value" in said(jobs(a=CALL, b="needs: a, if: needs.a.outputs.o"), files=files)


def test_housekeeping_of_a_called_workflow_is_dropped_unless_a_job_needs_the_call() -> None:
    files = {CALLED: jobs("on: workflow_call", x="steps: [{uses: actions/labeler@v5}]")}
    assert started(jobs(a=CALL, b=""), files=files) == "b"
    assert "actions/labeler" in said(jobs(a=CALL, b="needs: a"), files=files)


def test_workflow_that_only_lints_workflow_files_is_dropped() -> None:
    text = jobs(a="steps: [{uses: actions/checkout@v4}, {uses: raven-actions/actionlint@v2}]")
    assert (converted(text).text, said(text)) == ("", "") and "none of its steps remains" in said(text, "dropped")


def test_computed_secret_name_is_a_todo_unless_all_secrets_are_passed() -> None:
    files = {
        CALLED: jobs("on: workflow_call", x="""steps: [{run: x, env: {A: "${{ secrets[format('{0}', 'a')] }}"}}]""")
    }
    assert "computes the name of a secret" in said(jobs(a=f"{CALL}, secrets: {{a: b}}"), files=files)


def test_required_input_can_name_an_environment_and_similar_names_stay_apart() -> None:
    top = "on: {workflow_call: {inputs: {a-b: {required: true}, a_b: }}}"
    files = {CALLED: jobs(top, x="environment: '${{ inputs.a-b }}'")}
    text = jobs(a=f"{CALL}, with: {{a-b: staging, a_b: other}}")
    assert written(text, files)[""]["tasks"]["a"]["with"] == {"a_b": "staging", "a_b_": "other"}
    assert not [one for file in all_converted(text, files) for one in file.remarks if one.kind == "todo"]


def test_the_word_secrets_in_a_name_is_no_computed_secret() -> None:
    files = {CALLED: jobs("on: workflow_call", x="name: Test (no secrets)")}
    assert said(jobs(a=CALL), files=files) == ""
