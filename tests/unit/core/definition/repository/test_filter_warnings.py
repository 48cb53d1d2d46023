"""Tests of warnings about branch, tag and path filters (`on` and `paths`) that are unlikely ever to match."""

import pytest

from pistage.core.definition import Finding, lint_pipeline
from pistage.core.definition.source.event_matching import reason_for_no_run
from tests.support.core.definition.commits import a_commit, errors_at, plan_at

WORK = "uses: {test: {image: i, run: x}}\n"


def findings_of(on: str) -> tuple[Finding, ...]:
    return lint_pipeline(f"on: {on}\n{WORK}", actions=None).findings


@pytest.mark.parametrize(
    ("on", "hint"),
    [
        ("{pull_request: synchronize}", "pull_request: true"),
        ("{pull_request: [main, ready_for_review]}", "pull_request: true"),
        ("\n  push: main,develop", "['main', 'develop']"),
        ("{tag: 'v*;r*'}", "['v*', 'r*']"),
        ("{push: origin/main}", "'main'"),
        ("{pull_request: refs/remotes/upstream/next}", "'next'"),
        ("{push: ['!origin/wip/**']}", "wip/**"),
        ("{push: '*/main'}", "'main'"),
        ("{push: 'refs/pull/*/head'}", "pull_request: true"),
        ("{push: 'refs/**'}", "push: true"),
        ("{push: HEAD}", "main"),
        ("{push: $default-branch}", "name itself"),
        ("{push: 'release/.*'}", "write *"),
        ("{tag: 'v.*'}", "write *"),
        ("{push: -main}", "main"),
        ("{push: all}", "push: true"),
        ("{push: [main, tags]}", "tag: true"),
        ("{push: 'v*.*.*'}", "tag: 'v*.*.*'"),
        ("{tag: published}", "tag: true"),
        ("{tag: main}", "push: main"),
        ("{push: true, paths: src docs}", "['src', 'docs']"),
        ("{push: true, paths: 'src/**,docs/**'}", "['src/**', 'docs/**']"),
        ("{push: true, paths: ./cmd/...}", "'cmd'"),
        ("{push: true, paths: ~/src}", "root of the repository"),
        ("{push: true, paths: $ROOT/src}", "name itself"),
        ("{push: true, paths: ':!docs'}", "'!docs'"),
        ("{push: '!**'}", "exclude less"),
        ("{push: ['!*', '!*/**']}", "exclude less"),
        ("{push: [main, '!main']}", "last match"),
        ("{push: [main, r/lts, '!r/*']}", "last match"),
        ("{tag: ['v[0-9]*', '!v*']}", "last match"),
        ("{push: true, paths: ['!*']}", "exclude less"),
        ("{push: true, paths: [src, '!src/**']}", "last match"),
        ("{push: true, paths: ['docs/**/*.md', '!**/*.md']}", "last match"),
        ("{tag: true, paths: src}", "remove 'paths'"),
        ("{push: false, tag: true, paths: src}", "remove 'paths'"),
        ("{push: false}", "set one to true"),
        ("{push: false, tag: false, pull_request: false, paths: src}", "set one to true"),
    ],
)
def test_filter_that_cannot_match_is_refused_with_a_hint(on: str, hint: str) -> None:
    (found,) = findings_of(on)
    assert found.path.startswith("on") and hint in str(found.hint)
    assert found.severity == ("warning" if hint == "set one to true" else "error"), "false does what it says"


@pytest.mark.parametrize(
    "on",
    [
        "[push, pull_request]",
        "{push: , tag: true, pull_request: false}",
        "{push: [main, opened, 'upstream/*', 'v1.*', 'v*', '*/fix', 'a[,]b', 'gh-readonly-queue/**']}",
        "{tag: ['v*.*.*', 'v[0-9]*.*', '!v*-*', 'pkg@*']}",
        "{push: ['!*']}",
        "{push: ['!**', main]}",
        "{push: ['r/**', '!r/*']}",
        "{push: ['a*', '!a?*']}",
        "{tag: ['v[0-9]*', '!v0*', '!v9*']}",
        "{push: true, paths: ['*', '!*/*']}",
        "{push: true, paths: [src, '!src/**/*.md', 'My[ ]Files', '.*', .github, 'app/(shop)/$id.tsx']}",
        "{push: true, paths: ['!docs', '!**/*.md']}",
        "{push: true, tag: true, paths: src}",
    ],
)
def test_event_filter_that_can_match_gets_no_warning(on: str) -> None:
    assert findings_of(on) == ()


def test_each_odd_pattern_is_reported_at_its_line() -> None:
    assert [one.line for one in findings_of("\n  pull_request:\n    - opened\n    - main\n    - closed")] == [3, 5]


def test_the_paths_of_a_task_are_checked_too() -> None:
    (found,) = lint_pipeline("on: push\nuses: {test: {image: i, run: x, paths: src docs}}\n", actions=None).findings
    assert (found.severity, found.path) == ("error", "uses.test.paths")


def test_filter_that_cannot_match_fails_the_run_of_any_push() -> None:
    commit = a_commit(f"on: {{push: origin/main}}\n{WORK}", branch="main")
    assert reason_for_no_run(commit) is None
    assert [one.code for one in errors_at(commit)] == ["never-matches"]


def test_branch_with_a_suspicious_name_runs_with_a_character_class() -> None:
    commit = a_commit(f"on: {{push: '[o]rigin/main'}}\n{WORK}", branch="origin/main")
    assert reason_for_no_run(commit) is None and not plan_at(commit).refusal
