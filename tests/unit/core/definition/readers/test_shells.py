"""Tests of the pipeline file features that ease migration from other CI tools.

`shell` chooses the shell of `run` steps, `compat` provides another tool's environment variables, and `todo` marks
unported work and fails its task. The tests also cover a relative `workdir` and mappings as matrix values.
"""

import json

import pytest

from pistage.core.definition import build_plan, lint_pipeline
from pistage.core.definition.planner.local_runs import with_only
from pistage.core.definition.planner.runtime_expressions import resolve_task
from pistage.core.demand import demands_of
from pistage.core.plans.compat import compat_variables
from pistage.core.plans.git import GitEvent, GitFacts, PullRequest
from pistage.core.plans.plan import Compat
from pistage.core.plans.resolved_tasks import texts_of
from tests.support.core.definition.commits import a_commit, errors_at, plan_at
from tests.support.core.definition.documents import only_step, only_task, plan_of, refused


def test_nearest_shell_wins_but_is_not_inherited_by_actions() -> None:
    text = """
name: a
shell: bash
compat: github
tasks:
  one: [{run: x}, {run: x, shell: 'bash -u {0}'}, {dep: Other}, {command: x}]
  two: {shell: /bin/sh, compat: gitlab, run: x}
"""
    plan = plan_of(text, {"Other": "name: Other\nrun: y"})
    assert [(step.shell, step.compat) for task in plan.tasks for step in task.steps()] == [
        (("bash", "-eo", "pipefail"), Compat.GITHUB),
        (("bash", "-u"), Compat.GITHUB),
        ((), None),
        ((), None),
        (("/bin/sh", "-e"), Compat.GITLAB),
    ]
    assert all("step_shell" in demand for demand in demands_of(plan)), "an older agent would use /bin/sh"


@pytest.mark.parametrize("shell", ["python", "bash -c", "[bash]", "''"])
def test_invalid_shell_is_rejected(shell: str) -> None:
    assert [one["code"] for one in refused(f"name: a\nrun: x\nshell: {shell}")] == ["bad-shell"]


def test_every_git_event_has_a_name_in_compat_mode() -> None:
    about = PullRequest(number=1, branch="fix", base="main")
    for event in GitEvent:
        git = GitFacts(repository="", event=event, commit="", pull_request=about)
        assert compat_variables(Compat.GITHUB, git, {})["GITHUB_EVENT_NAME"]
        assert compat_variables(Compat.GITLAB, git, {})["CI_PIPELINE_SOURCE"]


def test_variables_that_compat_sets_get_no_warning() -> None:
    found = lint_pipeline(
        "name: a\ncompat: github\nrun: echo $GITHUB_SHA $GITHUB_EVENT_PATH >>$GITHUB_ENV", actions=None
    )
    assert [one.message.split()[0] for one in found.findings] == ["$GITHUB_EVENT_PATH"]


@pytest.mark.parametrize(
    ("written", "path"), [("web", "/workspace/web"), ("./a//b/", "/workspace/a/b"), (".", "/workspace")]
)
def test_a_relative_workdir_is_below_the_workspace(written: str, path: str) -> None:
    assert only_step(f"name: a\nrun: x\nworkdir: {written}").workdir == path


@pytest.mark.parametrize(
    "text",
    [
        "tasks: {a: {todo: port it}, b: {needs: a, run: x}}",
        "tasks: {a: {steps: [{todo: [port it]}], when: false}}",
        "tasks: {a: [{run: x}, {todo: port it}]}",
        "tasks: {a: [{todo: port it, may_fail: true}]}",
    ],
)
def test_todo_key_is_an_error_in_lint_and_fails_its_task_in_a_run(text: str) -> None:
    text = f"name: a\n{text}"
    assert [one.message for one in lint_pipeline(text, actions=None).errors] == ["todo: port it"]
    for task in (plan_of(text).task_of("a"), plan_at(a_commit(text)).task_of("a")):
        assert (task.refusal, task.skip_reason, task.may_fail, list(task.steps())) == ("todo: port it", None, False, [])
    assert [one.code for one in errors_at(a_commit(text), may_refuse_tasks=False)] == ["todo"]


