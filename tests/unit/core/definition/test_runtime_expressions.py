"""Tests of task outputs and of runtime expressions, the templates that read them during a run.

They cover `lint`, planning (expanding the pipeline file before the run) and evaluation. The `dep` key calls an action,
which is a reusable pipeline.
"""

import json
from collections.abc import Mapping

import pytest

from pistage.core.codec import from_json, to_json
from pistage.core.definition import lint_pipeline
from pistage.core.definition.planner.runtime_expressions import NeededTask, ResolutionError, ResolvedTask, resolve_task
from pistage.core.definition.readers.outputs import values_in
from pistage.core.definition.templates.runtime_expressions import paths_read_by
from pistage.core.model import State
from pistage.core.plans.env_vars import environment_of
from pistage.core.plans.plan import Constraint, Plan, Step, Task
from pistage.core.plans.resolved_tasks import with_runtime_values
from pistage.core.plans.shared_parameters import with_shared_parameters
from tests.support.core.definition.documents import plan_of, refused

BUILD = """
name: a
image: i
with: {tag: v1, count: 1.20}
uses:
  build:
    outputs: {version: , rows: {type: integer}, names: {type: list, default: [x]}}
    steps: [{run: x}]
  use:
    needs: [build]
    steps: [{run: x}]
"""

VERSION = "{{ .needs.build.outputs.version }}"


def document(use: Mapping[str, object]) -> str:
    """Return a pipeline file in which the task `use` has the given keys and needs `build`."""
    return BUILD.rsplit("    steps:", 1)[0] + "".join(f"    {key}: {json.dumps(value)}\n" for key, value in use.items())


def use_of(**keys: object) -> Task:
    return plan_of(document({"steps": [{"run": "x"}]} | keys)).task_of("use")


def known(task: Task, state: State = State.SUCCEEDED, **outputs: object) -> ResolvedTask:
    """Resolve `task` after `build` has produced the given outputs."""
    declared = plan_of(BUILD).task_of("build").outputs
    return resolve_task(task, [NeededTask(name="build", state=state, declared=declared, outputs=json.dumps(outputs))])


def step_with(task: Task, **outputs: object) -> Step:
    """Return the first step of `task` with its runtime expressions evaluated."""
    return next(iter(with_shared_parameters(with_runtime_values(task, known(task, **outputs).values)).steps()))


def test_plan_keeps_a_runtime_expression_unevaluated_until_its_value_is_known() -> None:
    task = use_of(env={"REF": "{{ .tag }}-{{ .needs.build.outputs.version }}", "PLAIN": "p"})
    assert next(iter(task.steps())).env == {"REF": "{{ .tag }}-{{ .needs.build.outputs.version }}", "PLAIN": "p"}
    assert step_with(task, version="2").env == {"REF": "v1-2", "PLAIN": "p"}
    plan = plan_of(BUILD)
    assert from_json(Plan, to_json(Plan, plan)) == plan


def test_values_reach_steps_as_images_variables_parameters_and_labels() -> None:
    task = use_of(
        image="app:{{ .needs.build.outputs.version }}",
        agent={"zone": "{{ .needs.build.outputs.version }}"},
        steps=[{"run": "x", "with": {"p": "{{ .needs.build.outputs.names | join('+') }}"}}],
    )
    made = known(task, version="1.20", names=["a", "b c"])
    assert made.constraints == (Constraint(key="zone", operator="in", values=("1.20",)),)
    filled = with_runtime_values(task, made.values)
    assert filled.contexts[0].image == "app:1.20" and filled.late == ()
    assert environment_of(next(iter(filled.steps())))["PISTAGE_PARAM_P"] == "a+b c"


def test_a_value_is_never_rendered_again() -> None:
    text = "{{ .tag }} $(id) {% if .x %}"
    task = use_of(env={"A": "{{ .needs.build.outputs.version }}"})
    assert step_with(task, version=text).env["A"] == text
    given = plan_of(
        document({"steps": [{"run": "x"}], "env": {"A": "{{ .tag }}{{ .needs.build.outputs.version }}"}}),
        parameters={"tag": "{{ .needs.build.outputs.rows }}"},
    )
    assert step_with(given.task_of("use"), version="1").env["A"] == "{{ .needs.build.outputs.rows }}1"


def test_action_parameter_may_be_a_runtime_expression() -> None:
    actions = {"B": "name: B\nimage: i\nenv: {X: 'x{{ .ref }}'}\nrun: echo $PISTAGE_PARAM_REF\nwith: {ref: ''}\n"}
    text = document({"steps": [{"dep": "B", "with": {"ref": "{{ .needs.build.outputs.version }}"}}]})
    step = step_with(plan_of(text, actions).task_of("use"), version="7")
    assert (step.env["X"], environment_of(step)["PISTAGE_PARAM_REF"]) == ("x7", "7")
    script = {"B": actions["B"].replace("$PISTAGE_PARAM_REF", "{{ .ref }}")}
    [finding] = refused(text, script)
    assert (finding["code"], finding["action"]) == ("late-value", "B")


