"""Parser for JUnit XML test reports, as written by pytest, Maven, Gradle, Jest, GoogleTest, CTest and Go tools.

There is no standard for the format. Tests are counted as their own tool counts them, as far as the file shows: from
child elements, from attributes, and from the totals of the suite. A test that fails and then also fails in teardown
counts once; it has both a failure and an error or, with pytest, a separate element for each.

Whether two elements with the same name are tries of one test depends on their whole suite. Tests are therefore buffered
until their suite ends, and counted only then. Throughout, `about` holds the attributes of an XML element.
"""

from __future__ import annotations

import heapq
import posixpath
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from math import isfinite
from typing import Final

from pistage.core.reports.failure_places import FailurePlace, place_of
from pistage.core.reports.reruns import ReportOutcomes, reruns_in
from pistage.core.reports.xml_events import ReportError, XmlEvents
from pistage.core.values.text import truncate_end
from pistage.value import Frozen, Mutable, field, replace

SLOWEST_MAX: Final = 10
FAILURES_MAX: Final = 100  # users read only a few; the others are just counted
NAME_CHARS_MAX: Final = 300
MESSAGE_CHARS_MAX: Final = 500
TEXT_CHARS_MAX: Final = 4_000
_TIME_MAX_S: Final = 1e9
_BUFFERED_MAX: Final = 50_000  # tests buffered until their suite ends; larger suites are counted in batches
_SUITES: Final = frozenset({"testsuite", "testsuites"})
_FAILED: Final = frozenset({"failure", "error"})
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
_REPEATED: Final = frozenset({"flakyFailure", "flakyError"})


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
        # Both hold values of `FailedTest.origin`.
        repeated = set()  # failures in a rerun, which the first report has already counted
        fixed = set()  # failures in the first report of tests that passed in a rerun
        for identity, first_report, rerun_report, has_passed in reruns_in(self._outcomes):
            if has_passed:
                self.passed -= 1  # it is added again below, only once even if several reruns passed
                fixed.add((first_report, identity))
            else:
                repeated.add((rerun_report, identity))
        self.passed += len(fixed)
        self.failed -= len(fixed) + len(repeated)
        self.flaky = [*self.flaky, *(one.name for one in self.failures if one.origin in fixed)][:FAILURES_MAX]
        self.failures = [one for one in self.failures if one.origin not in fixed and one.origin not in repeated]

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


class _Text:
    """A bounded buffer that retains only the start and the end of a string that arrives in chunks."""

    def __init__(self) -> None:
        self._begin = ""
        self._end = ""
        self._is_cut = False

    def write(self, piece: str) -> None:
        half = TEXT_CHARS_MAX // 2
        if room := half - len(self._begin):
            self._begin += piece[:room]
            piece = piece[room:]
        self._is_cut = self._is_cut or len(self._end) + len(piece) > half
        self._end = (self._end + piece)[-half:]

    def read(self) -> str:
        return f"{self._begin}{' … ' if self._is_cut else ''}{self._end}".strip()


class ReportedTest(Mutable, kw_only=False):
    """The result of one test, as parsed from one XML element."""

    name: str
    identity: int = 0  # hash of the full test name, or 0 for a failure of a whole suite
    time: str = ""
    group: str = ""  # the attribute `classname`
    file: str = ""
    line: int | None = None
    stands_for: int = 1  # number of failures represented, for a suite that counts failures without naming them
    has_failed: bool = False
    is_said_to_fail: bool = False  # an attribute marks it as failed; a child element may give the reason
    is_error: bool = False  # failed with an error rather than an assertion
    is_torn_down: bool = False  # its teardown raised an error after it had failed
    is_skipped: bool = False
    is_expected_to_fail: bool = False
    is_repeated: bool = False  # it was tried more than once, so it is flaky if it passed
    message: str = ""
    text: _Text = field(default_factory=_Text)

    def fail(self, about: Mapping[str, str], *, is_error: bool) -> None:
        self.has_failed = not self.is_expected_to_fail
        self.is_error = is_error
        self.message = truncate_end(about.get("message") or about.get("type") or "", MESSAGE_CHARS_MAX)


class _Suite(Mutable, kw_only=False):
    """A <testsuite> element that is being parsed, or the implicit root around all suites of a file."""

    about: Mapping[str, str]
    tests: list[ReportedTest] = field(default_factory=list)  # its direct tests that have not been counted yet
    shows_failure: bool = False  # contains a failure element, possibly in a nested suite
    is_of_go: bool = False

    def number(self, key: str) -> int | None:
        """Return the count in the suite's attribute `key`, or None if it is missing or invalid."""
        return _number_in(self.about, key)

    @property
    def failures(self) -> int:
        return (self.number("failures") or 0) + (self.number("errors") or 0)


