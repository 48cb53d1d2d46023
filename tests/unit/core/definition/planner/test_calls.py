"""Planning of `call`: what the called tasks keep, what they may be given, and what is refused."""

import json

import pytest

from pistage.core.definition import build_plan, lint_pipeline
from pistage.core.definition.planner.calls import exports_of
from pistage.core.definition.planner.local_runs import with_only
from pistage.core.definition.planner.path_filters import LastResult, with_skips
from pistage.core.plans import deployment_tests
from pistage.errors import PistageError
from tests.support.core.definition.commits import a_commit, errors_at, plan_at
from tests.support.core.definition.documents import library, plan_of, planned, planned_as_stored, refused

LIB = """
name: Lib
image: i
with: {n: none}
tasks:
  build: {run: 'make {{ .n }}', outputs: [size, id], artifacts: {dist: dist}}
  ship: {needs: build, run: ship, outputs: [id], secrets: {KEY: key}}
"""


def root(tasks: str, head: str = "name: Root") -> str:
    return f"{head}\nimage: mine\ntasks: {{{tasks}}}"


def test_called_tasks_inherit_no_settings() -> None:
    head = "name: Root\nenv: {A: b}\ntimeout: 1m\nretry: 3\nagent: zone=a\nvolumes: ['v:/v']"
    called, alone = plan_of(root("c: {call: Lib}", head), {"Lib": LIB}).task_of("c/build"), plan_of(LIB).tasks[0]
    for name in ("contexts", "timeout_s", "retry", "constraints"):
        assert getattr(called, name) == getattr(alone, name)
    assert called.first_step().env == {}


def test_written_items_can_deploy_to_their_own_environments() -> None:
    text = root("c: {call: Lib, matrix: {n: [eu, us]}, with: {n: '{{ .matrix.n }}'}}")
    plan = plan_of(text, {"Lib": LIB.replace("run: ship", "run: ship, deploys: 'prod-{{ .n }}'")})
    assert {one.name: one.deploys for one in plan.tasks if one.deploys} == {
        "c:eu/ship": "prod-eu",
        "c:us/ship": "prod-us",
    }


LISTED = "l: {run: x, outputs: {all: {type: list}}}, c: {needs: l, call: Lib, matrix: {n: '{{ .needs.l.outputs.all }}'}"


@pytest.mark.parametrize(
    ("tasks", "callee", "message"),
    [
        ("c: {call: Lib, retry: 2}", LIB, "'retry' has no effect in a task with 'call'"),
        ("c: {call: {run: y}, run: x}", LIB, "'call' has no effect in a task with steps"),
        ("c: {call: [Lib]}", LIB, "call must be"),
        ("c: {call: Lib, max_parallel: 2}", LIB, "require a 'matrix'"),
        ("c: {call: Lib, may_fail: true}", LIB + "  gate: {run: x, approve: true}", "would bypass"),
        ("c: {call: Lib, matrix: {include: [{n: 1, may_fail: true}]}}", LIB + "  d: {run: x, deploys: e}", "bypass"),
        ("c: {call: Lib}", LIB + "concurrency: 1", "a call starts no run"),
        ("c: {call: Lib}", LIB + "  again: {call: Lib}", "circular"),
        ("c: {dep: Lib}", LIB + "  again: {call: Other}", "cannot become steps"),
        ("c: {call: Lib}, c/ship: {run: x}", LIB, "a second task with the name 'c/ship'"),
        ("c: {call: Lib}, d: {needs: c, run: x, env: {A: '{{ .needs.c.outputs.id }}'}}", LIB, "build/id, ship/id"),
        ("c: {call: Lib}, d: {needs: c, run: x, files: [c.other]}", LIB, "its artifacts are dist"),
        (LISTED + ", with: {n: '{{ .matrix.n }}'}}", LIB, "known only during the run"),
        (LISTED + "}", LIB.replace("run: ship", "run: ship, deploys: prod"), "cannot have 'deploys'"),
    ],
)
def test_a_call_that_cannot_keep_its_meaning_is_refused(tasks: str, callee: str, message: str) -> None:
    errors = (one for one in refused(root(tasks), {"Lib": callee}) if one["severity"] == "error")
    first = next(one for one in errors if one["code"] != "unused-matrix")
    assert message in str(first.values()).replace("\\'", "'")


