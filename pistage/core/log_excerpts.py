"""Selects the relevant log lines of a failed step."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Final

from pistage.core.values.plaintext import to_plain_text
from pistage.core.values.text import truncate_end

LOG_LINES: Final = 20_000  # how many of the last lines to select from; thousands of tests may pass after a failure
_LAST_LINES: Final = 15
_FAILED_TESTS_MAX: Final = 5
_NEIGHBOR_LINES: Final = 2  # on each side of a failed test, because runners print the cause before or after its name
_ERROR_LINES: Final = 5
_ERROR_DISTANCE_MAX: Final = 300  # an error that is more lines before the end has rarely caused the failure
_LINE_CHARS_MAX: Final = 300
_GAP: Final = "…"
#: What Turborepo (`web:test: `), pnpm (`apps/web test: `), Compose (`web-1  | `) and pytest-xdist put before a line.
_PREFIX: Final = re.compile(r"^(?:[\w@/.-]+[: ]test[\w:-]*: |[\w.-]+-\d+ +\| |\[gw\d+\] \[ *\d+%\] )")
#: How test runners mark a failed test.
_FAILED_TEST: Final = re.compile(
    r"""
    ^\s*(?:
        (?:---\ )?FAIL(?:ED)?(?:[:\s]|$)        # Go, Jest, Vitest, unittest, pytest, Automake
      | ERROR:\ \w+\ \( | ERROR\ \S+\.py\b      # unittest, pytest
      | not\ ok\b(?!.*\#\ (?:TODO|SKIP))        # TAP
      | [✖✗✘✕×⨯] | ●\ (?!Console$) | \(fail\)   # Node.js, Jest, Vitest, Playwright, Pest, Bun
      | \[\ *FAIL(?:ED)?\ *\] | \[-\]\          # GoogleTest, Ginkgo, Pester
      | rspec\ \./ | Failure:$                  # RSpec, Minitest
      | Failed\ \S.*\ \[[^][]*s\]$              # .NET
    )
    | \ FAILED(?:\ +\[\ *\d+%\]|\ \(.{1,20}\))?$  # Cargo, Gradle, pytest, Deno
    | \ \.\.\.\ (?:FAIL|ERROR)$                   # unittest
    | <<<\ (?:FAILURE|ERROR)! | \*\*\*Failed      # Maven, CTest
    """,
    re.VERBOSE,
)
#: Mocha, PHPUnit and ExUnit only number their failures. Other programs print such lists too, so they come second.
_NUMBERED_FAILURE: Final = re.compile(r"\s*\d+\) \S")
#: How test runners mark a test that has passed or was skipped. The group is its name, if the runner announces tests.
_PASSED_TEST: Final = re.compile(
    r"""
    ^\s*(?:---\ (?:PASS|SKIP):|ok\ \d+\ -|\[\ +OK\ \])\ (.+?)(?:\ \([\d.]+\ ?m?s\))?$
    | ^\s*(?:(?:[✓✔√]|PASS:?|PASSED|\(pass\)|\[\+\]|ok\ \d+)\s|ok\s+\S+\s+(?:[\d.]+s|\(cached\)))
    | \ (?:PASSED(?:\ +\[\ *\d+%\])?|\.\.\.\ ok(?:\ \(.{1,20}\))?|Passed\ +[\d.]+\ sec)$
    """,
    re.VERBOSE,
)
#: How Go, TAP and GoogleTest announce a test. The group is its name.
_ANNOUNCED_TEST: Final = re.compile(r"\s*(?:=== (?:RUN|PAUSE|CONT|NAME)|# Subtest:|\[ RUN +\]) +(.+)")
#: A word that suggests an error, also as the end of a name such as `ValueError`, or npm's `ERR!`. A file name such as
#: `error.log` does not match.
_ERROR: Final = re.compile(r"(?i)(?:error|exception|\bfatal|\bpanic|\bfailed)\b(?!\.\w)|\bERR!")
#: The start of a workflow command such as `::group::` or `::error file=a::`, or of a GitLab section marker. Errors and
#: warnings in this form are dropped too, because they are listed separately as the run's problems.
_MARKER: Final = re.compile(r"::(?:group|endgroup|error|warning|notice|add-mask)\b.*::|section_(?:start|end):\d+:")


def relevant_lines(log: Iterable[str]) -> list[str]:
    """Return the last lines of a log as plain text, preceded by the first failed tests and lines that look like errors.

    Blank lines and markers are dropped, and a redrawn line keeps its final text. Tests that have passed are left out.
    "…" stands for them, and for other omitted lines.
    """
    final = map(_final_text, log)
    lines = [truncate_end(line, _LINE_CHARS_MAX) for line in final if line and not _MARKER.match(line.lstrip())]
    bare = [_PREFIX.sub("", line) for line in lines]
    candidates = _without_passed_tests(bare)
    tail = candidates[-_LAST_LINES:]
    earlier = candidates[:-_LAST_LINES]
    errors = [index for index in earlier[_LAST_LINES - _ERROR_DISTANCE_MAX :] if _ERROR.search(lines[index])]
    failed_tests = set(_around_failed_tests(bare, earlier)).intersection(candidates)
    return _with_gaps(lines, sorted({*failed_tests, *errors[:_ERROR_LINES], *tail}))


def _without_passed_tests(lines: Sequence[str]) -> list[int]:
    """Return the indexes of the lines that neither report nor announce a test that has passed."""
    passed_names = set()
    kept = []
    for index, line in enumerate(lines):
        if passed := _PASSED_TEST.search(line):
            passed_names.add(passed[1])
        else:
            kept.append(index)
    return [index for index in kept if _announced_name(lines[index]) not in passed_names]


def _announced_name(line: str) -> str:
    announced = _ANNOUNCED_TEST.match(line)
    return announced[1] if announced else ""


def _around_failed_tests(lines: Sequence[str], indexes: Sequence[int]) -> Iterator[int]:
    """Yield the first of `indexes` whose lines mark a failed test, each with its neighbors."""
    marked = (index for index in indexes if _FAILED_TEST.search(lines[index]))
    numbered = (index for index in indexes if _NUMBERED_FAILURE.match(lines[index]))
    for index in islice(chain(marked, numbered), _FAILED_TESTS_MAX):
        yield from range(index - _NEIGHBOR_LINES, index + _NEIGHBOR_LINES + 1)


def _with_gaps(lines: Sequence[str], indexes: Iterable[int]) -> list[str]:
    chosen = []
    next_index = 0  # the line that would follow without a gap
    for index in indexes:
        if index != next_index:
            chosen.append(_GAP)
        chosen.append(lines[index])
        next_index = index + 1
    return chosen


def _final_text(line: str) -> str:
    """Return the text that a line ends up showing. A progress bar, for example, redraws its line many times."""
    # The plain text has a newline wherever the line was redrawn.
    _, _, after_last_redraw = to_plain_text(line).rstrip().rpartition("\n")
    return after_last_redraw
