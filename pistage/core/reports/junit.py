"""Parser for JUnit XML test reports, as written by pytest, Maven, Gradle, Jest, GoogleTest, CTest and Go tools.

    <testsuite name="pytest" tests="2" failures="1">
      <testcase classname="test_app" name="test_start" time="0.25"/>
      <testcase classname="test_app" name="test_stop"><failure message="still running">OUTPUT</failure></testcase>
    </testsuite>

There is no standard for the format. Tests are counted as their own tool counts them, as far as the file shows.

`JUnitReader` turns each <testcase> into a `ReportedTest`, and buffers it in its `JUnitSuite`. When the suite ends, that
decides which elements are tries of one test. The distinct tests are then added to the totals in `JUnitResults`.
"""

from __future__ import annotations

import heapq
import posixpath
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from math import isfinite
from typing import Final

from pistage.core.reports.failure_places import FailurePlace, place_of
from pistage.core.reports.junit_cases import BoundedText, ReportedTest
from pistage.core.reports.junit_suites import JUnitSuite, number_attribute
from pistage.core.reports.reruns import ReportOutcomes, reruns_in
from pistage.core.reports.xml_events import ReportError, XmlEvents
from pistage.core.values.text import truncate_end
from pistage.value import Frozen, Mutable, field, replace

SLOWEST_MAX: Final = 10
FAILURES_MAX: Final = 100  # users read only a few; the others are just counted
NAME_CHARS_MAX: Final = 300
_TIME_MAX_S: Final = 1e9
_BUFFERED_MAX: Final = 50_000  # tests buffered until their suite ends; larger suites are counted in batches
_SUITE_TAGS: Final = frozenset({"testsuite", "testsuites"})
_FAILURE_TAGS: Final = frozenset({"failure", "error"})
#: Values of the attributes `status` and `result` that mean failure. Some tools write no other sign of it.
_FAILED_STATUSES: Final = frozenset(
    {"fail", "failed", "failure", "error", "timeout", "timedout", "panicked", "aborted"}
)
_SKIPPED_STATUSES: Final = frozenset(
    {"notrun", "disabled", "suppressed", "skip", "skipped", "ignored", "pending", "untested"}
)
#: CTest reports tests that it could not start as skipped, with these messages, but counts them as failed.
_NOT_STARTED: Final = frozenset(
    {
        "Unable to find executable",
        "Required Files Missing",
        "Fixture dependency failed",
        "Missing Configuration",
        "Failed to start",
        "Failed to change working directory",
        "Insufficient resources",
    }
)
#: Maven's elements for a test that passed after a failed try.
_FLAKY_TAGS: Final = frozenset({"flakyFailure", "flakyError"})


class FailedTest(Frozen, not_compared="origin"):
    """A failed test, with its message and the start and end of its failure output."""

    name: str
    message: str = ""
    text: str = ""
    place: FailurePlace | None = None
    report: str = ""  # the path of its report
    origin: tuple[int, int] = (0, 0)  # the index of its report, and its `ReportedTest.identity`


