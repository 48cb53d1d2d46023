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
    """Finds which of a job's units a class name, a suite name or a path refers to.

    The units are directories if `is_by_directory`, and otherwise files. `workdirs` are the steps' working directories.
    """

    def __init__(self, units: Sequence[str], *, is_by_directory: bool, workdirs: Collection[str] = ()) -> None:
        # The indexes of the units by their words, both with and without the file extension.
        self._whole: dict[_Words, set[int]] = {}
        # The same with leading directories removed, for names that are relative to a subdirectory.
        self._endings: dict[_Words, set[int]] = {}
        self._found: dict[str, int | None] = {}  # a cache for `find`
        # The unit that is the top directory or a working directory, if any. It gets the names that fit no other unit.
        self._root = next((at for at, unit in enumerate(units) if unit == "." or unit in workdirs), None)
        for at, unit in enumerate(units):
            if is_by_directory:
                self._index_relative_to_workdirs(at, unit, workdirs)
                self._index_path(at, unit, without_extension=unit)
            else:
                without_extension, _ = posixpath.splitext(unit)
                self._index_path(at, unit, without_extension=without_extension)

    def find(self, name: str) -> int | None:
        """Return the index of the unit, or None if no unit fits or several fit equally well."""
        if name not in self._found:
            if len(self._found) >= _REMEMBERED_MAX:
                self._found.clear()
            self._found[name] = self._search(_words(name))
        return self._found[name]

    def _index_relative_to_workdirs(self, at: int, directory: str, workdirs: Collection[str]) -> None:
        """Index the unit number `at` by its path below each working directory that contains it.

        If a Go module is in `backend`, Go reports the unit `backend/store` as `example.com/shop/store`. The unit is
        therefore indexed as ("store",).
        """
        for workdir in workdirs:
            if directory.startswith(f"{workdir}/"):
                self._whole.setdefault(_words(directory.removeprefix(workdir)), set()).add(at)

    def _index_path(self, at: int, path: str, *, without_extension: str) -> None:
        """Index the unit number `at` by its whole path and by each ending, both with and without the extension.

        The endings of `tests/test_api.py` are ("test_api",) and ("test_api", "py"). ("py",) alone is not an ending.
        """
        stem = _words(without_extension)
        for words in {stem, _words(path)}:
            self._whole.setdefault(words, set()).add(at)
            for start in range(1, len(stem)):
                self._endings.setdefault(words[start:], set()).add(at)

    def _search(self, words: _Words) -> int | None:
        """Find the unit that matches the most consecutive words of a name.

        The name may have more words after the match, such as a class name, and before it, such as a Go module's path.
        """
        for length in range(len(words), 0, -1):
            if found := self._units_named(words, length):
                return min(found) if len(found) == 1 else None
        return self._root if words else None

    def _units_named(self, words: _Words, length: int) -> set[int]:
        """Return the units that match `length` consecutive words of a name.

        The first words of the name are tried first. They may match a unit's whole path or an ending. Then the other
        positions are tried from right to left, and there only a whole path counts.
        """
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
