"""Labels that no agent can match together are rejected."""

import json

import pytest

from pistage.core import demand
from pistage.core.definition.planner.planning import lint_pipeline
from tests.support.core.definition.documents import plan_of, refused


def two_tasks(one: str, two: str, shared: str | None = "volumes", **of_two: object) -> str:
    tasks = {"one": {"agent": one, "run": "a"}, "two": {"agent": two, "run": "b", **of_two}}
    keys = {shared: ["data:/data" if shared == "volumes" else "back"]} if shared else {}
    return json.dumps({"name": "Zones", "image": "alpine", **keys, "tasks": tasks})


@pytest.mark.parametrize("shared", ["volumes", "networks"])
@pytest.mark.parametrize(
    ("one", "two"), [("z=a", "z=b"), ("z=a", "!z"), ("z", "!z"), ("z in [a, b]", "z not in [a, b, c]")]
)
def test_colocated_tasks_with_contradictory_labels_are_rejected(one: str, two: str, shared: str) -> None:
    assert [found["code"] for found in refused(two_tasks(one, two, shared))] == ["agent-conflict"]
    assert len(plan_of(two_tasks(one, two, None)).tasks) == 2


@pytest.mark.parametrize(
    ("one", "two"), [("z=a", "y=b"), ("z", "z not in [a]"), ("!z", "z not in [a]"), ("z in [a, b]", "z in [b, c]")]
)
def test_compatible_labels_are_accepted(one: str, two: str) -> None:
    assert [task.gang for task in plan_of(two_tasks(one, two)).tasks] == ["g1", "g1"]


def test_steps_with_contradictory_labels_are_rejected() -> None:
    text = "name: a\nimage: alpine\ntasks: {one: [{run: a, agent: z=a}, {run: b, agent: z=b}]}"
    assert [found["code"] for found in refused(text)] == ["agent-conflict"]


def test_labels_of_a_skipped_task_restrict_no_other_task() -> None:
    first, _ = demand.demands_of(plan_of(two_tasks("z=a", "z=b", when=".z == 'b'"), None, {"z": "a"}))
    assert list(map(demand.constraint_text, demand.from_json(first).constraints)) == ["z=a"]


@pytest.mark.parametrize(("when", "severity"), [("success", "error"), (".z == 'b'", "warning")])
def test_lint_only_warns_if_a_task_may_be_skipped(when: str, severity: str) -> None:
    findings = lint_pipeline(two_tasks("z=a", "z=b", when=when), actions=None).findings
    assert [one.severity for one in findings if one.code == "agent-conflict"] == [severity]
