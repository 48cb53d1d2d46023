"""Tests of reading an environment's history as releases."""

from dataclasses import replace

import pytest

from pistage.core.repositories.releases import OrderedDeployment, previous_release, rejected_as, rolled_back


def history_of(text: str) -> list[OrderedDeployment]:
    """Parse deployments, oldest first: a letter is a release, `<` marks a rollback and `!` a failure.

    Releases in lower case come from a second task.
    """
    names = [(word.strip("<!"), word) for word in text.split()]
    return [
        OrderedDeployment(
            title=name,
            age=age,
            commit=name.upper(),
            task=str(name.islower()),
            release=ord(name),
            watched_contents=name,
            is_rollback="<" in word,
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
