"""Tests of which tasks a local run skips because nobody has confirmed its deployments."""

import pytest

from pistage.core.definition import PlanningResult, build_plan
from pistage.core.definition.planner.local_runs import with_only
from pistage.core.definition.planner.tree_deployments import skip_deployments
from pistage.errors import PistageError
from pistage.value import replace

RELEASE = """
name: Release
image: a
tasks:
  test: {run: x}
  staging: {needs: test, deploys: staging, matrix: {region: [eu, us]}, run: "x {{ .matrix.region }}"}
  smoke: {needs: staging, run: x}
  production: {needs: smoke, deploys: production, run: x}
  announce: {needs: production, run: x}
  clean: {needs: production, when: always, run: x}
  docs: {needs: test, run: x}
"""


def planned(text: str) -> PlanningResult:
    return build_plan(text, actions=lambda _: None, parameters={})


def test_deployments_and_the_tasks_after_them_are_skipped() -> None:
    result = skip_deployments(planned(RELEASE))
    assert {task.name for task in result.plan.tasks if task.skip_reason is None} == {"test", "clean", "docs"}
    assert [one.message.split("'")[1] for one in result.findings if one.code == "withheld"] == ["staging", "production"]


def test_a_plan_without_deployments_stays_as_it_is() -> None:
    before = planned("name: Test\nimage: a\nrun: x\n")
    assert skip_deployments(before) == before


@pytest.mark.parametrize("name", ["production", "announce"])
def test_selecting_a_task_confirms_no_deployment(name: str) -> None:
    whole = planned(RELEASE)
    with pytest.raises(PistageError, match="--yes"):
        skip_deployments(replace(whole, plan=with_only(whole.plan, [name])))


@pytest.mark.parametrize("has_unchanged_tasks", [False, True])
def test_a_skipped_deployment_fails_no_run_of_an_edit_that_needs_no_test(has_unchanged_tasks: bool) -> None:
    result = skip_deployments(replace(planned(RELEASE), has_unchanged_tasks=has_unchanged_tasks))
    assert result.has_external_skips is not has_unchanged_tasks
