"""Tests of reading the `changed` key, and of the events that it filters."""

import pytest

from pistage.core.definition import lint_pipeline
from pistage.core.definition.source.event_matching import reason_for_no_run
from pistage.core.plans.git import GitEvent
from pistage.core.repositories.commits import PushedChanges
from pistage.value import replace
from tests.support.core.definition.commits import a_commit, of_pull_request, plan_at
from tests.support.core.definition.documents import library

DOCS = PushedChanges(paths=("docs/a.md",))


@pytest.mark.parametrize(
    ("on", "changed", "code"),
    [
        ("push", "[]", "bad-pattern"),
        ("push", "/etc", "bad-pattern"),
        ("push", "{unless: true}", "no-files"),
        ("push", "{files: a, unless: always}", "bad-condition"),
        ("{push: true, changed: {tag: a}}", "a", "unknown-key"),
        ("{push: true, changed: {push: true}}", "a", "wrong-kind"),
    ],
)
def test_invalid_changed_is_an_error(on: str, changed: str, code: str) -> None:
    found = lint_pipeline(f"name: a\non: {on}\ntasks: {{a: {{changed: {changed}, run: x}}}}", actions=None)
    assert [one.code for one in found.errors] == [code]


def test_on_changed_can_differ_by_event() -> None:
    text = "on: {push: true, pull_request: true, changed: {push: [src], pull_request: [docs]}}\nrun: x"
    assert reason_for_no_run(replace(a_commit(text), pushed=DOCS)) == "the push changes no file that matches src"
    assert reason_for_no_run(replace(a_commit(text, **of_pull_request()), pushed=DOCS)) is None


@pytest.mark.parametrize("event", [GitEvent.TAG, GitEvent.SCHEDULE, GitEvent.MANUAL, GitEvent.LOCAL])
def test_events_without_a_push_are_not_filtered(event: GitEvent) -> None:
    commit = a_commit("on: {push: true, changed: src}\ntasks: {a: {changed: src, run: x}}", event=event)
    (task,) = plan_at(commit).tasks
    assert (task.skip_reason, task.refusal) == (None, "")


def test_local_run_does_not_leave_out_a_file_for_its_changed() -> None:
    commit = a_commit("on: {push: true, changed: src}\nrun: x", directory="/home/ada/shop")
    assert reason_for_no_run(replace(commit, pushed=DOCS)) is None


def test_changed_in_a_registered_action_is_reported() -> None:
    action = "name: Ship\nimage: alpine\ntasks: {a: {changed: VERSION, run: x}}"
    found = lint_pipeline("name: a\ndep: Ship", actions=library({"Ship": action}))
    assert [(one.code, one.severity) for one in found.findings] == [("no-effect", "warning")]