class JUnitReader:
    """An incremental parser for one JUnit XML report. Tests that were parsed before an error still count."""

    def __init__(self, reports: JUnitResults) -> None:
        self._reports = reports
        self._count_before = reports.count
        # Whether the report is valid without any tests: its root is a suite that claims none. None before the root.
        self._may_be_empty: bool | None = None
        self._is_of_jest = False
        self._suites = [_Suite({})]  # the implicit root, then the suites whose elements are still open
        self._tests: list[ReportedTest] = []  # tests whose elements are still open
        self._in_failure: ReportedTest | None = None  # the test that receives the text of the open failure element
        self._failures = 0  # the failed tests so far
        self._events = XmlEvents(self._begin, self._end, self._write)

    def feed(self, data: bytes) -> None:
        """Parse the next chunk. Raise `ReportError` if it is not valid XML."""
        with self._counting_at_error():
            self._events.feed(data)

    def close(self) -> None:
        """Finish parsing. Raise `ReportError` if the report is truncated or is not JUnit XML."""
        with self._counting_at_error():
            self._events.close()
        self._count(self._suites[0])
        if self._reports.count == self._count_before and not self._may_be_empty:
            raise ReportError("has no <testcase>: only JUnit XML is read")

    @contextmanager
    def _counting_at_error(self) -> Iterator[None]:
        """If parsing fails, count the buffered tests, and any unfinished element that has already shown a failure."""
        try:
            yield
        except ReportError:
            self._suites[-1].tests += [test for test in self._tests if test.has_failed]
            self._tests.clear()
            for suite in self._suites:
                self._count(suite)
            raise

    def _begin(self, name: str, about: Mapping[str, str]) -> None:
        if self._may_be_empty is None:  # this is the root element
            self._may_be_empty = name in _SUITES and not _number_in(about, "tests")
            self._is_of_jest = about.get("name") == "jest tests"
            self._reports.outcomes.suite = about.get("name", "")
        suite = self._suites[-1]
        if name in _SUITES:
            self._suites.append(_Suite(about))
        elif name == "testcase":
            self._tests.append(_test_of(about, suite))
        elif self._tests:
            self._begin_in(self._tests[-1], name, about)
        elif name in _FAILED and len(self._suites) > 1:  # the suite itself failed to load or set up
            test = ReportedTest(name=_title(suite.about))
            self._buffer(test)
            self._begin_in(test, name, about)
        suite.shows_failure |= name in _FAILED or name in _REPEATED
        suite.is_of_go |= name == "property" and about.get("name") == "go.version"

    def _begin_in(self, test: ReportedTest, name: str, about: Mapping[str, str]) -> None:
        """Apply a child element of a test, such as <failure> or <skipped>."""
        if name in _FAILED and not test.has_failed:  # only the first of several failures is shown
            test.fail(about, is_error=name == "error")
            if test.has_failed:  # false for a test that is expected to fail
                self._failures += 1
            # Collect the output of the first failures only, because buffered tests keep it in memory.
            self._in_failure = test if self._failures <= 10 * FAILURES_MAX else None
        elif name == "skipped" and about.get("message") in _NOT_STARTED:
            test.fail(about, is_error=False)
        elif name in {"skipped", "disabled", "ignored"}:
            test.is_skipped = True
            test.is_expected_to_fail = about.get("type") == "todo"  # Node.js also writes a failure for such a test
        test.is_repeated |= name in _REPEATED

    def _end(self, name: str) -> None:
        if name in _FAILED:
            self._in_failure = None
        elif name == "testcase":
            test = self._tests.pop()
            test.has_failed |= test.is_said_to_fail
            self._buffer(test)
        elif name in _SUITES:
            self._end_suite()

    def _end_suite(self) -> None:
        """Count the tests of the innermost suite, including failures that appear only in the suite's totals."""
        suite = self._suites.pop()
        self._count(suite)
        if suite.failures and not suite.shows_failure:
            message = f"the report counts {suite.failures} as failed here, but does not name them"
            self._reports.add(
                ReportedTest(_title(suite.about), stands_for=suite.failures, has_failed=True, message=message)
            )
        # The enclosing suite's totals include these failures, which must not be added a second time.
        self._suites[-1].shows_failure |= suite.shows_failure or suite.failures > 0

    def _write(self, text: str) -> None:
        if self._in_failure is not None:
            self._in_failure.text.write(text)

    def _buffer(self, test: ReportedTest) -> None:
        suite = self._suites[-1]
        if len(suite.tests) >= _BUFFERED_MAX:
            self._count(suite)
        suite.tests.append(test)
        suite.shows_failure |= test.has_failed

    def _count(self, suite: _Suite) -> None:
        tests = list(_tests_of_go(suite) if suite.is_of_go else _tests_of(suite, is_of_jest=self._is_of_jest))
        for test in tests:
            self._reports.add(test)
        if self._reports.on_suite is not None:
            self._reports.on_suite(suite.about, tests)
        suite.tests.clear()


