"""Tests of selecting files with glob patterns."""

import pytest

from pistage.core.paths.selection import Selection, leaves, root_of

PATHS = [
    "app",
    "dist",
    "dist/app",
    "dist/.hidden",
    "dist/lib/a.so",
    "dist-old",
    "dist-old/app",
    "report.xml",
    "a/report.xml",
    "a/b/report.xml",
    "a/b/c/report.xml",
    "a b",
    "a[1].txt",
    "a1.txt",
    "naïve/ü.txt",
    "line\nbreak.txt",
    "\udcff.txt",
]


@pytest.mark.parametrize(
    ("pattern", "meant"),
    [
        ("dist", ["dist", "dist/app", "dist/.hidden", "dist/lib/a.so"]),
        ("./dist/", ["dist", "dist/app", "dist/.hidden", "dist/lib/a.so"]),
        ("dist/**", ["dist/app", "dist/.hidden", "dist/lib/a.so"]),
        ("dist/*", ["dist/app", "dist/.hidden", "dist/lib/a.so"]),
        ("*/app", ["dist/app", "dist-old/app"]),
        ("**/app", ["app", "dist/app", "dist-old/app"]),
        ("*.xml", ["report.xml"]),
        ("**/*.xml", ["report.xml", "a/report.xml", "a/b/report.xml", "a/b/c/report.xml"]),
        ("a/**/report.xml", ["a/report.xml", "a/b/report.xml", "a/b/c/report.xml"]),
        ("a/**/b/**/report.xml", ["a/b/report.xml", "a/b/c/report.xml"]),
        ("a/**/**/c", ["a/b/c/report.xml"]),
        ("a[0-9].txt", ["a1.txt"]),
        ("a[!0-9].txt", []),
        ("a[[]1].txt", ["a[1].txt"]),
        ("a[9-0].txt", []),
        ("a[!9-0].txt", ["a1.txt"]),
        ("a[--9].txt", ["a1.txt"]),
        ("a[+-9]report.xml", []),
        ("a?b", ["a b"]),
        ("naïve/?.txt", ["naïve/ü.txt"]),
        ("line*", ["line\nbreak.txt"]),
        ("?.txt", ["\udcff.txt"]),
        ("nothing", []),
        (".", PATHS),
        ("**", PATHS),
    ],
)
def test_pattern_selects_the_expected_paths(pattern: str, meant: list[str]) -> None:
    assert [path for path in PATHS if Selection([pattern]).takes(path)] == meant


@pytest.mark.parametrize(("pattern", "path"), [("*a" * 50 + "b", "a" * 250), ("**/a/" * 50 + "b", "a/" * 500 + "a")])
def test_pathological_pattern_matches_quickly(pattern: str, path: str) -> None:
    chosen = Selection([pattern])
    assert not chosen.takes(path)
    assert chosen.takes(path + "b" if "/" not in path else f"{path}/b")


def test_excluded_directory_is_excluded_with_its_contents() -> None:
    chosen = Selection(["dist", "**/*.xml"], exclude=["dist/lib", "a/b"])
    assert [path for path in PATHS if chosen.takes(path)] == [
        "dist",
        "dist/app",
        "dist/.hidden",
        "report.xml",
        "a/report.xml",
    ]
    assert not chosen.enters("a/b")


def test_only_the_root_directories_of_patterns_are_scanned() -> None:
    assert Selection(["dist/*.so", "dist/lib", "out/a/**/x"]).roots == ("dist", "out/a")
    assert Selection(["dist", "dist-old/app", "dist/app"]).roots == ("dist", "dist-old/app")
    assert Selection(["*.xml", "dist"]).roots == ("",)
    assert Selection([]).roots == ()
    assert root_of("a/b?/c") == "a"


def test_pattern_that_escapes_the_directory_is_detected() -> None:
    assert [leaves(pattern) for pattern in ("/etc", "../x", "a/../../x", "a/../x", "..x", ".")] == [
        True,
        True,
        True,
        False,
        False,
        False,
    ]
