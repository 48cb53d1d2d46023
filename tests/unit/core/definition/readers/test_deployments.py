"""Tests of the `deploys` and `retires` keys, which name the environment of a task."""

import pytest

from pistage.core.definition import build_plan
from pistage.errors import PistageError

HEAD = "name: CI\nimage: alpine\n"


@pytest.mark.parametrize(
    "text",
    [
        HEAD + "with: {part: api}\ntasks:\n  ship: {deploys: 'production/{{ .part }}', run: x}",
        HEAD + "deploys: production/api\nrun: x",
        '{"name": "CI", "pipelineTasks": [{"name": "a", "deploys": "production/api",'
        ' "steps": [{"image": "alpine", "command": ["x"]}]}]}',
    ],
)
def test_the_plan_has_the_environment(text: str) -> None:
    assert [task.deploys for task in build_plan(text, actions=lambda _: None).plan.tasks] == ["production/api"]


@pytest.mark.parametrize(
    "text",
    [
        HEAD + "retires: review/a\nrun: x",
        '{"name": "CI", "pipelineTasks": [{"name": "a", "retires": "review/a",'
        ' "steps": [{"image": "alpine", "command": ["x"]}]}]}',
    ],
)
def test_a_retirement_is_a_deployment(text: str) -> None:
    [task] = build_plan(text, actions=lambda _: None).plan.tasks
    assert (task.deploys, task.is_retirement) == ("review/a", True)


@pytest.mark.parametrize(
    ("tasks", "said"),
    [
        ("a: {deploys: 'review/', run: x}", "is not a valid environment name"),
        ("a: {deploys: '..', run: x}", "is not a valid environment name"),
        ("a: {deploys: true, run: x}", "a string"),
        ("a: {deploys: p, run: x}, b: {deploys: p, run: x}", "both deploy to 'p'"),
        ("a: {deploys: p, on_partition: continue, run: x}", "must stop when its agent loses contact"),
        ("a: {deploys: 'p/{{ .matrix.n }}', matrix: {n: [a]}, run: x}", "is one deployment"),
        ("a: {retires: production, run: x}", "only an environment in review/ can be retired"),
        ("a: {retires: review/../production, run: x}", "is not a valid environment name"),
        ("a: {deploys: review/a, retires: review/a, run: x}", "cannot have both"),
        ("a: {deploys: review/a, run: x}, b: {retires: review/a, run: x}", "deploy to and retire 'review/a'"),
    ],
)
def test_invalid_deployment_is_rejected(tasks: str, said: str) -> None:
    with pytest.raises(PistageError, match=said):
        build_plan(f"{HEAD}tasks: {{{tasks}}}", actions=lambda _: None)
