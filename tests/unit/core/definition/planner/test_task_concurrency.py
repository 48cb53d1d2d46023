"""Tests of planning the `concurrency` of a task."""

import pytest

from pistage.core.definition.planner.runtime_expressions import ResolutionError, resolve_task
from pistage.core.plans.plan import Concurrency
from pistage.errors import PistageError
from tests.support.core.definition.documents import only_task, plan_of


def file_with(keys: str) -> str:
    return f"name: Job\nimage: alpine\nwith: {{db: eu, n: 3}}\ntasks:\n  load: {{run: x, {keys}}}\n"


@pytest.mark.parametrize(
    ("written", "group", "limit"),
    [("2", "Job/load", 2), ("db", "db", 1), ("{group: 'db-{{ .db }}', limit: '{{ .n }}'}", "db-eu", 3)],
)
def test_each_form_gives_a_group_and_a_limit(written: str, group: str, limit: int) -> None:
    assert only_task(file_with(f"concurrency: {written}")).concurrency == Concurrency(group=group, limit=limit)


def test_each_matrix_job_can_have_its_own_group() -> None:
    task = only_task(file_with("matrix: {r: [a, b]}, concurrency: 'db-{{ .matrix.r }}'"))
    assert [leg.task.values for leg in resolve_task(task, []).legs] == [("db-a",), ("db-b",)]


def test_invalid_name_from_a_matrix_fails_the_task() -> None:
    with pytest.raises(ResolutionError, match="its concurrency group"):
        resolve_task(only_task(file_with("matrix: {r: ['..']}, concurrency: '{{ .matrix.r }}'")), [])


@pytest.mark.parametrize(
    ("written", "message"),
    [
        ("0", "concurrency"),
        ("[a, b]", "one group"),
        ("{group: a, overflow: cancel-old}", "overflow"),
        ("1, on_partition: continue", "could exceed"),
    ],
)
def test_limit_that_cannot_be_kept_is_refused(written: str, message: str) -> None:
    with pytest.raises(PistageError, match=message):
        only_task(file_with(f"concurrency: {written}"))


def test_dep_does_not_drop_the_limit_of_an_action() -> None:
    with pytest.raises(PistageError, match="has 'concurrency'"):
        only_task("name: Caller\ndep: Job\n", {"Job": file_with("concurrency: 1")})


def test_called_task_keeps_its_own_group() -> None:
    plan = plan_of("name: Caller\ntasks: {a: {call: Job}, b: {call: Job}}\n", {"Job": file_with("concurrency: 1")})
    assert [plan.task_of(f"{call}/load").concurrency for call in "ab"] == [Concurrency(group="Job/load")] * 2
