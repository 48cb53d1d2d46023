"""Tests of reading an environment's history as releases."""

from dataclasses import replace

import pytest

from pistage.core.repositories.releases import OrderedDeployment, previous_release, rejected_as, rolled_back


def history_of(text: str) -> list[OrderedDeployment]:
    """Parse deployments, oldest first: a letter is a release, `<` marks a rollback and `!` a failure.

    Releases in lower case come from a second task. `+` marks a protected deployment, and `X` is a retirement.
    """
    names = [(word.strip("<!+"), word) for word in text.split()]
    return [
        OrderedDeployment(
            title=name,
            age=age,
            commit=name.upper(),
            task=str(name.islower()),
            release=ord(name),
            watched_contents=name,
            is_rollback="<" in word,
            is_protected="+" in word,
            is_retirement=name == "X",
            has_succeeded="!" not in word,
        )
        for age, (name, word) in reversed(list(enumerate(names)))
    ]


@pytest.mark.parametrize(
    ("history", "target", "rejected"),
    [
        ("A", "", ""),
        ("A A", "", ""),
        ("A B B B", "A", ""),
        ("A B A", "B", ""),
        ("A B C!", "B", ""),
        ("A B! C", "A", ""),
        ("A B C <B", "A", "C"),
        ("A B C <B!", "B", "C"),
        ("A B C <B <A", "", "BC"),
        ("A B <A C", "A", "B"),
        ("A B <A B", "A", ""),
        ("A B C <A <C", "A", "B"),
        ("A a B b", "a", ""),
        ("a A b B <a", "B", "b"),
        ("A a", "", ""),
        ("A b", "A", ""),
        ("A b C", "A", ""),
        ("A B A C <A", "B", "C"),
        ("A b <A", "", "b"),
        ("A+ B+ C D E+", "B", ""),
        ("A B C+", "", ""),
        ("A B+ C", "B", ""),
        ("A+ B C", "B", ""),
        ("A B X", "", ""),
        ("A B X C", "", ""),
        ("A B X!", "A", ""),
    ],
)
def test_rollback_goes_to_the_last_different_release_that_was_not_rejected(history: str, target: str, rejected: str):
    found = previous_release(history_of(history))
    assert (found.title if found else "") == target
    assert "".join(sorted(map(chr, rolled_back(history_of(history))))) == rejected


def test_a_rolled_back_release_is_recognized_by_its_contents_or_its_commit() -> None:
    history = history_of("A B <A")
    good, bad = history[2], history[1]
    assert rejected_as(replace(bad, commit="readme"), history) == bad
    assert rejected_as(replace(bad, watched_contents="rebuilt"), history) == bad
    assert rejected_as(replace(good, commit="B"), history) is None
    assert rejected_as(replace(bad, commit="fix", watched_contents="fixed"), history) is None


def test_a_rollback_to_a_release_that_left_the_history_rejects_only_newer_ones() -> None:
    rollback, *earlier = history_of("A B C D <Z")
    assert sorted(map(chr, rolled_back([replace(rollback, release=0), *earlier]))) == ["B", "C", "D"]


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


@pytest.mark.parametrize(("own", "other", "is_equal"), [("a.1", "a.2", True), ("a.1", "b.1", False), ("", "", False)])
def test_inputs_are_equal_only_if_their_digest_is_known(own: str, other: str, is_equal: bool) -> None:
    first, second = history_of("A B")
    assert replace(first, contents=own).has_inputs_of(replace(second, contents=other)) is is_equal
