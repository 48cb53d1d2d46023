"""The test results of one attempt of a job with `split`, by file: their durations, and what a retry must repeat."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Mapping, Sequence

from pistage.core.plans.splits import UNMEASURED, FileCounts, Rerun, ShareReport, Split
from pistage.core.reports.junit import FAILURES_MAX, JUnitResults, ReportedTest, seconds_in
from pistage.core.splitting.attribution import FileIndex


class ShareResults:
    """Collects the results by file while reports are read into `tests`. Call `conclude` once, after the last report.

    `earlier` is set if the attempt has run only the files that failed before.
    """

    def __init__(self, split: Split, earlier: Rerun | None = None) -> None:
        assert split.share is not None, "only a job has results"
        self.share = split.share
        self.tests = JUnitResults(on_suite=self._add_suite)
        self._earlier = earlier
        self._index = FileIndex(split.share.files, is_by_directory=split.is_by_directory)
        self._passed, self._skipped, self._failed = Counter[int](), Counter[int](), Counter[int]()
        self._time_s: dict[int, float] = {}  # has every file with a test in the reports
        self._reported = Counter[int]()  # for each file, a digest of its tests that ignores their order
        self._suspects: set[int] = set()  # every file that a failed test may belong to
        self._fixed: dict[str, None] = {}  # earlier failures that have passed
        self._is_doubtful = False

    @property
    def is_partial(self) -> bool:
        """Return whether the attempt has run only some of the task's files."""
        return self.share.jobs > 1 or self._earlier is not None

    def conclude(self, *, has_passed: bool, may_rerun: bool, inputs: str = "") -> ShareReport:
        """Add the earlier results of files that did not run to `tests`, and return the report for the masters.

        `may_rerun` states that only failed tests can have failed the attempt. `inputs` is a working tree's digest.
        """
        everything = range(len(self.share.files))
        ran = set(everything if self._earlier is None else self._earlier.failed)
        is_attributed = (
            not (self.tests.is_incomplete or self._is_doubtful) and self._failed.total() == self.tests.failed
        )
        silent = ran - self._time_s.keys()
        measured = dict.fromkeys(silent if is_attributed and has_passed else (), 0.0) | self._time_s
        times_ms = tuple(round(1000 * measured[at]) if at in measured else UNMEASURED for at in everything)
        counts = [
            FileCounts(passed=self._passed[at], skipped=self._skipped[at], time_ms=max(0, times_ms[at]))
            for at in everything
        ]
        if self.tests.is_incomplete:
            times_ms = ()
        if self._earlier is not None:
            self.tests.is_incomplete |= bool(silent)
            self._add_earlier(self._earlier, counts, set(everything) - ran - self._time_s.keys())
        fingerprints = tuple(
            _digest(f"{content} {self._reported[at]}").hex() if at in ran else ""
            for at, content in enumerate(self.share.contents)
        )
        # A file without any test in the reports may never have started, as after a crash or with `--bail`.
        if not (may_rerun and is_attributed and self._suspects) or silent:
            is_complete = has_passed and is_attributed and not self._suspects
            return ShareReport(times_ms=times_ms, fingerprints=fingerprints if is_complete else ())
        rerun = Rerun(
            failed=tuple(sorted(self._suspects)),
            counts=tuple(counts),
            failures=tuple(one.name for one in self.tests.failures),
            flaky=tuple(self.tests.flaky),
            inputs=inputs,
        )
        return ShareReport(times_ms=times_ms, rerun=rerun, fingerprints=fingerprints)

    def _add_earlier(self, earlier: Rerun, counts: list[FileCounts], omitted: set[int]) -> None:
        tests = self.tests
        for at in sorted(omitted):
            counts[at] = earlier.counts[at]
            tests.passed += counts[at].passed
            tests.skipped += counts[at].skipped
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
            self._is_doubtful |= owner is None or (test.is_error and test.message == "collection failure")
            if owner is not None:
                self._count(test, owner, owners)
        if len(times_s) == 1:  # a suite's own time includes its setup, and counts parallel tests and subtests once
            times_s = {owner: seconds_in(suite.get("time", "")) or time_s for owner, time_s in times_s.items()}
        for owner, time_s in times_s.items():
            if owner is not None:
                self._time_s[owner] = self._time_s.get(owner, 0.0) + time_s

    def _count(self, test: ReportedTest, owner: int, candidates: Sequence[int]) -> None:
        # Some runners report the tests that they have not reached as skipped.
        self._reported[owner] += int.from_bytes(_digest(f"{test.is_skipped} {test.name}"), "big")
        if test.has_failed:
            self._failed[owner] += 1
            self._suspects.update(candidates)
        elif test.is_skipped:
            self._skipped[owner] += 1
        else:
            self._passed[owner] += 1
            if self._earlier is not None and test.name in self._earlier.failures:
                self._fixed[test.name] = None


def _digest(text: str) -> bytes:
    return hashlib.blake2b(text.encode(errors="replace"), digest_size=8).digest()
