"""Finds the tests that one JUnit report repeats from another. Equal names alone may be tests of two packages."""

from __future__ import annotations

from array import array
from collections.abc import Iterator, MutableSequence, Sequence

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
    by_size = sorted(range(len(reports)), key=lambda at: (reports[at].count, reports[at].written_ns, -at))
    failed_in = {(reports[at].directory, test): at for at in by_size for test in reports[at].failed}
    for at, report in enumerate(reports if failed_in else ()):
        repeats = [
            (test, first, at, has_passed)
            for has_passed, tests in ((True, report.passed), (False, report.failed))
            for test in tests
            if (first := failed_in.get((report.directory, test), at)) != at
        ]
        if len({test for test, *_ in repeats}) < len(repeats):  # names are not unique, so they identify no test
            continue
        for repeat in repeats:
            other = reports[repeat[1]]
            is_nested = report.suite != other.suite and report.suite.split("$")[0] == other.suite.split("$")[0]
            if is_nested or (len(repeats) == report.count < other.count and report.written_ns >= other.written_ns):
                yield repeat