def test_task_condition_is_evaluated_when_the_task_could_start() -> None:
    task = use_of(when=".needs.build.outputs.rows > 2 and .count == 1.2")
    assert known(task, rows=3) == ResolvedTask(values=("",))
    reason = "its condition is false: .needs.build.outputs.rows > 2 and .count == 1.2"
    assert known(task, rows=2) == ResolvedTask(skip_reason=reason)


def test_the_condition_of_a_step_skips_that_step() -> None:
    task = use_of(steps=[{"run": "x", "when": "{{ .needs.build.outputs.rows == 1 }}"}])
    assert step_with(task, rows=1).skip_reason is None
    assert step_with(task, rows=2).skip_reason == "its condition is false: .needs.build.outputs.rows == 1"


def test_runtime_condition_with_a_trailing_newline_can_be_false() -> None:
    assert known(use_of(when="{{ .needs.build.outputs.rows > 2 }}\n"), rows=2).skip_reason is not None


def test_missing_output_uses_its_default_or_fails_the_dependent() -> None:
    assert step_with(use_of(env={"A": "{{ .needs.build.outputs.names | first }}"})).env["A"] == "x"
    assert step_with(use_of(env={"A": "{{ .needs.build.outputs.rows | default('none') }}"})).env["A"] == "none"
    with pytest.raises(ResolutionError, match=r"'needs.build.outputs.rows' has no value; 'build' ended skipped"):
        known(use_of(env={"A": "{{ .needs.build.outputs.rows }}"}), State.SKIPPED)


@pytest.mark.parametrize(
    ("keys", "version"),
    [
        ({"image": VERSION}, "a b"),
        ({"image": VERSION}, ""),
        ({"agent": {"zone": VERSION}}, "a,b"),
        ({"agent": VERSION}, "="),
    ],
)
def test_invalid_image_or_label_from_an_output_fails_the_task(keys: dict[str, object], version: str) -> None:
    with pytest.raises(ResolutionError, match="is not a valid"):
        known(use_of(**keys), version=version)


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"steps": [{"run": "echo {{ .needs.build.outputs.version }}"}]}, "too late for this key"),
        ({"workdir": "{{ .needs.build.outputs.version }}"}, "too late for this key"),
        ({"env": {"A": "{{ .needs.build.outputs.versions }}"}}, "declares no output 'versions'"),
        ({"env": {"A": "{{ .needs.other.outputs.version }}"}}, "does not list 'other'"),
        ({"env": {"A": "{{ .needs.build }}"}}, "does not name an output"),
        ({"env": {"A": "{{ .needs.other.state }}"}}, "does not list 'other'"),
        ({"when": ["success", "failure"]}, "when must be"),
        ({"when": [".tag == 'v1'", "always"]}, "when must be"),
        ({"env": {"A": "{{ .needs.build.outputs.version }}{{ .nowhere }}"}}, "'nowhere' has no value"),
    ],
)
def test_unresolvable_or_misplaced_runtime_expression_is_rejected(keys: dict[str, object], message: str) -> None:
    findings = refused(document({"steps": [{"run": "x"}]} | keys), {"B": "name: B\nimage: i\nrun: x\n"})
    assert message in str(findings[0]["message"])
    assert len(findings) == 1


def test_task_combines_a_keyword_with_a_condition_on_the_state_of_a_dependency() -> None:
    task = use_of(when=["always", ".needs.build.state == 'failed'"])
    assert task.when == "always"
    assert known(task, State.FAILED).skip_reason is None
    assert "its condition is false" in str(known(task, State.SKIPPED).skip_reason)
    assert use_of(when=["failure", ".tag == 'v2'"]).skip_reason is not None


def test_outputs_can_be_used_only_inside_tasks() -> None:
    [finding] = refused("env: {A: '{{ .needs.build.outputs.version }}'}\n" + BUILD)
    assert "only in a task" in str(finding["message"])


def test_parameter_called_needs_keeps_its_meaning_with_a_warning() -> None:
    text = "name: a\nimage: i\nwith: {needs: {build: x}}\nrun: echo {{ .needs.build }}\n"
    assert next(iter(plan_of(text).tasks[0].steps())).script == "echo x"
    [finding] = lint_pipeline(text, actions=None).findings
    assert (finding.severity, finding.code) == ("warning", "hidden-name")


