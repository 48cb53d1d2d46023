"""Tests of the rules for pipeline files in a Git repository: default names, checkouts and calling other files.

The `dep` key calls another file in the repository, or an action (a reusable pipeline) registered on the server. A
stored file is one that the server accepted earlier.
"""

import pytest

from pistage.core.definition import build_plan, lint_pipeline
from pistage.core.plans.git import Checkout
from tests.support.core.definition.commits import FILE, a_commit, errors_at, plan_at
from tests.support.core.definition.documents import library, only_task

DEPLOY = "name: Deploy\nimage: i\nsecrets: {KEY: key}\nrun: ./deploy.sh\n"


def test_unnamed_pipeline_is_named_after_its_file() -> None:
    plan = plan_at(a_commit("concurrency: 1\nrun: x"))
    assert plan.concurrency is not None and plan.name == plan.concurrency.group == "shop/prices/ci"
    assert plan_at(a_commit("run: x", repository="")).name == "ci"
    assert lint_pipeline("on: push\nrun: x", actions=None).findings == ()


def test_tasks_get_a_checkout_by_default() -> None:
    text = "checkout: {depth: 0}\nuses: {a: [run: x], b: {checkout: false, run: x}, c: {checkout: {lfs: true}, run: x}}"
    assert [(task.checkout, task.shares_workspace) for task in plan_at(a_commit(text)).tasks] == [
        (Checkout(depth=0), True),
        (None, False),
        (Checkout(depth=0, has_lfs=True), True),
    ]
    assert plan_at(a_commit("run: x")).tasks[0].checkout == Checkout()
    assert only_task("name: a\ncheckout: true\nrun: x").checkout is None


@pytest.mark.parametrize(
    ("text", "code"),
    [
        ("workspace: own\nrun: x", "own-workspace"),
        ("checkout: 5\nrun: x", "wrong-kind"),
        ("checkout: {fetch-depth: 0}\nrun: x", "unknown-key"),
        ("paths: [src]\nrun: x", "misplaced-key"),
        ("after: Build\nrun: x", "after-in-repository"),
        ("name: a\npipelineTasks: [{name: a, steps: [{image: i}]}]", "pipeline-in-repository"),
        ("dep: ./nothing.yaml", "unknown-file"),
        ("dep: ../../etc/passwd", "unknown-file"),
        ("dep: ./ci.yaml", "dep-cycle"),
    ],
)
def test_key_that_is_invalid_in_a_repository_is_an_error(text: str, code: str) -> None:
    assert [one.code for one in errors_at(a_commit(text), is_stored=True)] == [code]


def test_stored_file_still_ignores_keys_that_earlier_releases_ignored() -> None:
    text = "name: a\nuses: {a: {checkout: self, paths: {a: b}, run: x}}"
    assert build_plan(text, actions=library({}), is_stored=True).plan.tasks[0].checkout is None


def test_action_is_isolated_only_in_a_task_without_a_checkout() -> None:
    text = "uses: {a: {dep: Deploy}, b: {checkout: false, dep: Deploy}}"
    shared, alone = (next(task.steps()).secrets[0] for task in plan_at(a_commit(text), {"Deploy": DEPLOY}).tasks)
    assert shared.action == "" and "'checkout: false'" in shared.shared
    assert alone.action == "Deploy"


def test_repository_file_is_never_mistaken_for_a_registered_action() -> None:
    actions = dict.fromkeys(("Deploy", "./deploy.yaml", ".pistage/deploy.yaml"), DEPLOY)
    for commit in (a_commit("checkout: false\ndep: ./deploy.yaml", {"deploy.yaml": DEPLOY}), a_commit(DEPLOY)):
        plan = plan_at(commit, actions)
        (secret,) = next(plan.tasks[0].steps()).secrets
        assert (plan.pins, secret.action, secret.is_exposed) == ((), "", True)


def test_a_registered_action_uses_no_file_of_its_caller() -> None:
    commit = a_commit("uses: {a: [dep: ./b.yaml], b: [dep: A]}", {"b.yaml": "run: x"})
    assert [one.code for one in errors_at(commit, {"A": "name: A\ndep: ./b.yaml"})] == ["file-in-action"]


def test_action_name_may_resemble_a_path_outside_a_repository() -> None:
    assert next(only_task("name: a\ndep: ./b", {"./b": "name: ./b\nrun: y"}).steps()).script == "y"


def test_called_file_has_relative_deps_and_the_git_context() -> None:
    files = {"lib/a.yaml": "uses: {main: [dep: ./b.yaml, dep: ../b.yaml]}", "lib/b.yaml": "run: echo {{ .git.event }}"}
    task = plan_at(a_commit("dep: ./lib/a.yaml", files | {"b.yaml": "run: top"})).tasks[0]
    assert [(step.script, step.action) for step in task.steps()] == [("echo push", "./lib/b.yaml"), ("top", "./b.yaml")]


def test_error_in_a_called_file_names_that_file() -> None:
    (error,) = errors_at(a_commit("dep: ./lib/a.yaml", {"lib/a.yaml": "run: x\niamge: i"}))
    assert error.in_file(FILE).startswith(".pistage/lib/a.yaml:2: ")
    (error,) = errors_at(a_commit("dep: ./a.yaml", {"a.yaml": "dep: ./lib/../b.yaml", "b.yaml": "dep: ./a.yaml"}))
    assert error.in_file(FILE).startswith(".pistage/b.yaml:1: actions have a circular dependency")


def test_lint_warns_about_called_files_that_it_cannot_read() -> None:
    (finding,) = lint_pipeline("on: push\ndep: ./a.yaml", actions=None).findings
    assert (finding.severity, finding.code) == ("warning", "unknown-file")
