"""Tests of branch and tag patterns, which match whole names and only their own kind of ref."""

import pytest

from pistage.core.repositories.ref_rules import is_among, is_ref_pattern


@pytest.mark.parametrize(
    ("pattern", "fitting", "others"),
    [
        ("main", ["main"], ["main/x", "x/main", "main2", "Main"]),
        ("release/*", ["release/1.2"], ["release", "release/1/2", "x/release/1"]),
        ("release/**", ["release/1", "release/1/2"], ["release", "released/1"]),
        ("v1.*", ["v1.2"], ["v102"]),
        ("**", ["a", "a/b"], []),
    ],
)
def test_pattern_matches_whole_names(pattern: str, fitting: list[str], others: list[str]) -> None:
    assert is_ref_pattern(pattern)
    assert [name for name in fitting + others if is_among(f"refs/heads/{name}", [pattern], [])] == fitting


def test_patterns_match_only_their_own_kind_of_ref() -> None:
    assert is_among("refs/tags/main", [], ["main"])
    assert not is_among("refs/tags/main", ["**"], [])
    assert not is_among("refs/heads/main", [], ["**"])
    assert not is_among("refs/pull/1", ["**"], ["**"])


@pytest.mark.parametrize("text", ["", "a b", "!main", "refs/heads/main", "a//b", "/a", "a/", "a\n"])
def test_pattern_that_cannot_match_is_invalid(text: str) -> None:
    assert not is_ref_pattern(text)
