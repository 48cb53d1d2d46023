"""Tests of the `matrix` key: which matrix jobs it creates, the values of each job, and what `lint` rejects."""

import json

import pytest

from pistage.core.definition import build_plan, lint_pipeline
from pistage.core.definition.planner.runtime_expressions import (
    EndedLeg,
    NeededTask,
    ResolutionError,
    ResolvedTask,
    resolve_task,
)
from pistage.core.field_versions import without_rules
from pistage.core.model import State
from pistage.core.plans.plan import Task
from pistage.core.plans.resolved_tasks import texts_of, with_runtime_values
from pistage.core.values.parameters import loads
from tests.support.core.definition.documents import library, plan_of, refused

TEXT = """
name: a
image: i
with: {versions: [1.20, 3.10]}
uses:
  list:
    outputs: {tables: {type: list}}
    steps: [{run: x}]
  test:
    needs: [list]
    matrix: MATRIX
    steps: [{run: x}]
"""


def task_with(matrix: str, **keys: object) -> Task:
    more = "".join(f"    {key}: {json.dumps(value)}\n" for key, value in keys.items())
    return plan_of(TEXT.replace("MATRIX", matrix) + more).task_of("test")


def resolve(task: Task, **outputs: object) -> ResolvedTask:
    declared = plan_of(TEXT.replace("MATRIX", "{a: [1]}")).task_of("list").outputs
    return resolve_task(
        task, [NeededTask(name="list", state=State.SUCCEEDED, declared=declared, outputs=json.dumps(outputs))]
    )


def labels(matrix: str, **outputs: object) -> list[str]:
    return [leg.label for leg in resolve(task_with(matrix), **outputs).legs or ()]


def test_each_combination_becomes_a_job_in_order() -> None:
    assert labels("{python: [3.10, '3.12'], os: [a, b]}") == ["3.10,a", "3.10,b", "3.12,a", "3.12,b"]
    assert labels("{python: '{{ .versions }}'}") == ["1.20", "3.10"]


def test_equal_items_of_an_output_each_get_a_job_unless_0_7_0_planned_the_run() -> None:
    task = task_with("{a: '{{ .needs.list.outputs.tables }}'}")
    resolved = resolve(task, tables=[10, 20, 10])
    assert ([leg.label for leg in resolved.legs or ()], resolved.notes) == (["10", "20", "10"], ())
    earlier = resolve(without_rules(task), tables=[10, 20, 10])
    assert ([leg.label for leg in earlier.legs or ()], len(earlier.notes)) == (["10", "20"], 1)


def test_item_that_the_file_repeats_is_refused() -> None:
    assert [one["code"] for one in refused(TEXT.replace("MATRIX", "{a: [x, y, x]}"))] == ["merged-items"]


@pytest.mark.parametrize("when", [".matrix.a", "{{ .matrix.a }}", ".matrix.a and true", "not .matrix.a or true"])
def test_runtime_condition_fails_on_a_string_that_means_false(when: str) -> None:
    task = task_with("{a: '{{ .needs.list.outputs.tables }}'}", when=when)
    assert resolve(task, tables=["yes", "true"]).skip_reason is None
    with pytest.raises(ResolutionError, match="the string 'no' is not false"):
        resolve(task, tables=["no"])
    assert resolve(without_rules(task), tables=["no"]).skip_reason is None


def test_runtime_template_fails_on_a_switch_that_means_false() -> None:
    task = task_with("{a: '{{ .needs.list.outputs.tables }}'}", env={"A": "{% if .matrix.a %}--force{% endif %}"})
    assert len(resolve(task, tables=["yes"]).legs) == 1
    with pytest.raises(ResolutionError, match="the string 'no' is not false"):
        resolve(task, tables=["no"])
    assert len(resolve(without_rules(task), tables=["no"]).legs) == 1


def test_exclude_removes_jobs_and_include_adds_them() -> None:
    matrix = "{a: [1, 2], b: [x, y], exclude: [{a: 1, b: y}, {a: 2}], include: [{a: 3, b: z, may_fail: true}]}"
    legs = resolve(task_with(matrix)).legs or ()
    assert [(leg.label, leg.may_fail) for leg in legs] == [("1,x", False), ("3,z", True)]
    assert labels("{include: [{os: a}, {os: b}]}") == ["a", "b"]


