"""Tests of a pipeline file's `tasks` key, which is accepted wherever its older name `uses` is.

A stored file is one that the server accepted earlier, and must keep its meaning.
"""

import re

import pytest

from pistage.core.definition import build_plan, lint_pipeline
from pistage.core.definition.other_tools.documents import OtherTool, tool_of
from pistage.core.values.documents import read_tree
from pistage.core.values.nodes import MapNode
from tests.support.core.definition.documents import library, plan_of, refused
from tests.support.core.definition.wrong import ACTIONS, WRONG

TASKS = "tasks: {build: {run: make}, test: {needs: build, run: make test}}\n"
TOP = "name: a\nimage: alpine\n"


def test_tasks_and_uses_give_the_same_plan() -> None:
    assert plan_of(TOP + TASKS) == plan_of(TOP + TASKS.replace("tasks", "uses"))


def test_action_can_use_the_tasks_key() -> None:
    (task,) = plan_of("name: b\ndep: a\n", {"a": TOP + TASKS}).tasks
    assert [step.script for step in task.steps()] == ["make", "make test"]


def test_on_key_accepts_only_events_in_a_file_with_tasks() -> None:
    assert lint_pipeline("image: alpine\non: {push: main}\n" + TASKS, actions=None).findings == ()
    assert not lint_pipeline(TOP + "on: {retry: 2}\n" + TASKS, actions=None).is_ok


def test_errors_match_those_for_uses_but_name_the_tasks_key() -> None:
    texts = [one.text for one in WRONG if isinstance(one.text, str) and re.search(r"(?m)^uses:\n  \w", one.text)]
    texts = [text for text in texts if not re.search(r"(?m)^(run|script|pipeline\w*|tasks):", text)]
    assert len(texts) > 10
    for text in texts:
        old, new = refused(text, ACTIONS), refused(re.sub(r"(?m)^uses:", "tasks:", text), ACTIONS)
        paths = [one["path"] if one["action"] else re.sub("^uses", "tasks", str(one["path"])) for one in old]
        assert [(one["code"], one["path"]) for one in new] == list(
            zip((one["code"] for one in old), paths, strict=True)
        )


@pytest.mark.parametrize(
    ("work", "message"),
    [
        ("uses: {main: {run: x}}", "'tasks' cannot be combined with 'uses', its older name"),
        ("run: x", "'tasks' cannot be combined with a top-level command"),
        ("command: x", "'tasks' cannot be combined with a top-level command"),
        ("pipelineTasks: [{name: main, steps: [{image: a}]}]", "'tasks' is called 'pipelineTasks' here"),
    ],
)
def test_tasks_key_next_to_other_commands_is_rejected_unless_the_file_is_stored(work: str, message: str) -> None:
    """Earlier releases also ignore `tasks` in such a stored file, so a leader change does not change what runs."""
    text = f"{'name: a' if 'pipeline' in work else TOP}\n{work}\n{TASKS}"
    assert [one["message"] for one in refused(text)] == [message]
    stored = build_plan(text, actions=library({}), is_stored=True)
    assert [task.name for task in stored.plan.tasks] == ["main"]
    assert [one.message for one in stored.findings] == [f"{message}; it is ignored"]


@pytest.mark.parametrize(
    ("text", "tool"),
    [
        (TASKS, None),
        ("tasks: {script: [{run: x}], trigger: {run: x}}", None),
        ("tasks: {script: [make]}", OtherTool.GITLAB),
        ("tasks: {extends: .base}\ntest: {script: make}", OtherTool.GITLAB),
        ("hosts: all\ntasks: [{name: a, shell: ls}]", OtherTool.UNKNOWN),
        ('{"tasks": [{"name": "a", "steps": [{"image": "a"}]}]}', OtherTool.UNKNOWN),
    ],
)
def test_tasks_key_of_other_tools_is_recognized(text: str, tool: OtherTool | None) -> None:
    root = read_tree(text).root
    assert isinstance(root, MapNode)
    assert tool_of(root) is tool
