"""Each pipeline of the manual has the same tasks when it is called, including those that tests cannot run."""

import json
import re

import pytest

from pistage.core.definition import build_plan
from pistage.core.plans.plan import Task
from pistage.value import replace
from tests.support.calls.documents import document_of
from tests.support.core.definition.commits import a_commit
from tests.support.core.definition.documents import library
from tests.support.manual_pipelines import ACTIONS, DEFINITIONS


def described(task: Task, call: str) -> str:
    """Return a task as text, without what only tells where it comes from."""
    text = repr(replace(task, gang=bool(task.gang))).replace(f"'{call}/", "'")
    text = re.sub(r"\b(action|origin|shared|called_by|call)=('[^']*'|\"[^\"]*\"|None)", "", text)
    return re.sub(r"-[0-9a-f]{12}'", "'", text)


@pytest.mark.parametrize("example", DEFINITIONS, ids=lambda example: example.at)
def test_every_pipeline_of_the_manual_has_the_same_tasks_when_called(example) -> None:
    document = {"name": "ci"} | document_of(example.text)
    text = json.dumps({key: value for key, value in document.items() if key != "concurrency"})

    def plan(source: str) -> tuple[Task, ...]:
        commit = a_commit(source, {"callee.yaml": text}) if example.is_of_repository else None
        actions = library(ACTIONS | {"Callee": text})
        return build_plan(source, actions=actions, default_image="alpine:3", commit=commit).plan.tasks

    alone, callee = plan(text), "./callee.yaml" if example.is_of_repository else "Callee"
    calls = ["one"] if any(task.deploys for task in alone) else ["one", "two"]  # an environment has one deployment
    called = plan(json.dumps({"name": "Caller", "tasks": {call: {"call": callee} for call in calls}}))
    for call in calls:
        within = [described(task, call) for task in called if task.name.startswith(f"{call}/")]
        assert within == [described(task, call) for task in alone]
