"""Contradictions: signs in an attempt's reports that it should not have succeeded, such as failed tests."""

from __future__ import annotations

from collections.abc import Sequence
from enum import StrEnum
from typing import Final, TypedDict

from pistage.core.values.lines import counted_names, short_line

_NAMES_MAX: Final = 3
_NAME_CHARS_MAX: Final = 150


class ContradictionCode(StrEnum):
    """The keys of `contradictions` in an attempt's summary."""

    FAILED_TESTS = "failed_tests"
    FILES_WITHOUT_RESULTS = "files_without_results"
    CACHED_REPORTS = "cached_reports"


class Contradiction(TypedDict):
    """The number of tests or files, and the first of their names."""

    count: int
    names: list[str]


#: For each code: the noun for what it counts, and a template in which `{}` becomes the count with the first names.
_TEXTS: Final[dict[str, tuple[str, str]]] = {
    ContradictionCode.FAILED_TESTS: (
        "test",
        "{} failed, but no step failed the task: pass on the runner's exit code, in a pipe with `set -o pipefail`",
    ),
    ContradictionCode.FILES_WITHOUT_RESULTS: (
        "file",
        "the reports have no result for {}: pass exact paths, report file names, or exclude files without tests",
    ),
    ContradictionCode.CACHED_REPORTS: (
        "report",
        "{} came from a cache and did not count: leave reports out of cache.paths, or delete them before the tests",
    ),
}


def contradiction_of(names: Sequence[str], count: int = 0) -> Contradiction:
    """Abbreviate the names of tests or files. Pass `count` if there are more of them than `names`."""
    return {"count": count or len(names), "names": [short_line(one, _NAME_CHARS_MAX) for one in names[:_NAMES_MAX]]}


def contradiction_text(code: str, found: Contradiction) -> str:
    """Describe a contradiction and its remedy. The code may be one of a later version."""
    noun, template = _TEXTS.get(code, ("problem", "the reports show {}"))
    return template.format(counted_names(found["count"], noun, found["names"]))
