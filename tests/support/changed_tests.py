"""Selects the tests nearest to a diff, for `scripts/test --changed`.

A module selects the tests that are named after it in any layer, import it, or are in the folder that mirrors its own.
Tests that use a changed module only indirectly are not selected; the full suite covers them.
"""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path, PurePosixPath
from typing import Final

from tests.support.paths import ROOT

_KINDS: Final = ("unit", "integration", "system")


def select(base: str, root: Path = ROOT) -> list[str]:
    """Return the sorted test files nearest to the changes since `base`, and print the reasons to standard error.

    Exits with a message if Git cannot compare with `base`.
    """
    try:
        files = changed_files(root, base)
    except subprocess.CalledProcessError:
        sys.exit(f"changed: git cannot compare with {base!r}; name a branch or a commit after --changed")
    suite = Suite(root)
    chosen: set[str] = set()
    for file in files:
        nearest = suite.nearest(file)
        print(file if nearest else f"{file}: no test is near", file=sys.stderr)
        for test in sorted(nearest.keys() - chosen):
            print(f"  {test}: {nearest[test]}", file=sys.stderr)
        chosen |= nearest.keys()
    return sorted(chosen)


def changed_files(root: Path, base: str) -> list[str]:
    """Return the files changed since the merge base with `base`, including uncommitted, new, deleted and renamed files
    (both names).
    """

    def git(*words: str) -> list[str]:
        done = subprocess.run(["git", *words], cwd=root, stdout=subprocess.PIPE, text=True, check=True)
        return done.stdout.split("\0")[:-1]

    tracked = git("diff", "-z", "--name-only", "--no-renames", "--merge-base", base, "--")
    return sorted({*tracked, *git("ls-files", "-z", "--others", "--exclude-standard")})


class Suite:
    """The test files of a checkout and their imports."""

    def __init__(self, root: Path) -> None:
        found = sorted(root.glob("tests/**/*.py"))
        self._texts = {PurePosixPath(path.relative_to(root)): path.read_text(encoding="utf-8") for path in found}
        self._tests = [path for path in self._texts if path.name.startswith("test_") and path.parts[1] != "support"]

    def nearest(self, changed: str) -> dict[str, str]:
        """Return the test files related to a changed file, each with the reason."""
        path = PurePosixPath(changed)
        reasons = {
            "it has changed": [test for test in self._tests if test == path],
            "it shares the file's name": self.namesakes(path),
            "it mirrors the file's folder": self._mirrors(path),
            "it imports the module": self._users(path) if path.suffix == ".py" else [],
            "it names the file": [] if path.suffix == ".py" else self._naming(path),
        }
        return {str(test): reason for reason, tests in reversed(reasons.items()) for test in tests}

    def namesakes(self, path: PurePosixPath) -> list[PurePosixPath]:
        """Return the tests that are named after a source file. A subject has the same file name in every layer."""
        subject = _subject_of(path) if path.parts[0] == "pistage" else None
        return [test for test in self._tests if _subject_of(test) == subject]

    def _mirrors(self, path: PurePosixPath) -> list[PurePosixPath]:
        """Return the tests in the folder that mirrors `path`, or in the nearest parent folder that has tests."""
        if path.parts[0] != "pistage":
            return []
        for folder in path.relative_to("pistage").parents[:-1]:
            mirrors = {PurePosixPath("tests", kind, folder) for kind in _KINDS}
            if found := [test for test in self._tests if test.parent in mirrors]:
                return found
        return []

    def _users(self, path: PurePosixPath) -> list[PurePosixPath]:
        """Return the tests that import a module. For modules under `tests`, indirect imports count too."""
        reached, fresh = {path}, {path}
        while fresh:
            modules = set(map(_module_of, fresh))
            fresh = {file for file, imports in self._imports.items() if imports & modules} - reached
            reached |= fresh
            if path.parts[0] != "tests":
                break
        folders = {file.parent for file in reached if file.name == "conftest.py"}
        return [test for test in self._tests if test in reached or not folders.isdisjoint(test.parents)]

    def _naming(self, path: PurePosixPath) -> list[PurePosixPath]:
        """Return the tests that mention a file. Tests usually refer to manual pages by their folder."""
        names = (str(path), f'"{path.name}"', *(['"docs"', '"docs/'] if path.parts[0] == "docs" else []))
        return [test for test in self._tests if any(name in self._texts[test] for name in names)]

    @cached_property
    def _imports(self) -> dict[PurePosixPath, set[str]]:
        return {path: set(_imported_by(text)) for path, text in self._texts.items()}


def _subject_of(path: PurePosixPath) -> str:
    """Return a file's name without its ending, so that `summary_queries.py` and `test_summaries.py` match."""
    name = path.stem.removeprefix("test_").removesuffix("_queries")
    return re.sub(r"(ies|y|es|e|s)$", "", name).rstrip("s")


def _module_of(path: PurePosixPath) -> str:
    return ".".join(path.with_suffix("").parts).removesuffix(".__init__")


def _imported_by(text: str) -> Iterator[str]:
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            yield node.module
            yield from (f"{node.module}.{alias.name}" for alias in node.names)
