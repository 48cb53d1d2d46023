"""JUnit XML, as pytest, Maven, Gradle, Jest and tools for Go write it.

There is no standard: only what all of them have in common is read. A test whose teardown fails, too, counts once: it
has a failure and an error or, by pytest, an element for each.
"""

from __future__ import annotations

import heapq
from collections.abc import Mapping
from dataclasses import dataclass, field
from math import isfinite
from typing import Final

from pistage.core.reports.xml_events import XmlEvents

SLOWEST_MAX: Final = 10
FAILURES_MAX: Final = 100  # people read a few; the others are counted
NAME_CHARS_MAX: Final = 300
MESSAGE_CHARS_MAX: Final = 500
TEXT_CHARS_MAX: Final = 4_000
_TIME_MAX_S: Final = 1e9
_FAILED: Final = frozenset({"failure", "error"})
#: How Maven says that a test has passed after it had failed.
_REPEATED: Final = frozenset({"flakyFailure", "flakyError"})


@dataclass(frozen=True, slots=True, kw_only=True)
class FailedTest:
    """A test that failed, with the beginning and the end of what the report says."""

    name: str
    message: str = ""
    text: str = ""


@dataclass(slots=True)
class JUnitResults:
    """What all JUnit reports of an attempt say together."""

    passed: int = 0
    failed: int = 0
    skipped: int = 0
    time_s: float = 0.0
    failures: list[FailedTest] = field(default_factory=list)
    flaky: list[str] = field(default_factory=list)  # passed after a failure, in the same attempt
    _slowest: list[tuple[float, int, str]] = field(default_factory=list)
    _last_failure: str = ""  # the name of the last test, if it failed

    @property
    def count(self) -> int:
        return self.passed + self.failed + self.skipped

    @property
    def slowest(self) -> list[tuple[str, float]]:
        """The tests that took longest, with their seconds."""
        return [(name, time_s) for time_s, _, name in sorted(self._slowest, reverse=True)]

    def reader(self) -> JUnitReader:
        """A reader of one more report."""
        return JUnitReader(self)

    def add(self, test: _Test) -> None:
        """Count a test."""
        is_its_teardown = test.is_error and test.name == self._last_failure
        self._last_failure = test.name if test.has_failed and not test.is_error else ""
        if is_its_teardown:
            return
        time_s = _seconds(test.time)
        self.time_s += time_s
        if test.has_failed:
            self.failed += 1
            if len(self.failures) < FAILURES_MAX:
                self.failures.append(FailedTest(name=test.name, message=test.message, text=test.text.read()))
        elif test.is_skipped:
            self.skipped += 1
        else:
            self.passed += 1
            if test.is_repeated and len(self.flaky) < FAILURES_MAX:
                self.flaky.append(test.name)
        if time_s:  # of two that took as long, the first one is kept
            heapq.heappush(self._slowest, (time_s, -self.count, test.name))
            if len(self._slowest) > SLOWEST_MAX:
                heapq.heappop(self._slowest)


class _Text:
    """The beginning and the end of a text that comes in pieces."""

    def __init__(self) -> None:
        self._begin = self._end = ""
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


@dataclass(slots=True)
class _Test:
    """A test whose element is open."""

    name: str
    time: str
    has_failed: bool = False
    is_error: bool = False  # it failed, but not by what it checks
    is_skipped: bool = False
    is_repeated: bool = False
    message: str = ""
    text: _Text = field(default_factory=_Text)


class JUnitReader:
    """Reads one report in pieces. What it holds before an error counts."""

    def __init__(self, reports: JUnitResults) -> None:
        self._reports = reports
        self._test: _Test | None = None
        self._is_in_failure = False
        self._events = XmlEvents(self._begin, self._end, self._write)

    def feed(self, data: bytes) -> None:
        """Read more; ReportError if it is no XML."""
        self._events.feed(data)

    def close(self) -> None:
        """The report ends here."""
        self._events.close()

    def _begin(self, name: str, about: Mapping[str, str]) -> None:
        if name == "testcase":
            self._test = _Test(name=_title(about), time=about.get("time", ""))
        elif (test := self._test) is not None:
            if name in _FAILED:
                self._is_in_failure = not test.has_failed  # of several failures the first one is shown
                if not test.has_failed:
                    test.is_error = name == "error"
                    test.message = (about.get("message") or about.get("type") or "")[:MESSAGE_CHARS_MAX]
                test.has_failed = True
            test.is_skipped = test.is_skipped or name in {"skipped", "disabled"}
            test.is_repeated = test.is_repeated or name in _REPEATED

    def _end(self, name: str) -> None:
        if name in _FAILED:
            self._is_in_failure = False
        elif name == "testcase" and self._test is not None:
            self._reports.add(self._test)
            self._test = None

    def _write(self, text: str) -> None:
        if self._is_in_failure and self._test is not None:
            self._test.text.write(text)


def _title(about: Mapping[str, str]) -> str:
    """The name of a test behind that of its class or file, unless it begins with that."""
    name, group = about.get("name", ""), about.get("classname", "")
    title = name if not group or name.startswith(group) else f"{group}: {name}"
    return " ".join(title[:NAME_CHARS_MAX].split()) or "a test without a name"


def _seconds(text: str) -> float:
    """`0.25`, also `1,234.5` as Maven writes it, and `0,25` of other countries; 0 for anything else."""
    try:
        seconds = float(text.replace(",", "" if "." in text else "."))
    except ValueError:
        return 0.0
    return seconds if isfinite(seconds) and 0 < seconds < _TIME_MAX_S else 0.0
