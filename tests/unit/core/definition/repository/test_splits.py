"""Tests of reading the key `split`."""

import pytest

from pistage.core.definition.planner.local_runs import with_only
from pistage.core.definition.planner.runtime_expressions import resolve_task
from tests.support.core.definition.commits import a_commit, errors_at, plan_at

SPLIT = "split: {files: 't/*', jobs: 2}"


def text_of(keys: str, more: str = "") -> str:
    return f"on: push\nimage: alpine\ntasks:\n  test: {{{keys}}}\n{more}"


def test_a_split_task_is_a_matrix_for_its_settings_its_dependents_and_only() -> None:
    after = "  sum: {needs: test, env: {JOBS: '{{ .needs.test.legs }}'}, run: x}\n"
    plan = plan_at(a_commit(text_of(f"{SPLIT}, run: x, max_parallel: 1, fail_fast: true", after)))
    assert (matrix := plan.tasks[0].matrix) is not None and (matrix.max_parallel, matrix.fail_fast) == (1, True)
    assert [leg.label for leg in resolve_task(plan.tasks[0], ()).legs or ()] == ["1", "2"]
    assert [leg.label for leg in resolve_task(with_only(plan, ["test:2"]).tasks[0], ()).legs or ()] == ["2"]


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ("split: 4, run: x", "a mapping with 'files' and 'jobs'"),
        ("split: {files: t}, run: x", "needs 'files' and 'jobs'"),
        ("split: {files: t, jobs: 0}, run: x", "split.jobs"),
        ("split: {files: '../t', jobs: 2}, run: x", "contains '..'"),
        ("split: {files: '{{ .matrix.p }}', jobs: 2}, run: x", "which the task does not have"),
        (f"{SPLIT}, checkout: false, run: x", "the task has none"),
        (f"{SPLIT}, deploys: live, run: x", "cannot have 'split'"),
        (f"{SPLIT}, matrix: {{split: [1]}}, run: x", "adds the matrix value"),
        (f"{SPLIT}, matrix: {{n: {list(range(501))}}}, run: x", "has 1002 jobs"),
        (f"{SPLIT}, when: .matrix.split == 1, run: x", "matrix"),
        ("split: {files: t, jobs: 2, retry: some}, run: x", "split.retry"),
    ],
    ids=lambda text: text[:40],
)
def test_a_split_that_could_omit_tests_is_an_error(keys: str, message: str) -> None:
    assert message in errors_at(a_commit(text_of(keys)))[0].message


def test_retry_is_accepted_without_an_effect() -> None:
    splits = (SPLIT, SPLIT.replace("}", ", retry: failed}"))
    plain, with_key = (plan_at(a_commit(text_of(f"{split}, run: make test"))) for split in splits)
    assert with_key == plain


def test_split_in_a_called_file_is_an_error() -> None:
    called = {"lib/t.yaml": f"tasks:\n  t: {{{SPLIT}, run: x}}\n"}
    assert (
        errors_at(a_commit(text_of("dep: ./lib/t.yaml"), called))[0].hint
        == "move 'split' to the calling task, or use 'call' instead of 'dep', in a task of its own"
    )
