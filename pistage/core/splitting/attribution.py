"""Attributes a test in a JUnit report to one of a job's files or directories.

Reports rarely have the path. pytest writes `tests.test_api.TestLogin`, Maven `com.shop.ApiTest`, Go an import path,
and Jest a path that may be absolute. All of these are compared as sequences of words.

A unit is one of the files or directories that a job runs. For example, the unit `tests/test_api.py` has the words
("tests", "test_api"). The class name `tests.test_api.TestLogin` contains these words in a row, so it belongs to that
unit. So does `test_api.TestLogin`, which starts with the unit's last words.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Collection, Sequence
from typing import Final

_SEPARATORS: Final = re.compile(r"[/\\.$]|::")
_WORDS_MAX: Final = 32  # bounds the search, which is quadratic in the number of words
_CHARS_MAX: Final = 4_096
_REMEMBERED_MAX: Final = 1_000

_Words = tuple[str, ...]


class FileIndex:
    """Finds the unit of a share that a class name, a suite name or a path refers to."""

    def __init__(self, units: Sequence[str], *, is_by_directory: bool, workdirs: Collection[str] = ()) -> None:
        # The indexes of the units by their words, both with and without the file extension.
        self._whole: dict[_Words, set[int]] = {}
        # The same with leading directories removed, for names that are relative to a subdirectory.
        self._endings: dict[_Words, set[int]] = {}
        self._found: dict[str, int | None] = {}  # a cache for `find`
        # The unit that is the top directory or a working directory, if any. It gets the names that fit no other unit.
        self._root = next((at for at, unit in enumerate(units) if unit == "." or unit in workdirs), None)
        for at, unit in enumerate(units):
            stem = _words(unit if is_by_directory else posixpath.splitext(unit)[0])
            for workdir in workdirs:
                if is_by_directory and unit.startswith(f"{workdir}/"):  # a Go module's package
                    self._whole.setdefault(_words(unit.removeprefix(workdir)), set()).add(at)
            for words in {stem, _words(unit)}:
                self._whole.setdefault(words, set()).add(at)
                for start in range(1, len(stem)):
                    self._endings.setdefault(words[start:], set()).add(at)

    def find(self, name: str) -> int | None:
        """Return the index of the unit, or None if no unit fits or several fit equally well."""
        if name not in self._found:
            if len(self._found) >= _REMEMBERED_MAX:
                self._found.clear()
            self._found[name] = self._search(_words(name))
        return self._found[name]

    def _search(self, words: _Words) -> int | None:
        """Take the longest run of words that names a unit. Class names may follow it, and a module path precede it."""
        for length in range(len(words), 0, -1):
            if found := self._units_named(words, length):
                return min(found) if len(found) == 1 else None
        return self._root if words else None

    def _units_named(self, words: _Words, length: int) -> set[int]:
        """Return the units that a run of `length` words names: the run at the start, or else the last one."""
        if found := self._whole.get(words[:length]) or self._endings.get(words[:length]):
            return found
        for start in range(len(words) - length, 0, -1):
            if found := self._whole.get(words[start : start + length]):
                return found
        return set()


def _words(name: str) -> _Words:
    """Split a path or a class name into words. Of a very long name, only the end is used."""
    words = tuple(filter(None, _SEPARATORS.split(name[-_CHARS_MAX:])))
    return words[-_WORDS_MAX:]
