"""Tests of reading an environment's history as releases."""

from dataclasses import replace

import pytest

from pistage.core.repositories.releases import previous_release, rolled_back
from tests.support.core.release_history import history_of


@pytest.mark.parametrize(
    ("history", "target", "rejected"),
    [
        ("A", "", ""),
        ("A A", "", ""),
        ("A B B B", "A", ""),
        ("A B A", "", "B"),
        ("A B C B", "A", "C"),
        ("A B C D B E", "B", "CD"),
        ("A B C B!", "B", "C"),
        ("A B B!", "A", ""),
        ("A B A B", "A", ""),
        ("A B A B A", "", "B"),
        ("A B <A B!", "A", ""),
        ("A B <A C B", "A", "C"),
        ("A b A", "", "b"),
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
        ("A B A C <A", "", "BC"),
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


def test_a_rollback_to_a_release_that_left_the_history_rejects_only_newer_ones() -> None:
    rollback, *earlier = history_of("A B C D <Z")
    assert sorted(map(chr, rolled_back([replace(rollback, release=0), *earlier]))) == ["B", "C", "D"]


@pytest.mark.parametrize(("own", "other", "is_equal"), [("a.1", "a.2", True), ("a.1", "b.1", False), ("", "", False)])
def test_inputs_are_equal_only_if_their_digest_is_known(own: str, other: str, is_equal: bool) -> None:
    first, second = history_of("A B")
    assert replace(first, contents=own).has_inputs_of(replace(second, contents=other)) is is_equal
