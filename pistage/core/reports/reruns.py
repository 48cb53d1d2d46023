"""Finds the tests that one JUnit report repeats from another. Equal names alone may be tests of two packages."""

from __future__ import annotations

from array import array
from collections.abc import Iterator, Mapping, MutableSequence, Sequence
from typing import NamedTuple

from pistage.value import Mutable, field


class ReportOutcomes(Mutable):
    """The identities of the tests that passed and failed in one report."""

    directory: str = ""
    written_ns: int = 0
    suite: str = ""  # the name of the root element
    passed: MutableSequence[int] = field(default_factory=lambda: array("q"))
    failed: MutableSequence[int] = field(default_factory=lambda: array("q"))

    @property
    def count(self) -> int:
        return len(self.passed) + len(self.failed)


def reruns_in(reports: Sequence[ReportOutcomes]) -> Iterator[tuple[int, int, int, bool]]:
    """Yield a `_Repeat` for each test that failed in one report and was run again in another of the same directory.

    Two reports count as a run and its rerun in these cases:

    - The second is smaller and not older, and has only tests that failed in the first. `pytest --lf` writes this.
    - They are for one Java class and its nested classes. Maven's Surefire spreads a test's tries over such reports.
    """
    failed_in = _largest_report_by_failed_test(reports)
    if not failed_in:
        return
    for at, report in enumerate(reports):
        repeats = list(_repeats_in(report, at, failed_in))
        if len({one.test for one in repeats}) < len(repeats):  # names are not unique, so they identify no test
            continue
        has_only_repeats = len(repeats) == report.count
        for repeat in repeats:
            other = reports[repeat.first]
            is_smaller_and_later = report.count < other.count and report.written_ns >= other.written_ns
            if _are_of_one_class(report, other) or (has_only_repeats and is_smaller_and_later):
                yield repeat


class _Repeat(NamedTuple):
    test: int  # the test's identity, which is a hash of its full name
    first: int  # the index of the report in which the test failed
    again: int  # the index of the report that repeats it
    has_passed: bool


def _largest_report_by_failed_test(reports: Sequence[ReportOutcomes]) -> dict[tuple[str, int], int]:
    """Map each (directory, identity) of a failed test to the index of the largest report in which it failed.

    Among reports of the same size, the newer one wins, and then the one that was read first.
    """
    # The winners sort last, so that they overwrite the other entries.
    by_size = sorted(range(len(reports)), key=lambda at: (reports[at].count, reports[at].written_ns, -at))
    return {(reports[at].directory, test): at for at in by_size for test in reports[at].failed}


def _repeats_in(report: ReportOutcomes, at: int, failed_in: Mapping[tuple[str, int], int]) -> Iterator[_Repeat]:
    """Yield the tests of the report with the index `at` that have failed in another report of its directory."""
    for has_passed, tests in ((True, report.passed), (False, report.failed)):
        for test in tests:
            first = failed_in.get((report.directory, test), at)
            if first != at:
                yield _Repeat(test, first, at, has_passed)


def _are_of_one_class(one: ReportOutcomes, other: ReportOutcomes) -> bool:
    """Return whether two reports are of different parts of one Java class, such as `Outer` and `Outer$Inner`."""
    return one.suite != other.suite and one.suite.split("$")[0] == other.suite.split("$")[0]
