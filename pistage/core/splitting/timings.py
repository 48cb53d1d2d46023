"""The durations of the files of a job with `split`, derived from one attempt's test reports."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from pistage.core.plans.splits import UNMEASURED, ShareReport, Split
from pistage.core.reports.junit import JUnitResults, ReportedTest, seconds_in
from pistage.core.splitting.attribution import FileIndex


class ShareTimings:
    """Adds up the durations by file while reports are read into `tests`. Call `conclude` after the last report."""

    def __init__(self, split: Split, workdirs: Collection[str] = ()) -> None:
        assert split.share is not None, "only a job has results"
        self.share = split.share
        self.tests = JUnitResults(on_suite=self._add_suite)
        self._index = FileIndex(split.share.files, is_by_directory=split.is_by_directory, workdirs=workdirs)
        self._is_by_directory = split.is_by_directory
        self._time_s: dict[int | None, float] = {}  # by the index of the file; None for tests of no known file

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
        """Return the report for the masters. If the job passed and every test has a file, other files take no time."""
        if self.tests.is_incomplete:
            return ShareReport()
        default_ms = 0 if has_passed and self._is_fully_attributed else UNMEASURED
        measured_ms = {at: round(1000 * time_s) for at, time_s in self._time_s.items()}
        return ShareReport(times_ms=tuple(measured_ms.get(at, default_ms) for at in range(len(self.share.files))))

    @property
    def _is_fully_attributed(self) -> bool:
        """Return whether every reported test belongs to a known file."""
        return None not in self._time_s

    def _add_suite(self, suite: Mapping[str, str], tests: Sequence[ReportedTest]) -> None:
        times_s: dict[int | None, float] = {}
        for test in tests:
            # pytest names a module that it could not collect, or has skipped entirely, only in the test's name.
            names = (test.file, suite.get("file", ""), test.group or test.name, suite.get("name", ""))
            owner = next((at for at in map(self._index.find, names) if at is not None), None)
            times_s[owner] = times_s.get(owner, 0.0) + seconds_in(test.time)
        if self._is_by_directory and not tests:  # build tags may exclude all tests of a package
            owner = self._index.find(suite.get("name", ""))
            if owner is not None:
                times_s[owner] = 0.0
        if len(times_s) == 1:  # a suite's own time includes its setup, and counts parallel tests and subtests once
            times_s = {owner: seconds_in(suite.get("time", "")) or time_s for owner, time_s in times_s.items()}
        for owner, time_s in times_s.items():
            self._time_s[owner] = self._time_s.get(owner, 0.0) + time_s