def test_include_item_may_have_values_that_other_jobs_lack() -> None:
    matrix = "{a: [1, 2], include: [{a: 2, arch: arm}, {a: 3, arch: x86}, {a: 2, arch: mips, may_fail: true}]}"
    task = task_with(matrix, env={"ARCH": "{{ .matrix.arch }}"}, when=".matrix.arch != 'x86'")
    legs = resolve(task).legs or ()
    assert [leg.label for leg in legs] == ["1", "2,arm", "3,x86", "2,mips"]
    assert [texts_of(loads(leg.matrix))["arch"] for leg in legs] == ["", "arm", "x86", "mips"]
    assert [with_runtime_values(task, leg.task.values).body.children[0].env["ARCH"] for leg in legs[:2]] == ["", "arm"]  # type: ignore[union-attr]
    assert [leg.task.skip_reason is None for leg in legs] == [True, True, False, True]
    assert [leg.may_fail for leg in legs] == [False, False, False, True]


@pytest.mark.parametrize(
    ("include", "expected"),
    [
        ("{os: a, cc: gcc}, {os: a, flags: O2}", [("a,gcc,O2", False), ("b", False)]),
        ("{os: a, cc: gcc}, {os: a, may_fail: true}", [("a,gcc", True), ("b", False)]),
        ("{os: a, may_fail: true}, {os: a, cc: gcc}", [("a,gcc", True), ("b", False)]),
        ("{os: c, cc: gcc}, {os: c, flags: O2}", [("a", False), ("b", False), ("c,gcc,O2", False)]),
        ("{os: a, cc: 3.1}, {os: a, cc: 3.10}", [("a,3.1", False), ("b", False), ("a,3.10", False)]),
        ("{os: a, cc: x}, {os: a, cc: y}, {os: a, o: 2}", [("a,x,2", False), ("b", False), ("a,y,2", False)]),
        ("{os: a, c: x}, {os: a, c: y}, {os: a, c: y, may_fail: true}", [("a,x", False), ("b", False), ("a,y", True)]),
    ],
)
def test_include_items_are_merged_into_matching_jobs(include: str, expected: list[object]) -> None:
    legs = resolve(task_with(f"{{os: [a, b], include: [{include}]}}")).legs or ()
    assert [(leg.label, leg.may_fail) for leg in legs] == expected


def test_matrix_list_may_come_from_a_task_output() -> None:
    matrix = "{table: '{{ .needs.list.outputs.tables }}'}"
    names = ["orders", ' "q" a ', "x,y\n"]
    legs = resolve(task_with(matrix, env={"T": "{{ .matrix.table }}"}), tables=names).legs or ()
    assert [texts_of(loads(leg.matrix))["table"] for leg in legs] == names
    assert [leg.task.values for leg in legs] == [("", name) for name in names]
    assert resolve(task_with(matrix), tables=[]) == ResolvedTask(skip_reason="its matrix has no legs")
    assert len(labels(matrix, tables=[str(n) for n in range(1_000)])) == 1_000


def test_oversized_matrix_fails_without_being_enumerated() -> None:
    lists = ", ".join(f"l{n}: {list(range(50))}" for n in range(8))
    with pytest.raises(ResolutionError, match="the limit is 1000"):
        stored = build_plan(TEXT.replace("MATRIX", f"{{{lists}}}"), actions=library({}), is_stored=True)
        resolve(stored.plan.task_of("test"))


def test_matrix_values_apply_to_images_and_conditions() -> None:
    task = task_with("{v: [1.20, 2]}", image="python:{{ .matrix.v }}", when=".matrix.v != 2")
    first, second = resolve(task).legs or ()
    assert with_runtime_values(task, first.task.values).contexts[0].image == "python:1.20"
    assert second.task.skip_reason == "its condition is false: .matrix.v != 2"
    assert resolve(task_with("{v: [2]}", when=".matrix.v != 2")).skip_reason is not None


def test_dependent_task_sees_all_matrix_jobs() -> None:
    use = "  sum: {needs: test, env: {L: '{{ .needs.test.legs | tojson }}'}, steps: [{run: x}]}\n"
    text = TEXT.replace("MATRIX", "{v: [1, 2]}") + use
    legs = (
        EndedLeg(matrix='{"v": 1}', state=State.SUCCEEDED, outputs='{"rows": 7}'),
        EndedLeg(matrix='{"v": 2}', state=State.FAILED, outputs="{}"),
    )
    made = resolve_task(plan_of(text).task_of("sum"), [NeededTask(name="test", state=State.FAILED, legs=legs)])
    assert json.loads(made.values[0]) == [
        {"matrix": {"v": 1}, "state": "succeeded", "outputs": {"rows": 7}},
        {"matrix": {"v": 2}, "state": "failed", "outputs": {}},
    ]