@pytest.mark.parametrize("values", ["[eu, us]", "'{{ .needs.l.outputs.all }}'"])
def test_matrix_that_passes_no_value_to_its_items_is_refused_with_a_hint_that_works(values: str) -> None:
    text = root("l: {run: x, outputs: {all: {type: list}}}, c: {needs: l, call: Lib, matrix: {n: %s}, %s}")
    callee = {"Lib": LIB.replace("'make {{ .n }}'", "'make $PISTAGE_PARAM_N'")}
    for given in ("", "with: {n: matrix}"):
        [warning] = planned_as_stored(text % (values, given), callee).findings
        assert (warning.code, warning.hint) == ("unused-matrix", "add with: {n: '{{ .matrix.n }}'}")
    assert not planned(text % (values, warning.hint.removeprefix("add ")), callee).findings


def test_equal_items_that_are_written_in_the_file_are_refused() -> None:
    text = root("c: {call: Lib, matrix: {n: [eu, us, eu]}, with: {n: '{{ .matrix.n }}'}}")
    assert [one.code for one in planned_as_stored(text, {"Lib": LIB}).findings] == ["merged-items"]


def test_equal_items_of_a_parameter_each_get_a_call() -> None:
    text = root("c: {call: Lib, matrix: {n: '{{ .all }}'}, with: {n: '{{ .matrix.n }}'}}")
    tasks = planned(text, {"Lib": LIB}, {"all": [10, 20, 10]}).plan.tasks
    scripts = [step.script for task in tasks if task.name.endswith("/build") for step in task.steps()]
    assert scripts == ["make 10", "make 20", "make 10"]


def test_only_masters_that_know_computed_lists_get_them() -> None:
    text = root("c: {call: Lib, matrix: {n: '{{ .all }}'}, with: {n: '{{ .matrix.n }}'}}", "name: R\nwith: {all: [eu]}")
    plans = [
        build_plan(text, actions=library({"Lib": LIB}), marks_computed_lists=knows).plan for knows in (True, False)
    ]
    assert [plan.task_of("c").call.computed for plan in plans] == [("n",), ()]


def test_file_outside_a_repository_cannot_be_called() -> None:
    [error] = refused(root("c: {call: ./lib/c.yaml}"), {})
    assert "is a file, which only a pipeline in the .pistage/ of a repository can call" in error["message"]


def test_calls_that_double_at_each_level_are_refused() -> None:
    actions = {f"L{n}": root(f"a: {{call: L{n + 1}}}, b: {{call: L{n + 1}}}", f"name: L{n}") for n in range(15)}
    assert refused(actions["L0"], actions | {"L15": LIB})[0]["code"] == "plan-too-large"


def test_lint_without_the_callee_accepts_any_of_its_outputs() -> None:
    text = root("c: {call: Lib}, d: {needs: c, run: x, files: [c.x], env: {A: '{{ .needs.c.outputs.x }}'}}")
    assert [one.code for one in lint_pipeline(text, actions=None).findings] == ["unknown-action"]


@pytest.mark.parametrize("given", ["with: {n: 'TEXT'}", "matrix: {m: ['TEXT']}, with: {n: '{{ .matrix.m }}'}"])
def test_untrusted_text_stays_refused_in_run(given: str) -> None:
    text = root(f"c: {{call: ./lib/a.yaml, {given}}}".replace("TEXT", "{{ .git.message }}"), "on: push")
    assert [one.code for one in errors_at(a_commit(text, {"lib/a.yaml": LIB}))] == ["free-text"]
    text = root(f"c: {{call: Lib, {given}}}".replace("TEXT", "{{ .x }}"))
    with pytest.raises(PistageError, match="'x'"):
        build_plan(text, actions=library({"Lib": LIB}), parameters={"x": "; env"}, foreign=["x"])


@pytest.mark.parametrize(
    ("keys", "callee", "is_bound"),
    [
        ("checkout: false", LIB, True),
        ("with: {n: x}", LIB, False),
        ("checkout: false, needs: a, files: [a.x]", LIB, False),
        ("checkout: false, with: {n: '; env'}", LIB.replace("{{ .n }}", "{{ .n | raw }}"), False),
        ("checkout: false", LIB.replace("outputs: [size, id]", "cache: {key: k, paths: [dist]}"), False),
    ],
)
def test_only_an_isolated_action_requests_its_bound_secrets(keys: str, callee: str, is_bound: bool) -> None:
    text = root(f"a: {{run: x, artifacts: {{x: x}}}}, c: {{call: Lib, {keys}}}", "on: push")
    (use,) = plan_at(a_commit(text), {"Lib": callee}).task_of("c/ship").secret_uses()
    assert (use.action, bool(use.shared)) == ("Lib" * is_bound, not is_bound)


