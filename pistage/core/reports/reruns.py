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
    """Yield for each rerun the test's identity, the indexes of both reports (the rerun's last), and whether it passed.

    A report repeats an older and larger one of its directory if all its tests failed there, as with `pytest --lf`.
    So do the reports of one Java class and its nested classes, among which Surefire divides the tries.
    """
    # Smallest first, so that larger reports overwrite them below. On a tie, the newer wins, then the one read first.
    by_size = sorted(range(len(reports)), key=lambda at: (reports[at].count, reports[at].written_ns, -at))
    # For each failed test of a directory, the largest report in which it failed.
    failed_in = {(reports[at].directory, test): at for at in by_size for test in reports[at].failed}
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
    test: int
    first: int  # the index of the report in which the test failed
    again: int  # the index of the report that repeats it
    has_passed: bool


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
