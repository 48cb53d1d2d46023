"""Tests of which Git events (pushes, tags, pull requests) start a run of a pipeline file.

The `on` key selects events and refs, and `paths` selects changed files. A skip marker is text such as `[skip ci]` in a
commit message.
"""

import pytest

from pistage.core.definition import build_plan, lint_pipeline
from pistage.core.definition.source.event_matching import reason_for_no_run
from pistage.core.plans.git import GitEvent
from pistage.core.plans.plan import FailureClass, Retry
from tests.support.core.definition.commits import EXAMPLE, a_commit, errors_at, of_pull_request, of_tag, plan_at
from tests.support.core.definition.documents import library, only_task

WORK = "uses: {test: {image: i, run: x}}\n"


def runs(on: str, changed: tuple[str, ...] | None = None, **facts: object) -> bool:
    text = f"on: {on}\n{WORK}"
    assert lint_pipeline(text, actions=None).findings == ()
    return reason_for_no_run(a_commit(text, changed=changed, **facts)) is None


def test_manual_example_deploys_only_from_main() -> None:
    found = lint_pipeline(EXAMPLE, actions=None)
    assert (found.findings, found.parameters_needed) == ((), ())
    plan = plan_at(commit := a_commit(EXAMPLE))
    assert (plan.name, plan.git, plan.task_of("deploy").skip_reason) == ("shop/prices/CI", commit.git, None)
    for facts in ({"branch": "release/1"}, of_tag("v1"), of_pull_request(branch="main")):
        assert reason_for_no_run(commit := a_commit(EXAMPLE, **facts)) is None
        assert plan_at(commit).task_of("deploy").skip_reason


@pytest.mark.parametrize(
    ("on", "facts", "expected"),
    [
        ("push", {"branch": "a/b"}, True),
        ("push", of_tag("v1"), False),
        ("[push, pull_request]", of_pull_request(), True),
        ("{push: , tag: }", of_tag("v1"), True),
        ("{push: false, tag: true}", {}, False),
        ("{push: main}", {"branch": "main/x"}, False),
        ("{push: 'release/*'}", {"branch": "release/1/x"}, False),
        ("{push: 'release/**'}", {"branch": "release/1/x"}, True),
        ("{push: ['!wip/**']}", {}, True),
        ("{push: ['!wip/**']}", {"branch": "wip/a"}, False),
        ("{push: ['r/*', '!r/old*', r/old-lts]}", {"branch": "r/old-lts"}, True),
        ("{push: [1.10]}", {"branch": "1.10"}, True),
        ("{pull_request: main}", of_pull_request("next", branch="main"), False),
        ("{pull_request: main}", of_pull_request("main"), True),
        ("{pull_request: true}", {"pull_request": of_pull_request()["pull_request"]}, False),
    ],
)
def test_event_matches_by_kind_and_ref_name(on: str, facts: dict[str, object], expected: bool) -> None:
    assert runs(on, **facts) is expected


@pytest.mark.parametrize(
    ("paths", "changed", "expected"),
    [
        ("src", ("src/a/b.py",), True),
        ("src", ("docs/src",), False),
        ("src", (), False),
        ("src", None, True),
        ("'**.md'", ("a/b.md",), True),
        ("['!docs/', '!**/*.md']", ("docs/a.png", "README.md"), False),
        ("['!docs/', '!**/*.md']", ("docs/a.png", "main.py"), True),
        ("[src, '!**/*.md']", ("src/README.md", "other.py"), False),
    ],
)
def test_paths_require_a_matching_changed_file(paths: str, changed: tuple[str, ...] | None, expected: bool) -> None:
    assert runs(f"{{push: true, paths: {paths}}}", changed) is expected
    task = plan_at(a_commit(f"uses: {{a: {{paths: {paths}, run: x}}}}", changed=changed)).task_of("a")
    assert (task.skip_reason is None) is expected


