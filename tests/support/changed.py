"""Selects the tests closest to a diff, for `scripts/test --changed`: `python -m tests.support.changed BASE`.

Prints the servers that the tests need on the first line, then one test file per line. The reasons go to standard error.
Tests that use a changed module only indirectly are not selected; the full suite covers them.
"""

from __future__ import annotations

import ast
import contextlib
import io
import subprocess
import sys
from collections.abc import Iterable, Iterator
from functools import cached_property
from pathlib import Path, PurePosixPath
from typing import Final

import pytest

from tests.support.paths import ROOT

_KINDS: Final = ("unit", "integration", "system")
#: The markers for which scripts/test starts a server.
_SERVERS: Final = ("engine", "kubernetes")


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
            "it mirrors the file's folder": self._mirrors(path),
            "it imports the module": self._users(path) if path.suffix == ".py" else [],
            "it names the file": [] if path.suffix == ".py" else self._naming(path),
        }
        return {str(test): reason for reason, tests in reversed(reasons.items()) for test in tests}

    def _mirrors(self, path: PurePosixPath) -> list[PurePosixPath]:
        """Return the tests in the folder that mirrors `path`, or in the nearest parent folder that has tests."""
        if path.parts[0] != "pistage":
            return []
        for folder in path.relative_to("pistage").parents[:-1]:
            mirrors = {PurePosixPath("tests", kind, folder) for kind in _KINDS}
            if found := [test for test in self._tests if test.parent in mirrors]:
                return found
        return [test for test in self._tests if len(test.parts) == 3 and test.stem == f"test_{path.stem}"]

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


def servers_for(tests: Iterable[str]) -> list[str]:
    """Return the servers that the tests need, according to their markers. Collection errors surface later, in the
    run.
    """
    markers: set[str] = set()

    class Markers:
        def pytest_collection_finish(self, session: pytest.Session) -> None:
            markers.update(marker.name for item in session.items for marker in item.iter_markers())

    with contextlib.redirect_stdout(io.StringIO()):
        pytest.main(["--collect-only", "-qqq", *tests], plugins=[Markers()])
    return [server for server in _SERVERS if server in markers]


def main(base: str) -> None:
    try:
        files = changed_files(ROOT, base)
    except subprocess.CalledProcessError:
        sys.exit(f"changed: git cannot compare with {base!r}; name a branch or a commit after --changed")
    suite = Suite(ROOT)
    chosen: set[str] = set()
    for file in files:
        nearest = suite.nearest(file)
        print(file if nearest else f"{file}: no test is near", file=sys.stderr)
        for test in sorted(nearest.keys() - chosen):
            print(f"  {test}: {nearest[test]}", file=sys.stderr)
        chosen |= nearest.keys()
    print(" ".join(servers_for(chosen)) if chosen else "", *sorted(chosen), sep="\n")


def _module_of(path: PurePosixPath) -> str:
    return ".".join(path.with_suffix("").parts).removesuffix(".__init__")


def _imported_by(text: str) -> Iterator[str]:
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            yield node.module
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


if __name__ == "__main__":
    main(sys.argv[1])