def test_partial_run_skips_a_todo_with_its_task() -> None:
    text = "name: a\ntasks: {a: {todo: port it}, b: {needs: a, run: x}, c: {run: x}}"
    assert with_only(plan_of(text), ["c"]).task_of("a").skip_reason == "the run is for only c"
    assert with_only(plan_of(text), ["b"]).task_of("a").skip_reason is None
    assert plan_at(a_commit(text), start_node="b").task_of("a").skip_reason
    assert with_only(plan_at(a_commit(text), start_node="b"), ["b"]).task_of("a").skip_reason


def test_selected_matrix_job_fails_with_the_todo_of_its_task() -> None:
    text = "name: a\ntasks: {a: {matrix: {v: [1, 2]}, steps: [{todo: port it}]}, b: {run: x}}"
    task = with_only(plan_of(text), ["a:2"]).task_of("a")
    assert (task.refusal, task.skip_reason) == ("todo: port it", None)


def test_todo_is_not_skipped_if_that_could_skip_an_approval() -> None:
    gated = "name: a\ntasks: {a: {approve: true, steps: [{todo: port it}]}, b: {needs: a, run: x}}"
    assert plan_at(a_commit(gated), start_node="b").task_of("a").skip_reason is None
    placeholder = "name: a\ntasks: {a: {approve: true, todo: port it}, b: {needs: a, run: x}}"
    assert plan_at(a_commit(placeholder), start_node="b").task_of("a").skip_reason is None
    later = "name: a\ntasks: {a: {todo: port it}, b: {needs: a, run: x}, c: {needs: b, approve: true, run: x}}"
    assert plan_at(a_commit(later), start_node="b").task_of("a").skip_reason
    behind = "name: a\ntasks: {g: {approve: true, run: x}, a: {needs: g, todo: port it}, b: {needs: a, run: x}}"
    assert plan_at(a_commit(behind), start_node="b").task_of("a").skip_reason is None


@pytest.mark.parametrize("key", ["todo", "TODO", "todos", "compat", "title"])
@pytest.mark.parametrize("note", ["a note", "[a]", "'{{ x'"])
def test_stored_file_that_used_a_new_key_as_a_comment_keeps_its_meaning(key: str, note: str) -> None:
    for text in ("run: x\nKEY", "KEY\nuses: {a: [{run: x}]}", "uses: {a: {KEY, steps: [{command: x, KEY}]}}"):
        noted, plain = (f"name: a\n{text.replace('KEY', f'{one}: {note}')}" for one in (key, "x-note"))
        assert build_plan(noted, actions={}.get, is_stored=True).plan.tasks == plan_of(plain).tasks


def test_a_todo_in_a_called_file_fails_the_calling_task() -> None:
    commit = a_commit("on: push\ndep: ./b.yaml", {"b.yaml": "tasks: {a: [{todo: }]}"})
    assert [task.refusal for task in plan_at(commit).tasks] == ["todo: something is left to do here"]


def test_matrix_values_may_be_mappings() -> None:
    matrix = "{t: [{cc: gcc, v: 1}, {cc: clang, v: 2}], n: [a, b], exclude: [{t: {cc: gcc}, n: a}]}"
    task = only_task(f"name: a\ntasks: {{a: {{matrix: {matrix}, env: {{CC: '{{{{ .matrix.t.cc }}}}'}}, run: x}}}}")
    legs = resolve_task(task, ()).legs or ()
    assert [(leg.label, leg.task.values) for leg in legs] == [
        ("gcc,1,b", ("gcc",)),
        ("clang,2,a", ("clang",)),
        ("clang,2,b", ("clang",)),
    ]
    assert texts_of(json.loads(legs[0].matrix)) == {"t_cc": "gcc", "t_v": "1", "n": "b"}
