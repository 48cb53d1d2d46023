"""Tests of an optimization that keeps plans (expanded pipelines) small: parameters shared by steps are stored once.

They are copied back to every step before a task is sent to an agent.
"""

import json

import pytest

from pistage.core.codec import from_json, to_json
from pistage.core.definition import build_plan
from pistage.core.limits import PARAMETERS_MAX, PLAN_BYTES_MAX
from pistage.core.plans.env_vars import environment_of
from pistage.core.plans.plan import Parameter, Plan, Task
from pistage.core.plans.shared_parameters import plan_for_display, with_shared_parameters
from pistage.errors import PistageError
from tests.support.core.definition.documents import library, plan_of

MANY = {f"p{number}": f"value {number}" for number in range(PARAMETERS_MAX - 1)}


def steps(count: int, **more: object) -> str:
    work = [{"image": "i", "run": f"echo {number}"} for number in range(count)]
    work[-1] |= {"with": {"p1": "nearer", "own": 1}}  # type: ignore[dict-item]
    return json.dumps({"name": "a", "uses": {"main": work}, "with": MANY} | more)


def given(task: Task) -> list[tuple[Parameter, ...]]:
    return [step.parameters for step in task.steps()]


def test_parameters_that_steps_share_are_stored_once() -> None:
    plan = plan_of(steps(100))
    assert len(to_json(Plan, plan)) < PLAN_BYTES_MAX // 20
    (task,) = from_json(Plan, to_json(Plan, plan)).tasks
    *others, last = (environment_of(step) for step in with_shared_parameters(task).steps())
    expected = {f"PISTAGE_PARAM_{name.upper()}": value for name, value in MANY.items()}
    assert all(one == expected for one in others)
    assert last == expected | {"PISTAGE_PARAM_P1": "nearer", "PISTAGE_PARAM_OWN": "1"}


def test_a_displayed_plan_is_the_same_with_and_without_shared_parameters() -> None:
    text = steps(3)
    apart = build_plan(text, actions=library({}), may_share=False).plan
    shared = build_plan(text, actions=library({})).plan
    assert not apart.tasks[0].parameters
    assert given(shared.tasks[0])[:2] == [(), ()]
    assert plan_for_display(shared) == plan_for_display(apart)
    assert with_shared_parameters(shared.tasks[0], has_origins=True) == apart.tasks[0]


def test_few_parameters_are_stored_on_each_step() -> None:
    (task,) = plan_of("name: a\nimage: i\nrun: x\nwith: {a: 1, b: 2}\n").tasks
    assert (task.parameters, len(given(task)[0]), with_shared_parameters(task)) == ((), 2, task)


def test_shared_parameters_do_not_reach_actions_and_work_in_pipeline_json() -> None:
    action = {"Act": "name: Act\nimage: i\nuses: {main: [{image: i, run: x}, {run: y}]}\nwith: {z: 1}\n"}
    text = json.dumps({"name": "a", "uses": {"main": [{"image": "i", "run": "x"}, {"dep": "Act"}]}, "with": MANY})
    first, *inner = given(with_shared_parameters(plan_of(text, action).tasks[0]))
    assert (len(first), [[one.name for one in each] for each in inner]) == (len(MANY), [["z"], ["z"]])
    pipeline = {"name": "a", "pipelineTasks": [{"name": "t", "steps": [{"image": "i"}] * 2}]}
    (task,) = build_plan(json.dumps(pipeline), actions=library({}), parameters=MANY).plan.tasks
    assert [len(each) for each in (task.parameters, *given(task), *given(with_shared_parameters(task)))] == [
        999,
        0,
        0,
        999,
        999,
    ]


def test_parameters_too_large_for_a_message_to_an_agent_are_refused() -> None:
    with pytest.raises(PistageError, match="are given 4 MiB of parameters"):
        plan_of(steps(200))
