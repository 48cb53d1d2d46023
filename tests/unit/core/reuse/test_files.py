"""Tests of the digest of a task's input files, which decides whether its cached result (`reuse`) is still valid.

The digest must change exactly when the files that the task's `paths` patterns select from a commit may change.
"""

import fnmatch
import random

import pytest

from pistage.core.paths.filters import expression_of_list
from pistage.core.reuse.files import CommitFiles, named_files
from pistage.errors import PistageError
from tests.support.nightly import seeds

NAMES = ("a", "a0", "a.b", "a-b", "b", "x.go", "x.md", "é", "a\nb", "a\tb", "\udcff")
PARTS = (*NAMES[:8], "*", "*.go", "*.md", "a*", "?", "[ab]", "**")


def listing(files: dict[str, str], rng: random.Random | None = None) -> CommitFiles:
    lines = [f"{about}\t{path}\0" for path, about in sorted(files.items())]
    lines = lines if rng is None else rng.sample(lines, len(lines))  # Git lists a tree in its stored order
    return CommitFiles("".join(lines).encode(errors="surrogateescape"))


def matches(pattern: list[str], path: list[str]) -> bool:
    """Check naively whether the path or one of its parent directories matches the pattern."""
    if not pattern:
        return True
    if pattern[0] == "**":
        return bool(path) and any(matches(pattern[1:], path[at:]) for at in range(len(path)))
    return bool(path) and fnmatch.fnmatchcase(path[0], pattern[0]) and matches(pattern[1:], path[1:])


def passes(patterns: list[str], path: str) -> bool:
    found = [not one.startswith("!") for one in patterns if matches(one.lstrip("!").split("/"), path.split("/"))]
    return found[-1] if found else patterns[0].startswith("!")


def some_patterns(rng: random.Random) -> list[str]:
    return [
        rng.choice(("", "", "!")) + "/".join(rng.choices(PARTS, k=rng.randint(1, 3))) for _ in range(rng.randint(1, 4))
    ]


def some_paths(rng: random.Random) -> list[str]:
    paths = {"/".join(rng.choices(NAMES, k=rng.randint(1, 3))) for _ in range(25)}
    return sorted(path for path in paths if not any(other.startswith(f"{path}/") for other in paths))


def test_file_change_alters_the_digest_only_if_it_is_selected() -> None:
    selected = 0
    for seed in range(seeds(150, 5_000)):
        rng = random.Random(seed)
        patterns, files = some_patterns(rng), dict.fromkeys(some_paths(rng), "100644 blob 1")
        is_sorted = patterns == ["**"] or bool(seed % 2)  # the order counts only for the whole commit
        known = listing(files, None if is_sorted else rng).digest(patterns)
        for path in files:
            is_selected = passes(patterns, path)
            selected += is_selected
            assert bool(expression_of_list(patterns).fullmatch(path)) == is_selected, (seed, path)
            about = rng.choice(("100644 blob 2", "100755 blob 1", "120000 blob 1", None))
            other = {name: one for name, one in (files | {path: about}).items() if one}
            assert (listing(other).digest(patterns) != known) == is_selected, (seed, patterns, path)
    assert selected > 500


def test_a_submodule_counts_if_any_file_in_it_is_selected() -> None:
    reached = 0
    for seed in range(seeds(300, 10_000)):
        rng = random.Random(seed)
        patterns, submodule = some_patterns(rng), rng.choice(some_paths(rng))
        if any(passes(patterns, f"{submodule}/{inner}") for inner in some_paths(rng)):
            reached += 1
            digests = {listing({submodule: f"160000 commit {commit}"}).digest(patterns) for commit in "12"}
            assert len(digests) == 2, (seed, patterns, submodule)
    assert reached > 50


@pytest.mark.parametrize("patterns", [["!vendor", "!docs"], ["**/*.c", "!vendor", "!docs"], ["!docs", "!vendor"]])
def test_an_excluded_submodule_does_not_count(patterns: list[str]) -> None:
    assert len({listing({"vendor/lib": f"160000 commit {commit}"}).digest(patterns) for commit in "12"}) == 1


@pytest.mark.parametrize(
    ("path", "patterns", "counts"),
    [
        (".gitattributes", ["api/src"], True),
        ("api/.gitattributes", ["api/src/main.go"], True),
        ("api/src/.gitattributes", ["api/**/*.go"], True),
        ("web/.gitattributes", ["**/*.go"], True),
        ("web/.gitattributes", ["api"], False),
        ("api/not.gitattributes", ["api/src"], False),
        (".gitmodules", ["lib/src"], True),
        (".gitmodules", ["api"], False),
    ],
)
def test_relevant_gitattributes_and_gitmodules_alter_the_digest(path: str, patterns: list[str], counts: bool) -> None:
    files = {"api/src/main.go": "100644 blob 1", "lib": "160000 commit 1"}
    digests = {listing(files | {path: f"100644 blob {content}"}).digest(patterns) for content in "12"}
    assert (len(digests) == 2) == counts


def test_long_and_empty_listings_are_read_completely() -> None:
    files = {f"{'d' * 100}/{number}": "100644 blob 1" for number in range(12_000)}
    known = listing(files).digest(["d*"])
    for number in (0, 4_400, 11_999):
        assert listing(files | {f"{'d' * 100}/{number}": "100644 blob 2"}).digest(["d*"]) != known
    assert listing({}).digest(["other"]) == listing(files).digest(["other"])


def test_patterns_that_would_take_too_long_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pistage.core.limits.REUSE_MATCHES_MAX", 15)
    files = listing({str(number): "100644 blob 1" for number in range(10)})
    assert files.digest(["1", "*"]) != files.digest(["2", "*"])  # they share the matching work for "*"
    with pytest.raises(PistageError, match="take too long to match"):
        files.digest(["?"])


def test_search_for_patterns_that_match_no_file_is_also_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pistage.core.limits.REUSE_MATCHES_MAX", 15)
    files = listing({str(number): "100644 blob 1" for number in range(10)})
    with pytest.raises(PistageError, match="take too long to match"):
        files.empty_patterns(["*.a", "*.b"])
    assert files.empty_patterns(["*.a", "1", "moved"]) == ("*.a", "moved")  # these need no further matches
    assert files.empty_patterns(["?"]) == ()  # nor does a pattern that selects the first file


def test_large_working_tree_is_summarized_by_directory() -> None:
    assert list(named_files({"a/b": "1", "\udcff": "1"})) == ["the file a/b", "the file \\xff"]
    many = {f"src/{number % 3}/{number}": "1" for number in range(6_000)} | {"go.sum": "1"}
    old, new = named_files(many), named_files(many | {"src/1/1": "2"})
    assert (len(old), [name for name in old if old[name] != new[name]]) == (4, ["the file src/1/**"])
