"""The durations of the files of a job with `split`, derived from one attempt's test reports.

A task with `split` divides its test files among several jobs. The files of one job are its "share".
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Final

from pistage.core.plans.splits import UNMEASURED, ShareReport, Split
from pistage.core.reports.junit import JUnitResults, seconds_in
from pistage.core.reports.junit_cases import ReportedTest
from pistage.core.splitting.attribution import FileIndex

_UNKNOWN_FILE: Final = None  # in place of a file's index, for the tests that could not be attributed to a file


class ShareTimings:
    """Adds up the durations by file while reports are read into `tests`. Call `conclude` after the last report."""

    def __init__(self, split: Split, workdirs: Collection[str] = ()) -> None:
        assert split.share is not None, "only a job has results"
        self.share = split.share
        self.tests = JUnitResults(on_suite=self._add_suite)
        self._index = FileIndex(split.share.files, is_by_directory=split.is_by_directory, workdirs=workdirs)
        self._is_by_directory = split.is_by_directory
        self._time_s: dict[int | None, float] = {}  # by the index of the file, or `_UNKNOWN_FILE`

    @property
    def is_partial(self) -> bool:
        """Return whether the job has only some of the task's files."""
        return self.share.jobs > 1

    def files_without_results(self, *, is_strict: bool) -> list[str]:
        """Return the files that no test belongs to.

        If a test could not be attributed to a file, it might belong to any of them. The result is then empty, unless
        `is_strict` is set.
        """
        missing = [file for at, file in enumerate(self.share.files) if at not in self._time_s]
        return missing if is_strict or self._is_fully_attributed else []

    def conclude(self, *, has_passed: bool) -> ShareReport:
        """Return the report for the masters, with one duration per file.

        If the job passed and every test was attributed to a file, a file without results has no tests to run, and is
        reported with 0 ms. Otherwise its tests may have been missed, so it is reported as `UNMEASURED`.
        """
        if self.tests.is_incomplete:
            return ShareReport()
        default_ms = 0 if has_passed and self._is_fully_attributed else UNMEASURED
        measured_ms = {at: round(1000 * time_s) for at, time_s in self._time_s.items()}
        return ShareReport(times_ms=tuple(measured_ms.get(at, default_ms) for at in range(len(self.share.files))))

    @property
    def _is_fully_attributed(self) -> bool:
        """Return whether every reported test belongs to a known file."""
        return _UNKNOWN_FILE not in self._time_s

    def _add_suite(self, suite: Mapping[str, str], tests: Sequence[ReportedTest]) -> None:
        """Add the durations of one test suite to the totals. `suite` holds the attributes of its XML element."""
        if self._is_by_directory and not tests:
            times_s = self._times_of_empty_package(suite)
        else:
            times_s = self._times_of_tests(suite, tests)
        # If the whole suite belongs to one file, the suite's own time is more exact than the sum of its tests: it
        # includes the setup, and counts parallel tests and subtests once. It is 0 if the report does not have it.
        suite_time_s = seconds_in(suite.get("time", "")) if len(times_s) == 1 else 0.0
        for owner, tests_time_s in times_s.items():
            self._time_s[owner] = self._time_s.get(owner, 0.0) + (suite_time_s or tests_time_s)

    def _times_of_empty_package(self, suite: Mapping[str, str]) -> dict[int | None, float]:
        """Count a suite without tests as a result of its directory. Go's build tags may exclude all of its tests."""
        owner = self._index.find(suite.get("name", ""))
        return {} if owner is None else {owner: 0.0}

    def _times_of_tests(self, suite: Mapping[str, str], tests: Sequence[ReportedTest]) -> dict[int | None, float]:
        """Sum the durations of a suite's tests by the index of their file."""
        times_s: dict[int | None, float] = {}
        for test in tests:
            owner = self._file_of(test, suite)
            times_s[owner] = times_s.get(owner, 0.0) + seconds_in(test.time)
        return times_s

    def _file_of(self, test: ReportedTest, suite: Mapping[str, str]) -> int | None:
        """Return the index of the file that a test belongs to, or `_UNKNOWN_FILE`."""
        # `test.group` is the class name. pytest leaves it empty for a module that it could not collect or has skipped
        # entirely, and puts the module's name into `test.name`.
        for name in (test.file, suite.get("file", ""), test.group or test.name, suite.get("name", "")):
            at = self._index.find(name)
            if at is not None:
                return at
        return _UNKNOWN_FILE
