"""Tests of `rejected_as`, with which 0.5.0 recognizes a release that was rolled back."""

from dataclasses import replace

from pistage.core.repositories.releases import OrderedDeployment, previous_release, rejected_as
from tests.support.core.release_history import history_of


def test_a_rolled_back_release_is_recognized_by_its_contents_or_its_commit() -> None:
    history = history_of("A B <A")
    good, bad = history[2], history[1]
    assert rejected_as(replace(bad, commit="readme"), history) == bad
    assert rejected_as(replace(bad, watched_contents="rebuilt"), history) == bad
    assert rejected_as(replace(good, commit="B"), history) is None
    assert rejected_as(replace(bad, commit="fix", watched_contents="fixed"), history) is None


def test_unknown_commits_and_contents_never_count_as_equal() -> None:
    def without_facts(text: str) -> list[OrderedDeployment]:
        return [replace(one, commit="", watched_contents="") for one in history_of(text)]

    assert previous_release(without_facts("A b")).title == "A"
    history = without_facts("A B <A")
    assert rejected_as(history[1], history) is None
    history[1] = bad = replace(history[1], commit="B")
    assert rejected_as(bad, history) == bad


def test_another_task_may_deploy_a_rolled_back_commit_but_not_its_contents() -> None:
    history = [replace(one, contents=one.title, watched_contents="") for one in history_of("A B <A")]
    other = replace(history[1], task="docs")
    assert rejected_as(other, history) == history[1]
    assert rejected_as(replace(other, contents="manual"), history) is None