def _tests_of(suite: _Suite, *, is_of_jest: bool) -> Iterator[ReportedTest]:
    """Yield the distinct tests of a JUnit suite, merging the elements that are retries of the same test.

    Elements with the same name are normally separate tests, as in reports of Jest and Maven. They are merged only if
    the suite's declared number of tests implies that they are retries. The elements alone do not reveal retries,
    because pytest writes failed tries as if they had passed.
    """
    declared = suite.number("tests")  # the number of tests that the suite claims to have
    elements = len(suite.tests) - (suite.number("ignored") or 0)  # TestNG excludes ignored tests from its count
    if not is_of_jest:
        return _merge_tries(suite, has_retries=_has_retries(suite, declared, elements))
    # Jest writes `test.todo` as passed in zero time, and excludes it from the count.
    if declared is not None and declared < elements:
        _skip_todos(suite.tests, elements - declared)
    return _merge_tries(suite, has_retries=False)


def _has_retries(suite: _Suite, declared: int | None, elements: int) -> bool:
    """Return whether a suite that claims `declared` tests, but has `elements` test elements, may contain retries."""
    if suite.about.get("name") == "pytest":
        # Any mismatch may hide retries, because pytest also counts subtests, which have no elements.
        return declared != elements
    # Retries add elements, but no names. If the suite declares even fewer tests than it has distinct names, its count
    # proves nothing: Maven writes such a count when it counts only the tests of its last rerun.
    distinct = len({one.identity for one in suite.tests})
    return declared is not None and distinct <= declared < elements


def _merge_tries(suite: _Suite, *, has_retries: bool) -> Iterator[ReportedTest]:
    """Yield a suite's tests without separate teardown errors. With `has_retries`, keep only each test's last try."""
    # If the suite's total covers all failed elements, each is a final failure, and not a try that was repeated.
    failed_elements = sum(one.has_failed for one in suite.tests)
    are_failures_final = suite.number("failures") is None or suite.failures >= failed_elements
    by_name: defaultdict[int, list[ReportedTest]] = defaultdict(list)
    for test in suite.tests:
        same = by_name[test.identity]
        if same and _is_teardown_error(test, same[-1]):
            same[-1].is_torn_down = True
            continue
        may_be_retry = has_retries and bool(same)
        follows_final_failure = may_be_retry and are_failures_final and same[-1].has_failed
        if may_be_retry and not follows_final_failure:
            same.pop()  # the retry replaces the previous try
            test.is_repeated = True
        same.append(test)
    return (test for same in by_name.values() for test in same)


def _skip_todos(tests: Sequence[ReportedTest], count: int) -> None:
    """Mark as skipped the first `count` tests that passed in zero time."""
    passed = [test for test in tests if not (test.has_failed or test.is_skipped)]
    instant = [test for test in passed if test.time == "0"]
    for test in instant[:count]:
        test.is_skipped = True


def _is_teardown_error(test: ReportedTest, previous: ReportedTest) -> bool:
    """Return whether an element only reports an error in the teardown of the failed test `previous`."""
    if previous.is_error or previous.is_torn_down:
        return False
    return test.is_error and previous.has_failed


def _tests_of_go(suite: _Suite) -> Iterator[ReportedTest]:
    """Yield the distinct tests of a Go package, whose report has an element for each rerun and each `-count`."""
    tries: defaultdict[int, list[ReportedTest]] = defaultdict(list)
    for test in suite.tests:
        tries[test.identity].append(test)
    for same in tries.values():
        best = min(same, key=lambda one: (one.is_skipped, one.has_failed))  # a pass, else a failure, else a skip
        best.is_repeated = any(one.has_failed for one in same)
        yield best


def _test_of(about: Mapping[str, str], suite: _Suite) -> ReportedTest:
    line = _number_in(about, "line")
    if line is not None and suite.about.get("name") == "pytest":  # pytest counts lines from 0
        line += 1
    statuses = {about.get(key, "").lower() for key in ("status", "result")}
    return ReportedTest(
        name=_title(about),
        identity=hash((about.get("classname"), about.get("name"), about.get("file"))),
        time=about.get("time", ""),
        group=about.get("classname", ""),
        file=about.get("file", ""),
        line=line,
        is_said_to_fail=any(status in _FAILED_STATUSES for status in statuses),
        is_skipped=any(status in _SKIPPED_STATUSES for status in statuses),
    )


def _number_in(about: Mapping[str, str], key: str) -> int | None:
    text = about.get(key, "")
    return int(text) if text.isdecimal() and len(text) < 10 else None


def _title(about: Mapping[str, str]) -> str:
    """Return a test's display name, prefixed with its class or file unless the name already starts with that."""
    name = about.get("name", "")
    group = about.get("classname", "")
    title = name if not group or name.startswith(group) else f"{group}: {name}"
    return " ".join(truncate_end(title, NAME_CHARS_MAX).split()) or "a test without a name"


def seconds_in(text: str) -> float:
    """Parse a duration: `0.25`, Maven's `1,234.5`, or `0,25` with a decimal comma. Return 0 if it is invalid."""
    try:
        seconds = float(text.replace(",", "" if "." in text else "."))
    except ValueError:
        return 0.0
    return seconds if isfinite(seconds) and 0 < seconds < _TIME_MAX_S else 0.0