@pytest.mark.parametrize(
    ("matrix", "message"),
    [
        ("{}", "the matrix has no list"),
        ("[a]", "matrix must be a mapping"),
        ("{a: x}", "matrix.a must be a list of single values"),
        ("{a: [[1]]}", "each item of matrix.a must be a single value"),
        ("{include: [{a: {}}]}", "a must be a single value, or a mapping of one or more names"),
        ("{a-b: [1]}", "is not a valid name in a matrix"),
        ("{a: [1], include: [{b: 1}]}", "has no value for 'a'"),
        ("{a: [1], include: [{a: 2, b-c: 1}]}", "'b-c' is not a valid name in a matrix"),
        (f"{{include: [{{{', '.join(f'n{n}: 1' for n in range(21))}}}]}}", "at most 20 names"),
        ("{a: [1], exclude: [{c: 1}]}", "the matrix has no list 'c'"),
        ("{a: [1], exclude: [{a: 1, may_fail: true}]}", "the matrix has no list 'may_fail'"),
        ("{a: [1], may_fail: [true]}", "'may_fail' is not a valid name in a matrix"),
        ("{include: [{may_fail: true}]}", "the matrix has no list"),
        ("{a: ['{{ .matrix.a }}']}", "'.matrix.a' has no value here"),
        ("{a: '{{ .matrix.a }}'}", "'.matrix.a' has no value here"),
        ("{a: '{{ .needs.list.outputs.names }}'}", "declares no output 'names'"),
    ],
)
def test_invalid_matrix_is_rejected(matrix: str, message: str) -> None:
    findings = refused(TEXT.replace("MATRIX", matrix))
    assert message in str(findings[0]["message"])


@pytest.mark.parametrize(
    ("more", "message"),
    [
        ("    env: {A: '{{ .matrix.b }}'}\n", "'.matrix.b' has no value here"),
        (
            "  sum: {needs: test, env: {A: '{{ .needs.test.outputs.x }}'}, steps: [{run: x}]}\n",
            "has outputs of its own",
        ),
        ("  one: {max_parallel: 2, steps: [{run: x}]}\n", "require a 'matrix'"),
        ("  one: {steps: [{run: 'echo {{ .matrix.a }}'}]}\n", "'.matrix.a' has no value here"),
        ("  one: {steps: [{dep: B}, {run: x}]}\n", "has a matrix, so it cannot run as a step of this task"),
    ],
)
def test_invalid_use_of_a_matrix_is_rejected(more: str, message: str) -> None:
    actions = {"B": "name: B\nuses: {m: {matrix: {a: [1]}, steps: [{image: i, run: x}]}}\n"}
    [finding] = refused(TEXT.replace("MATRIX", "{a: [1]}") + more, actions)
    assert message in str(finding["message"])


def test_task_inherits_the_matrix_of_its_only_action() -> None:
    keys = "{matrix: {v: '{{ .versions }}', os: [a]}, max_parallel: 2, steps: [{image: 'i:{{ .matrix.v }}', run: x}]}"
    actions = {"B": f"name: B\nwith: {{versions: [1, 2]}}\nuses: {{m: {keys}}}\n"}
    text = """
name: a
uses:
  list: {outputs: {found: {type: list}}, steps: [{image: i, run: x}]}
  all:
    needs: list
    fail_fast: true
    steps: [{dep: B, with: {versions: '{{ .needs.list.outputs.found }}'}}]
  known: {steps: [{dep: B}]}
  sum: {needs: all, env: {L: '{{ .needs.all.legs | length }}'}, steps: [{image: i, run: x}]}
"""
    assert lint_pipeline(text, actions=None).is_ok, "before the action is registered, it may have a matrix"
    plan = plan_of(text, actions)
    task = plan.task_of("all")
    assert task.matrix is not None and (task.matrix.max_parallel, task.matrix.fail_fast) == (2, True)
    found = NeededTask(name="list", state=State.SUCCEEDED, outputs='{"found": ["x", "y"]}')
    for made, needed, labels in ((task, [found], ["x,a", "y,a"]), (plan.task_of("known"), [], ["1,a", "2,a"])):
        legs = resolve_task(made, needed).legs or ()
        assert [leg.label for leg in legs] == labels
        images = [with_runtime_values(made, leg.task.values).contexts[0].image for leg in legs]
        assert images == [f"i:{label[0]}" for label in labels]


def test_lint_accepts_a_list_from_a_run_parameter() -> None:
    result = lint_pipeline(
        "name: a\nuses: {m: {matrix: {a: '{{ .list }}'}, steps: [{image: i, run: x}]}}\n", actions=None
    )
    assert result.findings == () and result.parameters_needed == ("list",)