def test_pipeline_json_renders_only_runtime_expressions() -> None:
    step = {"image": "i", "environment": {"A": "{{ .needs.build.outputs.version }}", "B": "{{ .tag }}"}}
    tasks = [
        {"name": "build", "outputs": ["version"], "steps": [{"image": "i"}]},
        {"name": "use", "dependencies": ["build"], "steps": [step]},
    ]
    text = json.dumps({"name": "a", "pipelineTasks": tasks})
    assert step_with(plan_of(text).task_of("use"), version="2").env == {"A": "2", "B": "{{ .tag }}"}
    plain = plan_of(text.replace('"outputs": ["version"], ', "")).task_of("use")
    assert plain.late == () and next(iter(plain.steps())).env["A"] == "{{ .needs.build.outputs.version }}"


def test_runtime_condition_on_dep_skips_all_steps_of_the_action() -> None:
    steps = "[{image: i, run: x}, {run: y, when: .go}]"
    actions = {"B": f"name: B\nwith: {{go: true}}\nwhen: .go != 'never'\nuses: {{main: {{steps: {steps}}}}}\n"}
    beside = {"dep": "B", "when": ".needs.build.outputs.rows > 1", "with": {"go": VERSION}}
    task = plan_of(document({"steps": [beside, {"run": "z"}]}), actions).task_of("use")
    for outputs, reasons in (
        ({"rows": 2, "version": "1"}, [None, None, None]),
        ({"rows": 1, "version": "1"}, ["its condition is false: .needs.build.outputs.rows > 1"] * 2 + [None]),
        ({"rows": 2, "version": ""}, [None, "its condition is false: .go", None]),
        ({"rows": 2, "version": "never"}, ["its condition is false: .go != 'never'"] * 2 + [None]),
    ):
        made = with_runtime_values(task, known(task, **outputs).values)
        assert [step.skip_reason for step in made.steps()] == reasons


def test_colocated_tasks_must_use_the_same_runtime_labels() -> None:
    agent = {"agent": "zone={{ .needs.build.outputs.version }}"}
    shared = {"image": "i", "volumes": ["data:/data"], "steps": [{"run": "x"}]}
    also = f"  also: {json.dumps(shared | agent | {'needs': ['build']})}\n"
    text = document(shared | agent) + also
    plan = plan_of(text)
    assert plan.task_of("use").gang == plan.task_of("also").gang is not None
    for wrong, message in (
        (text.replace("zone", "rack", 1), "'also' shares volumes or networks with tasks that select their agent"),
        (
            document(shared | {"agent": "zone={{ .matrix.z }}", "matrix": {"z": ["a", "b"]}}),
            "the matrix jobs of 'use' share",
        ),
    ):
        [finding] = refused(wrong)
        assert message in str(finding["message"])


@pytest.mark.parametrize(
    ("declaration", "message"),
    [
        ("[a-b]", "is not a valid output name"),
        ("{a: {required: true}}", "'required' has no effect for the output 'a'"),
        ("{a: {type: integer, default: x}}", "outputs.a.default must be an integer"),
        ("{a: {type: text}}", "outputs.a.type must be"),
        ("5", "outputs must be a list of names, or a mapping"),
    ],
)
def test_invalid_output_declaration_is_rejected(declaration: str, message: str) -> None:
    findings = refused(f"name: a\nuses: {{b: {{outputs: {declaration}, steps: [{{image: i, run: x}}]}}}}\n")
    assert message in str(findings[0]["message"])


def test_caller_must_declare_the_outputs_of_an_action() -> None:
    actions = {"B": "name: B\nuses: {main: {outputs: [v], steps: [{image: i, run: x}]}}\n"}
    text = "name: a\nuses: {main: {steps: [{dep: B}]}}\n"
    assert [finding["code"] for finding in refused(text, actions)] == ["undeclared-output"]
    [output] = plan_of(text.replace("steps:", "outputs: [v], steps:"), actions).tasks[0].outputs
    assert output.name == "v"


def test_lists_are_read_by_line_or_as_json() -> None:
    outputs = plan_of(BUILD).task_of("build").outputs[2:]
    for said, items in (
        (b"", []),
        (b"one\n", ["one"]),
        (b'a, b\n "c" d\n\n[e]\n', ["a, b", ' "c" d', "[e]"]),
        (b'["a\\nb", "c"]\n', ["a\nb", "c"]),
        ("é\n".encode() * 500, ["é"] * 500),
    ):
        assert json.loads(values_in(outputs, {"names": said}).text) == {"names": items}


def test_crlf_counts_as_a_newline_in_outputs() -> None:
    files = {"version": b"a\r\nb\r\n", "rows": b"7\r\n", "names": b"users\r\n\r\nbills\r\n"}
    left = values_in(plan_of(BUILD).task_of("build").outputs, files)
    assert json.loads(left.text) == {"version": "a\r\nb", "rows": 7, "names": ["users", "bills"]}


def test_matrix_list_reads_an_output_in_one_of_its_items() -> None:
    task = use_of(matrix={"version": ["plain", VERSION]})
    [late] = [one.text for one in task.late if one.text.is_structure]
    assert list(paths_read_by(late)) == [("needs", "build", "outputs", "version")]
