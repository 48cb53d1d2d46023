"""The test results of one attempt of a job with `split`, by file: their durations, and what a retry must repeat."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

from pistage.core.plans.splits import UNMEASURED, FileCounts, Rerun, ShareReport, Split
from pistage.core.reports.junit import FAILURES_MAX, JUnitResults, seconds_in
from pistage.core.reports.junit_cases import ReportedTest
from pistage.core.splitting.attribution import FileIndex
from pistage.former.splitting.runner_summaries import RunnerSummary


class ShareResults:
    """Collects the results by file while reports are read into `tests`. Call `conclude` once, after the last report.

    `earlier` is set if the attempt has run only the files that failed before.
    """

    def __init__(self, split: Split, earlier: Rerun | None = None) -> None:
        assert split.share is not None, "only a job has results"
        self.share = split.share
        self.tests = JUnitResults(on_suite=self._add_suite)
        self.obstacle = ""  # after `conclude`, why a retry cannot leave out any file
        self._earlier = earlier
        self._index = FileIndex(split.share.files, is_by_directory=split.is_by_directory)
        self._passed, self._failed = Counter[int](), Counter[int]()
        self._time_s: dict[int, float] = {}  # has every file with a test in the reports
        self._suspects: set[int] = set()  # every file that a failed test may belong to
        self._unfinished: set[int] = set()  # files with tests that a failure elsewhere may have kept from running
        self._fixed: dict[str, None] = {}  # earlier failures that have passed
        self._failed_suites = 0
        self._is_doubtful = self._has_errors = False

    @property
    def is_partial(self) -> bool:
        """Return whether the attempt has run only some of the task's files."""
        return self.share.jobs > 1 or self._earlier is not None

    def conclude(self, summary: RunnerSummary, *, has_passed: bool, may_rerun: bool, inputs: str = "") -> ShareReport:
        """Add the earlier results of files that did not run to `tests`, and return the report for the masters.

        `summary` comes from the runner's output. `may_rerun` states that only the step with the tests has failed, and
        has written the reports. `inputs` is a working tree's digest.
        """
        everything = range(len(self.share.files))
        ran = set(everything if self._earlier is None else self._earlier.failed)
        is_attributed = (
            not (self.tests.is_incomplete or self._is_doubtful) and self._failed.total() == self.tests.failed
        )
        silent = ran - self._time_s.keys()
        self.obstacle = self._obstacle(summary, may_rerun=may_rerun, is_complete=is_attributed and not silent)
        measured = dict.fromkeys(silent if is_attributed and has_passed else (), 0.0) | self._time_s
        times_ms = tuple(round(1000 * measured[at]) if at in measured else UNMEASURED for at in everything)
        counts = [FileCounts(passed=self._passed[at], time_ms=max(0, times_ms[at])) for at in everything]
        if self.tests.is_incomplete:
            times_ms = ()
        if self._earlier is not None:
            self.tests.is_incomplete |= bool(silent)
            self._add_earlier(self._earlier, counts, set(everything) - ran - self._time_s.keys())
        if self.obstacle:
            return ShareReport(times_ms=times_ms)
        # A test that has failed and was then skipped is still flaky if a later attempt passes it.
        unresolved = [name for name in (self._earlier.failures if self._earlier else ()) if name not in self._fixed]
        rerun = Rerun(
            failed=tuple(sorted(self._suspects | self._unfinished)),
            counts=tuple(counts),
            failures=tuple(dict.fromkeys([*(one.name for one in self.tests.failures), *unresolved]))[:FAILURES_MAX],
            flaky=tuple(self.tests.flaky),
            inputs=inputs,
        )
        return ShareReport(times_ms=times_ms, rerun=rerun)

    def _obstacle(self, summary: RunnerSummary, *, may_rerun: bool, is_complete: bool) -> str:
        """Return why the files without a failed test may not have passed, or "" if they have."""
        if not (may_rerun and self.tests.failed):
            return "the attempt did not fail only because of tests in a report that it wrote"
        if summary.tests is None:
            return (
                "the output does not show that the runner has finished: "
                "let pytest, Jest or gotestsum print its summary, and remove options such as -x or --bail"
            )
        if self._has_errors:
            return "the reports have an error outside a test, such as in collection or in a fixture"
        if not is_complete:
            return "the reports are incomplete, have no test of some file, or have a test of no known file"
        if summary.tests != self.tests.count or summary.failed_suites not in {None, self._failed_suites}:
            return "the runner's summary differs from the reports: run all files in one command"
        return ""

    def _add_earlier(self, earlier: Rerun, counts: list[FileCounts], omitted: set[int]) -> None:
        tests = self.tests
        for at in sorted(omitted):
            counts[at] = earlier.counts[at]
            tests.passed += counts[at].passed
            tests.time_s += counts[at].time_ms / 1000
        failing = {one.name for one in tests.failures}
        flaky = dict.fromkeys((*earlier.flaky, *self._fixed, *tests.flaky))
        tests.flaky = [name for name in flaky if name not in failing][:FAILURES_MAX]

    def _add_suite(self, suite: Mapping[str, str], tests: Sequence[ReportedTest]) -> None:
        times_s: dict[int | None, float] = {}
        for test in tests:
            # pytest names a module that it could not collect, or has skipped entirely, only in the test's name.
            names = (test.file, suite.get("file", ""), test.group or test.name, suite.get("name", ""))
            owners = [at for at in map(self._index.find, names) if at is not None]
            owner = next(iter(owners), None)
            times_s[owner] = times_s.get(owner, 0.0) + seconds_in(test.time)
            self._is_doubtful |= owner is None
            self._has_errors |= test.is_error
            # A test can be skipped because another has failed. gotestsum has no time for a package that it has killed.
            if test.is_skipped or not seconds_in(suite.get("time", "")):
                self._unfinished.update(owners)
            if owner is not None:
                self._count(test, owner, owners)
        self._failed_suites += any(test.has_failed for test in tests)
        if len(times_s) == 1:  # a suite's own time includes its setup, and counts parallel tests and subtests once
            times_s = {owner: seconds_in(suite.get("time", "")) or time_s for owner, time_s in times_s.items()}
        for owner, time_s in times_s.items():
            if owner is not None:
                self._time_s[owner] = self._time_s.get(owner, 0.0) + time_s

    def _count(self, test: ReportedTest, owner: int, candidates: Sequence[int]) -> None:
        if test.has_failed:
            self._failed[owner] += 1
            self._suspects.update(candidates)
        elif not test.is_skipped:
            self._passed[owner] += 1
            if self._earlier is not None and test.name in self._earlier.failures:
                self._fixed[test.name] = None