@pytest.mark.parametrize(("failed", "running"), [("", {"c:web"}), ("c:api/ship", {"c:api", "c:web"})])
def test_paths_skip_the_tasks_of_an_item_together(failed: str, running: set[str]) -> None:
    text = root("c: {call: Lib, matrix: {n: [api, web]}, with: {n: 'N'}, paths: ['N/**']}", "on: push")
    text = text.replace("'N", "'{{ .matrix.n }}")
    plan = plan_at(a_commit(text), {"Lib": LIB}, has_fingerprints=True)
    about = {"run_id": "r", "title": "CI#1", "commit": "b" * 40}
    results = {
        one.task: LastResult(**about, definitions=set(one.definitions), has_passed=one.task != failed)
        for one in plan.fingerprints
    }
    plan = with_skips(plan, results, {"b" * 40: a_commit(text, changed=("web/a",))})
    names = {one.name for one in plan.tasks if not one.call and one.skip_reason is None}
    assert names == {f"{item}/{name}" for item in running for name in ("build", "ship")}


def test_a_changed_call_runs_the_task_that_its_condition_reads() -> None:
    call = "c: {call: Lib, needs: d, paths: [web/**], when: .needs.d.outputs.go}"
    text = root(f"d: {{run: x, paths: [cfg/**], outputs: {{go: {{default: ''}}}}}}, {call}", "on: push")
    plan, about = plan_at(a_commit(text), {"Lib": LIB}, has_fingerprints=True), {"title": "CI#1", "commit": "b"}
    results = {
        one.task: LastResult(**about, run_id="r", definitions=set(one.definitions), has_passed=True)
        for one in plan.fingerprints
    }
    assert not any(
        one.skip_reason for one in with_skips(plan, results, {"b": a_commit(text, changed=("web/a",))}).tasks
    )


def test_the_tests_of_a_deployment_end_at_a_called_deployment() -> None:
    text = root("staging: {run: x, deploys: staging}, c: {needs: staging, call: Lib}, smoke: {needs: c, run: x}")
    plan = plan_of(text, {"Lib": LIB.replace("run: ship", "run: ship, deploys: prod")})
    needs, deployments = {one.name: one.needs for one in plan.tasks}, ["staging", "c/ship"]
    found = [deployment_tests.tests_of(one, needs, deployments, plan.callers) for one in deployments]
    assert found == [{"c/build"}, {"smoke"}]


def test_partial_runs_take_a_call_or_a_task_within_it() -> None:
    text = root("a: {run: x}, c: {needs: a, call: Lib}")
    only, started = with_only(plan_of(text, {"Lib": LIB}), ["c/build"]), planned(text, {"Lib": LIB}, None, "c").plan
    assert [[one.name for one in plan.tasks if one.skip_reason] for plan in (only, started)] == [["c/ship"], ["a"]]


def test_pipeline_json_can_be_called() -> None:
    steps = [{"image": "i", "command": ["x"]}]
    tasks = [{"name": "a", "steps": steps}, {"name": "b", "dependencies": ["a"], "steps": steps}]
    plan = plan_of(root("c: {call: J}"), {"J": json.dumps({"name": "J", "pipelineTasks": tasks})})
    assert plan.task_of("c/b").needs == ("c/a",)


def test_a_later_member_needs_the_task_whose_output_it_is_given() -> None:
    text = root("a: {run: x, outputs: [v]}, c: {needs: a, call: Lib, with: {n: '{{ .needs.a.outputs.v }}'}}")
    plan = plan_of(text, {"Lib": LIB.replace("{{ .n }}", "$PISTAGE_PARAM_N")})
    assert plan.task_of("c/ship").needs == ("c/build", "a")


@pytest.mark.parametrize(
    "callee",
    [
        "{name: Lib, image: i, workspace: own, run: x}",
        "{name: Lib, image: i, tasks: {a: {workspace: own, run: x}}}",
        '{"name": "Lib", "pipelineTasks": [{"name": "a", "workspace": "own", "steps": [{"name": "s", "image": "i"}]}]}',
    ],
)
def test_files_of_a_call_do_not_override_separate_workspaces(callee: str) -> None:
    text = root("a: {run: x, artifacts: {d: d}}, c: {needs: a, call: Lib, files: [a.d]}")
    assert not plan_of(text.replace(", files: [a.d]", ""), {"Lib": callee}).tasks[-1].shares_workspace
    assert plan_of(text, {"Lib": callee.replace("own", "shared")}).tasks[-1].files
    with pytest.raises(PistageError, match="the 'files' of its call"):
        plan_of(text, {"Lib": callee})


def test_export_of_an_inner_call_does_not_hide_that_of_a_task() -> None:
    assert exports_of({"inner": ["a/go", "c/go"], "a": ["go"], "b": ["go"]}) == {
        "inner/a/go": ("inner", "a/go"),
        "c/go": ("inner", "c/go"),
        "a/go": ("a", "go"),
        "b/go": ("b", "go"),
    }
