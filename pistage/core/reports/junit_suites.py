"""Decides which <testcase> elements of a JUnit suite are tries of the same test.

Elements with the same name are normally separate tests, as in reports of Jest and Maven. They are retries only if the
totals that the suite declares imply it: `<testsuite tests="1">` with two elements named `test_a` has one test that was
tried twice. The elements alone do not reveal that, because pytest writes failed tries as if they had passed.

pytest also writes a second element if a failed test then fails in teardown. That test counts once too.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping

from pistage.core.reports.junit_cases import ReportedTest


class JUnitSuite:
    """A <testsuite> element that is being parsed, or the implicit suite around a whole file."""

    def __init__(self, attributes: Mapping[str, str]) -> None:
        self.attributes = attributes
        self.tests: list[ReportedTest] = []  # its direct <testcase> elements that have not been counted yet
        self.shows_failure = False  # contains a failure element, possibly in a nested suite
        self.is_of_go = False

    @property
    def declared_failures(self) -> int:
        return (self._declared("failures") or 0) + (self._declared("errors") or 0)

    def distinct_tests(self, *, is_of_jest: bool) -> list[ReportedTest]:
        """Return one result for each test in `tests`, by the rules of the tool that wrote the report."""
        if self.is_of_go:
            return self._best_tries()
        declared_count = self._declared("tests")
        element_count = len(self.tests) - (self._declared("ignored") or 0)  # TestNG does not count ignored tests
        if not is_of_jest:
            return self._merge_tries(has_retries=self._may_have_retries(declared_count, element_count))
        if declared_count is not None and declared_count < element_count:
            self._skip_jest_todos(element_count - declared_count)
        return self._merge_tries(has_retries=False)

    def _declared(self, total: str) -> int | None:
        return number_attribute(self.attributes, total)

    def _best_tries(self) -> list[ReportedTest]:
        """Return the best try of each test of a Go package, which has an element for each rerun and each `-count`."""
        tries_by_test: defaultdict[int, list[ReportedTest]] = defaultdict(list)
        for test in self.tests:
            tries_by_test[test.identity].append(test)
        best_tries = []
        for tries in tries_by_test.values():
            best = min(tries, key=lambda test: (test.is_skipped, test.has_failed))  # a pass, a failure, or a skip
            best.is_repeated = any(test.has_failed for test in tries)
            best_tries.append(best)
        return best_tries

    def _skip_jest_todos(self, count: int) -> None:
        """Mark `count` tests as skipped. Jest writes `test.todo` as passed in zero time, and does not count it."""
        passed = [test for test in self.tests if not (test.has_failed or test.is_skipped)]
        instant = [test for test in passed if test.time == "0"]
        for test in instant[:count]:
            test.is_skipped = True

    def _may_have_retries(self, declared_count: int | None, element_count: int) -> bool:
        if self.attributes.get("name") == "pytest":
            # Any mismatch may hide retries, because pytest also counts subtests, which have no elements.
            return declared_count != element_count
        # Retries add elements, but no names. If the suite declares even fewer tests than it has distinct names, its
        # count proves nothing: Maven writes such a count when it counts only the tests of its last rerun.
        name_count = len({test.identity for test in self.tests})
        return declared_count is not None and name_count <= declared_count < element_count

    def _merge_tries(self, *, has_retries: bool) -> list[ReportedTest]:
        """Return the tests without separate teardown errors. With `has_retries`, keep only each test's last try."""
        # If the suite's total covers all failed elements, each is a final failure, and not a try that was repeated.
        failed_elements = sum(test.has_failed for test in self.tests)
        are_failures_final = self._declared("failures") is None or self.declared_failures >= failed_elements
        by_name: defaultdict[int, list[ReportedTest]] = defaultdict(list)
        for test in self.tests:
            namesakes = by_name[test.identity]
            if not namesakes:
                namesakes.append(test)
                continue
            previous = namesakes[-1]
            is_previous_final = are_failures_final and previous.has_failed
            if _is_teardown_error(test, previous):
                previous.is_torn_down = True
            elif has_retries and not is_previous_final:
                test.is_repeated = True
                namesakes[-1] = test  # the retry replaces the previous try
            else:
                namesakes.append(test)
        return [test for namesakes in by_name.values() for test in namesakes]


def number_attribute(attributes: Mapping[str, str], key: str) -> int | None:
    """Return the whole number in an XML attribute, or None if it is missing or invalid."""
    text = attributes.get(key, "")
    return int(text) if text.isdecimal() and len(text) < 10 else None


def _is_teardown_error(test: ReportedTest, previous: ReportedTest) -> bool:
    """Return whether an element only reports an error in the teardown of the failed test `previous`."""
    if previous.is_error or previous.is_torn_down:
        return False
    return test.is_error and previous.has_failed
