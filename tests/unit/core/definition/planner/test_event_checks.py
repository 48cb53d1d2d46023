"""Tests of the warnings from planning a file for the events in its `on`."""

import pytest

from pistage.core.definition import lint_pipeline
from pistage.core.definition.planner.event_checks import event_warnings
from pistage.core.plans.git import GitEvent, GitFacts
from pistage.core.repositories.commits import Commit

FILE = ".pistage/ci.yaml"
USUAL = "{push: main, pull_request: true}"


def codes_of(on: str, keys: str) -> list[str]:
    text = f"on: {on}\nimage: a\ntasks:\n  test:\n    {keys}\n    run: x $PISTAGE_SPLIT\n"
    git = GitFacts(repository="", event=GitEvent.LOCAL, commit="", default_branch="main", file=FILE, directory="/shop")
    commit = Commit(git=git, files={FILE: text.encode()})
    checked = lint_pipeline(text, actions={}.get, commit=commit)
    return [one.code for one in (*checked.findings, *event_warnings(checked, commit, {}.get, now_ms=1))]


@pytest.mark.parametrize(
    ("on", "when", "can_run"),
    [
        (USUAL, ".git.branch | starts_with('release/')", False),
        (USUAL, ".git.tag and .git.sender == 'a'", False),
        (USUAL, "[always, .git.event == 'schedule']", False),
        ("pull_request", ".git.branch == 'main'", False),
        (USUAL, ".git.branch == 'main'", True),
        (USUAL, ".git.tag or .git.sender == 'a'", True),
        (USUAL, ".git.event == 'local'", True),
        ("push", ".git.event != 'push'", True),
        ("{push: main}", ".git.pull_request", True),
        ("{push: [main, 'release/*']}", ".git.branch == 'release/7'", True),
        ("{push: ['!main']}", ".git.branch == 'topic'", True),
        ("{push: main, manual: true}", ".git.tag", True),
        ("push\nschedule: '0 3 * * *'", ".git.event == 'schedule'", True),
    ],
)
def test_a_condition_is_reported_only_if_no_event_can_meet_it(on: str, when: str, can_run: bool) -> None:
    assert ("never-runs" not in codes_of(on, f"when: {when}")) == can_run


@pytest.mark.parametrize(
    "keys", ["env: {A: '{{.State.Running}}'}", "env: {A: '{{ .secrets.token }}'}", "when: .branch == 'main'"]
)
def test_a_missing_parameter_is_reported_once_unless_the_start_is_manual(keys: str) -> None:
    assert codes_of(USUAL, keys).count("missing-parameter") == 1
    assert "missing-parameter" in codes_of("{tag: 'v[2-9].?.*'}", keys)
    assert "missing-parameter" not in codes_of("manual", keys)


def test_a_value_is_checked_for_each_event() -> None:
    keys = "env: {A: '{{ .git.pull_request.number + 1 }}'}"
    assert (codes_of("pull_request", keys), len(codes_of(USUAL, keys))) == ([], 1)


@pytest.mark.parametrize(
    ("keys", "codes"),
    [
        ("split: {files: '*.py', jobs: 2}\n    workdir: api", ["split-workdir"]),
        ("split: {files: '*.py', jobs: 2}\n    workdir: .", []),
        ("cache: {key: k, paths: [web/node_modules/], files: lock}", []),
        ("cache: {key: k, paths: [.venv], files: lock, fallback: false}", []),
        ("cache: {key: k, paths: [.venv], fallback: true}", []),
        ("cache: {key: k, paths: [.venv], fallback: false}", ["no-effect"]),
    ],
)
def test_keys_that_would_give_a_push_the_wrong_files_are_reported(keys: str, codes: list[str]) -> None:
    assert codes_of(USUAL, keys) == codes