class JUnitResults(Mutable, kw_only=False):
    """The merged test results from all JUnit reports of an attempt."""

    passed: int = 0
    failed: int = 0
    skipped: int = 0
    time_s: float = 0.0
    failures: list[FailedTest] = field(default_factory=list)
    flaky: list[str] = field(default_factory=list)  # passed after a failure within the same attempt
    is_incomplete: bool = False  # a report is missing or was only partly read
    #: Receives the attributes of each suite, and its tests.
    on_suite: Callable[[Mapping[str, str], Sequence[ReportedTest]], None] | None = None
    # A heap of (duration, negated position among the tests, name), with the first one to drop on top.
    _slowest: list[tuple[float, int, str]] = field(default_factory=list)
    _outcomes: list[ReportOutcomes] = field(default_factory=lambda: [ReportOutcomes()])  # by report
    _path: str = ""  # of the current report

    @property
    def count(self) -> int:
        return self.passed + self.failed + self.skipped

    @property
    def slowest(self) -> list[tuple[str, float]]:
        """Return the names and durations (in seconds) of the slowest tests, slowest first."""
        return [(name, time_s) for time_s, _, name in sorted(self._slowest, reverse=True)]

    @property
    def outcomes(self) -> ReportOutcomes:
        """Return the outcomes in the current report."""
        return self._outcomes[-1]

    def reader(self, path: str = "", written_ns: int = 0) -> JUnitReader:
        """Return a parser that adds the report at `path` to these results."""
        self._path = path
        self._outcomes.append(ReportOutcomes(directory=posixpath.dirname(path), written_ns=written_ns))
        return JUnitReader(self)

    def merge_reruns(self) -> None:
        """Count a test once if one report repeats it from another. Call this once, after the last report."""
        # Both sets hold values of `FailedTest.origin`.
        failed_again = set()  # failures in a rerun, which the first report has already counted
        fixed = set()  # failures in the first report of tests that passed in a rerun
        for identity, first_report, rerun_report, has_passed in reruns_in(self._outcomes):
            if has_passed:
                self.passed -= 1  # it is added again below, only once even if several reruns passed
                fixed.add((first_report, identity))
            else:
                failed_again.add((rerun_report, identity))
        self.passed += len(fixed)
        self.failed -= len(fixed) + len(failed_again)
        fixed_names = [failure.name for failure in self.failures if failure.origin in fixed]
        self.flaky = [*self.flaky, *fixed_names][:FAILURES_MAX]
        obsolete = fixed | failed_again
        self.failures = [failure for failure in self.failures if failure.origin not in obsolete]

    def add(self, test: ReportedTest) -> None:
        """Add one test to the totals."""
        time_s = seconds_in(test.time)
        self.time_s += time_s
        self._record_outcome(test)
        if test.has_failed:
            self.failed += test.stands_for
            if len(self.failures) < FAILURES_MAX:
                self.failures.append(self._failure_of(test))
        elif test.is_skipped:
            self.skipped += 1
        else:
            self.passed += 1
            if test.is_repeated and len(self.flaky) < FAILURES_MAX:
                self.flaky.append(test.name)
        if time_s:
            self._record_duration(test.name, time_s)

    def _record_outcome(self, test: ReportedTest) -> None:
        """Record for `merge_reruns` whether a test has passed or failed in the current report."""
        if not test.identity:  # the failure of a whole suite cannot be matched with a rerun
            return
        if test.has_failed:
            self.outcomes.failed.append(test.identity)
        elif not test.is_skipped:
            self.outcomes.passed.append(test.identity)

    def _failure_of(self, test: ReportedTest) -> FailedTest:
        text = test.text.read()
        place = place_of(text, group=test.group or test.name, file=test.file, line=test.line)
        failure = FailedTest(name=test.name, message=test.message, text=text, place=place, report=self._path)
        report_index = len(self._outcomes) - 1
        return replace(failure, origin=(report_index, test.identity))

    def _record_duration(self, name: str, time_s: float) -> None:
        """Add a test to the slowest ones, and drop the fastest if there are too many. On a tie, drop the later test."""
        heapq.heappush(self._slowest, (time_s, -self.count, name))
        if len(self._slowest) > SLOWEST_MAX:
            heapq.heappop(self._slowest)