def test_tags_and_schedules_ignore_paths_and_skip_markers() -> None:
    for facts in (of_tag("v1"), {"event": GitEvent.SCHEDULE}):
        assert runs("{push: true, tag: true, paths: src}", ("docs/a",), message="[skip ci]", **facts)


def test_task_skipped_by_paths_does_not_block_dependents() -> None:
    text = "uses: {a: {run: x}, b: {needs: a, paths: web, run: x}, c: {needs: b, run: x}}"
    plan = plan_at(a_commit(text, changed=("api/a",)))
    assert plan.task_of("b").skip_reason == "no changed file fits web"
    assert (plan.task_of("c").needs, plan.task_of("c").skip_reason) == (("b", "a"), None)


@pytest.mark.parametrize("words", ["[skip ci]", "[CI SKIP]", "[no ci]", "[skip-ci]", "[skip actions]", "***NO_CI***"])
def test_skip_marker_in_the_commit_message_prevents_a_run(words: str) -> None:
    assert not runs("push", message=f"Mend\n\n{words}")
    assert not runs("pull_request", message=words, **of_pull_request())
    assert runs("push", message="skip ci")


@pytest.mark.parametrize(
    ("on", "hint"),
    [
        ("{push: refs/heads/main}", "push: 'main'"),
        ("{push: 'refs/tags/v*'}", "tag: 'v*'"),
        ("{tag: 'v[0-9]+.[0-9]+'}", "'v[0-9]*'"),
        ("{push: '{a, b}'}", "write a list"),
        ("{push: 'a b'}", "release/*"),
        ("{push: 'a**'}", "'/**'"),
        ("{push: 'v[1'}", "close it"),
        ("{push: '{{ .x }}'}", "'when'"),
        ("{push: yes}", "true or false"),
        ("[push: main]", "remove the '-'"),
        ("{push: []}", "'*'"),
        ("{pussh: true}", "did you mean 'push'?"),
        ("{paths: src}", "push: main"),
        ("{push: true, paths: /src}", "'src'"),
        ("{push: true, paths-ignore: ['docs/**']}", "paths: ['!docs/**']"),
        ("{push: {branches-ignore: [main], tags: ['v*']}}", "write push: ['!main'], tag: ['v*'] in 'on'"),
        ("{push: {tags-ignore: ['v*']}}", "write tag: ['!v*'] in 'on'"),
        ("{pull_request: {branches-ignore: [a], paths: [b]}}", "write pull_request: ['!a'], paths: ['b'] in 'on'"),
        ("[push, workflow_dispatch]", "manual: true"),
        ("{schedule: [{cron: '0 0 * * *'}]}", "at the top level"),
    ],
)
def test_invalid_on_key_gets_a_hint_and_fails_the_run(on: str, hint: str) -> None:
    for work in (WORK, "run: x\n"):
        text = f"name: a\non: {on}\n{work}"
        (error,) = lint_pipeline(text, actions=None).errors
        assert hint in (error.hint or "") and error.line == 2
        assert reason_for_no_run(a_commit(text, branch="other")) is None
        assert errors_at(a_commit(text), is_stored=True) == [error]
        assert build_plan(text, actions=library({}), is_stored=True).plan.tasks  # earlier releases ignored `on`


def test_on_key_in_a_single_step_file_accepts_both_events_and_retry() -> None:
    assert reason_for_no_run(a_commit("on: {retry: 2}\nrun: x")) == "it has no 'on'"
    commit = a_commit("on: {push: main, retry: 2}\nrun: x")
    assert reason_for_no_run(commit) is None
    (step,) = plan_at(commit).tasks[0].steps()
    assert step.retries == 2
    assert only_task("name: a\non: {retry: 2}\nrun: x").retry == Retry()


def test_file_triggered_by_git_events_does_not_retry_failures_by_default() -> None:
    assert set(plan_at(a_commit(f"on: push\n{WORK}")).tasks[0].retry.limits) == {FailureClass.LOST, FailureClass.PULL}
    assert plan_at(a_commit(f"on: push\nretry: 2\n{WORK}")).tasks[0].retry.limits[FailureClass.FAILURE] == 2
