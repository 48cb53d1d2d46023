"""Tests of the glob patterns that filter Git events by branch, tag and changed path.

Matching must agree with a naive reference implementation, and its cost must be bounded.
"""

from fnmatch import fnmatchcase
from random import Random

from pistage.core.definition.document.findings import LintReport
from pistage.core.definition.repository.filters import ChangedFiles, NameFilter, paths_field, refs_field
from pistage.core.values.nodes import ScalarNode
from tests.support.core.definition.commits import a_commit


def fits(pattern: list[str], name: list[str], *, is_whole: bool) -> bool:
    if not pattern:
        return not (name and is_whole)
    if pattern[0] == "**":
        least = 0 if pattern[1:] else 1
        return any(fits(pattern[1:], name[at:], is_whole=is_whole) for at in range(least, len(name) + 1))
    return bool(name) and fnmatchcase(name[0], pattern[0]) and fits(pattern[1:], name[1:], is_whole=is_whole)


def passes(patterns: tuple[str, ...], name: str, *, is_whole: bool) -> bool:
    is_taken = patterns[0].startswith("!")
    for pattern in patterns:
        if fits(pattern.removeprefix("!").split("/"), name.split("/"), is_whole=is_whole):
            is_taken = not pattern.startswith("!")
    return is_taken


def test_filters_agree_with_a_naive_matcher() -> None:
    rng = Random(1)
    parts = ["a", "b", "ab", "*", "**", "a*", "*b", "*a*b", "?", "[ab]", "[!a]*", "a.b"]
    taken = 0
    for _ in range(300):
        made = (rng.choice(["", "", "!"]) + "/".join(rng.choices(parts, k=rng.randint(1, 4))) for _ in range(3))
        one = NameFilter(tuple(made)[: rng.randint(1, 3)])
        for _ in range(10):
            name = "/".join(rng.choices(["a", "b", "ab", "bab", "a.b", "aab"], k=rng.randint(1, 4)))
            assert one.takes(name) == passes(one.patterns, name, is_whole=True), (one, name)
            assert one.takes_a_file_of([name]) == passes(one.patterns, name, is_whole=False), (one, name)
            taken += one.takes(name)
    assert 600 < taken < 2400


def test_random_input_yields_a_pattern_or_an_error() -> None:
    rng = Random(2)
    for _ in range(1000):
        node = ScalarNode(text="".join(rng.choices("ab*?[]!/.-^\\{},~ \n", k=rng.randint(0, 7))))
        for read in (refs_field, paths_field):
            found = LintReport()
            one = read(found.for_document(), node, "it")
            assert (one is None) == bool(found.errors), node.text
            assert one is None or one.takes("a/b") <= one.takes_a_file_of(["a/b"]) or node.text[0] == "!"


def test_pathological_patterns_terminate() -> None:
    assert not NameFilter(("*a" * 100 + "*b",)).takes("a" * 4000)
    assert not NameFilter(("**/a/" * 40 + "b",)).takes_a_file_of(["a/" * 2000 + "c"])


def test_changes_that_are_too_many_to_match_count_as_unknown() -> None:
    paths = NameFilter(tuple(f"{number}/{'x' * 200}" for number in range(20)))
    assert ChangedFiles(a_commit("", changed=("a" * 100,))).reason_to_skip(paths)
    assert ChangedFiles(a_commit("", changed=("a" * 100,) * 10_000)).reason_to_skip(paths) is None