class JUnitReader:
    """An incremental parser for one JUnit XML report. Tests that were parsed before an error still count."""

    def __init__(self, reports: JUnitResults) -> None:
        self._results = reports
        self._count_before = reports.count
        self._has_root = False
        self._may_be_empty = False  # the root is a suite that claims no tests, so the report is valid without any
        self._is_of_jest = False
        self._open_suites = [JUnitSuite({})]  # an implicit suite around the whole file, and then the nested ones
        self._open_tests: list[ReportedTest] = []
        self._failure_text: BoundedText | None = None  # receives the text of the open <failure> or <error>
        self._failed_count = 0
        self._events = XmlEvents(self._on_start_tag, self._on_end_tag, self._on_text)

    def feed(self, data: bytes) -> None:
        """Parse the next chunk. Raise `ReportError` if it is not valid XML."""
        with self._flushing_on_error():
            self._events.feed(data)

    def close(self) -> None:
        """Finish parsing. Raise `ReportError` if the report is truncated or is not JUnit XML."""
        with self._flushing_on_error():
            self._events.close()
        self._flush(self._open_suites[0])
        if self._results.count == self._count_before and not self._may_be_empty:
            raise ReportError("has no <testcase>: only JUnit XML is read")

    @contextmanager
    def _flushing_on_error(self) -> Iterator[None]:
        """If parsing fails, count the buffered tests, and any unfinished element that has already shown a failure."""
        try:
            yield
        except ReportError:
            self._open_suites[-1].tests += [test for test in self._open_tests if test.has_failed]
            self._open_tests.clear()
            for suite in self._open_suites:
                self._flush(suite)
            raise

    def _on_start_tag(self, tag: str, attributes: Mapping[str, str]) -> None:
        if not self._has_root:
            self._has_root = True
            self._may_be_empty = tag in _SUITE_TAGS and not number_attribute(attributes, "tests")
            self._is_of_jest = attributes.get("name") == "jest tests"
            self._results.outcomes.suite = attributes.get("name", "")
        suite = self._open_suites[-1]
        if tag in _SUITE_TAGS:
            self._open_suites.append(JUnitSuite(attributes))
        elif tag == "testcase":
            self._open_tests.append(_test_of(attributes, suite))
        elif self._open_tests:
            self._apply_child(self._open_tests[-1], tag, attributes)
        elif tag in _FAILURE_TAGS and len(self._open_suites) > 1:  # the suite itself failed to load or set up
            test = ReportedTest(name=_title(suite.attributes))
            self._buffer(test)
            self._apply_child(test, tag, attributes)
        suite.shows_failure |= tag in _FAILURE_TAGS or tag in _FLAKY_TAGS
        suite.is_of_go |= tag == "property" and attributes.get("name") == "go.version"

    def _apply_child(self, test: ReportedTest, tag: str, attributes: Mapping[str, str]) -> None:
        """Apply a child element of a test, such as <failure> or <skipped>."""
        if tag in _FAILURE_TAGS and not test.has_failed:  # only the first of several failures is shown
            test.fail(attributes, is_error=tag == "error")
            if test.has_failed:  # false for a test that is expected to fail
                self._failed_count += 1
            # Collect the output of the first failures only, because buffered tests keep it in memory.
            self._failure_text = test.text if self._failed_count <= 10 * FAILURES_MAX else None
        elif tag == "skipped" and attributes.get("message") in _NOT_STARTED:
            test.fail(attributes, is_error=False)
        elif tag in {"skipped", "disabled", "ignored"}:
            test.is_skipped = True
            test.is_expected_to_fail = attributes.get("type") == "todo"  # Node.js also writes a failure for such a test
        test.is_repeated |= tag in _FLAKY_TAGS

    def _on_text(self, text: str) -> None:
        if self._failure_text is not None:
            self._failure_text.write(text)

    def _on_end_tag(self, tag: str) -> None:
        if tag in _FAILURE_TAGS:
            self._failure_text = None
        elif tag == "testcase":
            test = self._open_tests.pop()
            test.has_failed |= test.is_said_to_fail
            self._buffer(test)
        elif tag in _SUITE_TAGS:
            self._end_suite()

    def _end_suite(self) -> None:
        """Count the tests of the innermost suite, including failures that appear only in the suite's totals."""
        suite = self._open_suites.pop()
        self._flush(suite)
        failures = suite.declared_failures
        if failures and not suite.shows_failure:
            message = f"the report counts {failures} as failed here, but does not name them"
            unnamed = ReportedTest(_title(suite.attributes), stands_for=failures, has_failed=True, message=message)
            self._results.add(unnamed)
        # The enclosing suite's totals include these failures, which must not be added a second time.
        self._open_suites[-1].shows_failure |= suite.shows_failure or failures > 0

    def _buffer(self, test: ReportedTest) -> None:
        suite = self._open_suites[-1]
        if len(suite.tests) >= _BUFFERED_MAX:
            self._flush(suite)
        suite.tests.append(test)
        suite.shows_failure |= test.has_failed

    def _flush(self, suite: JUnitSuite) -> None:
        """Move the tests that `suite` has buffered into the results."""
        tests = suite.distinct_tests(is_of_jest=self._is_of_jest)
        for test in tests:
            self._results.add(test)
        if self._results.on_suite is not None:
            self._results.on_suite(suite.attributes, tests)
        suite.tests.clear()


def _test_of(attributes: Mapping[str, str], suite: JUnitSuite) -> ReportedTest:
    line = number_attribute(attributes, "line")
    if line is not None and suite.attributes.get("name") == "pytest":  # pytest counts lines from 0
        line += 1
    statuses = {attributes.get(key, "").lower() for key in ("status", "result")}
    return ReportedTest(
        name=_title(attributes),
        identity=hash((attributes.get("classname"), attributes.get("name"), attributes.get("file"))),
        time=attributes.get("time", ""),
        group=attributes.get("classname", ""),
        file=attributes.get("file", ""),
        line=line,
        is_said_to_fail=any(status in _FAILED_STATUSES for status in statuses),
        is_skipped=any(status in _SKIPPED_STATUSES for status in statuses),
    )


def _title(attributes: Mapping[str, str]) -> str:
    """Return a test's display name, prefixed with its class or file unless the name already starts with that."""
    name = attributes.get("name", "")
    group = attributes.get("classname", "")
    title = name if not group or name.startswith(group) else f"{group}: {name}"
    return " ".join(truncate_end(title, NAME_CHARS_MAX).split()) or "a test without a name"


def seconds_in(text: str) -> float:
    """Parse a duration: `0.25`, Maven's `1,234.5`, or `0,25` with a decimal comma. Return 0 if it is invalid."""
    try:
        seconds = float(text.replace(",", "" if "." in text else "."))
    except ValueError:
        return 0.0
    return seconds if isfinite(seconds) and 0 < seconds < _TIME_MAX_S else 0.0