def test_pipeline_json_uses_camel_case_matrix_keys() -> None:
    step = {"image": "i:{{ .matrix.v }}", "mayFail": True}
    matrix = {"v": [1], "include": [{"v": 2, "mayFail": True}]}
    task = {"name": "t", "matrix": matrix, "maxParallel": 1, "failFast": True, "mayFail": True, "steps": [step]}
    made = plan_of(json.dumps({"name": "a", "pipelineTasks": [task]})).tasks[0]
    assert made.matrix is not None and made.may_fail and next(iter(made.steps())).may_fail
    assert (made.matrix.max_parallel, made.matrix.fail_fast) == (1, True)
    legs = resolve_task(made, []).legs or ()
    assert [leg.task.values for leg in legs] == [("i:1",), ("i:2",)]
    assert legs[1].may_fail
    findings = refused(json.dumps({"name": "a", "pipelineTasks": [task | {"matrix": None}]}))
    assert "'maxParallel' and 'failFast' require a 'matrix'" in str([found["message"] for found in findings])


def numbers(count: int) -> str:
    return json.dumps(list(range(count)))


def codes_of_lint(**matrices: str) -> list[tuple[str, str]]:
    groups = "".join(f"  {name}: {{needs: list, run: x, matrix: {text}}}\n" for name, text in matrices.items())
    found = lint_pipeline(TEXT.replace("MATRIX", "{a: [1]}") + groups, actions=None).findings
    return [(one.severity, one.path) for one in found if one.code == "matrix-too-large"]


def test_lint_limits_the_jobs_of_a_literal_matrix() -> None:
    square = f"a: {numbers(40)}, b: {numbers(26)}"
    assert codes_of_lint(big=f"{{{square}}}") == [("error", "uses.big")]
    assert codes_of_lint(big=f"{{{square}, c: '{{{{ .needs.list.outputs.tables }}}}'}}") == [("error", "uses.big")]
    assert codes_of_lint(big=f"{{{square}, exclude: [{{b: 0}}]}}") == []
    assert codes_of_lint(big=f"{{{square}, exclude: [{{b: 0}}], include: [{{a: 0, b: 0}}]}}") == [("error", "uses.big")]


def test_lint_limits_the_total_matrix_jobs_of_a_run() -> None:
    full = (
        f"{{a: {numbers(40)}, b: {numbers(25)}, include: [{{a: 0, b: 0, c: '{{{{ .needs.list.outputs.tables }}}}'}}]}}"
    )
    assert codes_of_lint(**dict.fromkeys("abcde", full)) == [("error", "uses.e")]


def test_oversized_matrix_parameter_only_warns_in_a_stored_file() -> None:
    text, given = TEXT.replace("MATRIX", "{a: '{{ .versions }}'}"), {"versions": list(range(1001))}
    assert "has 1001 jobs" in str(refused(text, parameters=given)[0]["message"])
    (warned,) = build_plan(text, actions=library({}), parameters=given, is_stored=True).findings
    assert warned.code == "matrix-too-large"


def test_lint_warns_about_a_job_with_invalid_values() -> None:
    text = "{name: a, uses: {t: {matrix: {a: [1, 2], include: [{a: 1, i: alpine}]}, image: '{{ .matrix.i }}', run: x}}}"
    (warned,) = lint_pipeline(text, actions=None).findings
    assert "'t' would fail before it starts: '' is not a valid image name" in warned.message
    assert lint_pipeline(text.replace("run: x", "run: x, when: .matrix.i"), actions=None).findings == ()


@pytest.mark.parametrize(
    ("values", "condition", "is_odd"),
    [
        ("[3.9, 3.10]", ".matrix.v >= 3.9", True),
        ("['3.9', '3.12']", "3.9 < .matrix.v", True),
        ("[3.10]", ".matrix.v == 3.10", True),
        ("[3.9, 3.10]", ".matrix.v == '3.10'", False),
        ("[3.11, 3.12]", ".matrix.v >= 3.12", False),
        ("[0.25, 0.5]", ".matrix.v < 0.3", False),
    ],
)
def test_version_compared_as_a_number_is_refused(values: str, condition: str, is_odd: bool) -> None:
    found = lint_pipeline(
        TEXT.replace("MATRIX", f"{{v: {values}}}") + f"    when: {condition}\n", actions=None
    ).findings
    assert [(one.severity, one.code) for one in found] == [("error", "odd-condition")] * is_odd


def test_a_matrix_that_is_skipped_may_have_any_size() -> None:
    many = list(range(40))
    text = (
        f"name: a\nimage: i\nwith: {{go: false}}\nuses:\n  t: {{when: .go, matrix: {{a: {many}, b: {many}}}, run: x}}\n"
    )
    assert build_plan(text, actions=library({})).plan.tasks[0].skip_reason is not None
