"""Reads and summarizes the test (JUnit) and coverage reports that an attempt's steps have written."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from itertools import starmap
from typing import Final, Protocol

from pistage.agent.attempt import results
from pistage.agent.attempt.caches import restored_among
from pistage.agent.attempt.masked_events import masked_summary
from pistage.agent.attempt.problems import locate_failures, with_annotations
from pistage.agent.attempt.shares import AttemptShare
from pistage.agent.attempt.source_paths import patterns_for, search_sources
from pistage.agent.attempt.warnings import AttemptWarnings, abbreviate_names
from pistage.agent.journal.entries import JournalEntry
from pistage.agent.logs.masking import Masks
from pistage.agent.runtimes.common.contract import ExecutionError, Executor
from pistage.agent.runtimes.common.file_trees import FileTree, display_path
from pistage.agent.runtimes.common.linked_paths import LinkedTree
from pistage.core import limits
from pistage.core.attempt_events import StepStarted
from pistage.core.model import Result, State
from pistage.core.paths.selection import Selection
from pistage.core.plans.plan import FailureClass
from pistage.core.plans.splits import ShareReport
from pistage.core.reports import CoverageReport, JUnitResults, ReportError, summary_of
from pistage.core.reports.cleaning import ReportCleaner
from pistage.core.reports.contradictions import Contradiction, ContradictionCode, contradiction_of, contradiction_text
from pistage.core.splitting.timings import ShareTimings
from pistage.wire.bundles import BundleEntry, FileKind

_NEEDS_RESULTS: Final = "remove `strict` if the task may run no tests"
_CHUNK_BYTES: Final = 1 << 20
_WITHIN_S: Final = 60.0  # time limit for reading all reports, which delays the attempt's result


class _Reader(Protocol):
    """A parser of one report file."""

    def feed(self, data: bytes) -> None: ...
    def close(self) -> None: ...


class _Reports(Protocol):
    """The combined data of all test reports, or of all coverage reports. `reader` returns a parser that adds a file."""

    is_incomplete: bool

    def reader(self, path: str = "", written_ns: int = 0) -> _Reader: ...


class ReportFiles:
    """Reads the report files of one attempt. Problems with them are warnings, unless `strict` is set.

    There are two kinds of problems:

    - A "note" is a message about reading the reports, for example that one is missing or malformed.
    - A "contradiction" is evidence against a successful exit code: failed tests, test files without results, or reports
      that came from a cache. Such reports are not read, because no step of this attempt has written them.

    A "share" is the set of test files that one job of a task with `split` runs. Its `collector` measures how long each
    file took, and `of_share` holds the report that is made from those timings. `remarks` receives the warnings.
    """

    def __init__(
        self, entry: JournalEntry, executor: Executor, remarks: AttemptWarnings, share: AttemptShare | None = None
    ) -> None:
        self._entry = entry
        self._declared = entry.assign.task.reports
        self._executor = executor
        self._warnings = remarks
        self._share = share
        self.of_share: ShareReport | None = None  # set by `summary` for a job with `split`
        self.contradictions: dict[str, Contradiction] = {}  # set by `summary` after a success
        self._cached: set[str] = set()  # reports that came from a cache
        self._missing_reasons: list[str] = []  # why test reports are incomplete, and then a hint; for `checked`

    def checked(self, result: Result) -> Result:
        """Return `result`, or a failure if `strict` reports do not support its success. Call this after `summary`."""
        objections = [*starmap(contradiction_text, self.contradictions.items()), *self._missing_reasons]
        is_strict = self._declared and self._declared.is_strict
        if is_strict and objections and result.state is State.SUCCEEDED:
            return results.failed(FailureClass.FAILURE, f"reports.strict: {'; '.join(objections)}")
        return result

    async def summary(self, result: Result, masks: Masks | None = None) -> str:
        """Return the annotations of the steps and a summary of their test and coverage reports, as JSON.

        Return "" if there are none, or if the attempt was cancelled or lost. `masks` hides secrets in the summary. The
        agent's own call omits it, because the agent masks secrets in all events before sending them.
        """
        has_begun = any(isinstance(event, StepStarted) for event in self._entry.events)
        if not has_begun or result.state in {State.CANCELLED, State.LOST}:
            return ""
        summary = await with_annotations(await self._summarize_files(result), self._entry, self._executor)
        return masked_summary(summary, masks) if masks else summary

    async def _summarize_files(self, result: Result) -> str:
        """Read the declared reports, and return their summary as JSON, or "" if the task declares none.

        This also records the warnings, `contradictions` and `of_share`.
        """
        if self._declared is None:
            return ""
        timings = self._share.collector() if self._share else None  # only a job with `split` collects timings
        tests = timings.tests if timings else JUnitResults()
        coverage = CoverageReport()
        notes = await self._read_declared(tests, coverage)  # messages about problems, such as a missing report
        self._missing_reasons = [*notes, _NEEDS_RESULTS] if tests.is_incomplete and notes else []
        await asyncio.to_thread(tests.merge_reruns)  # a test counts once, even if a second report repeats it
        notes += await self._merge_sources(coverage)
        found = self._contradictions_in(tests, timings, is_strict=self._declared.is_strict)
        notes += self._record_contradictions(found, result)
        # The user gets a warning for each note and each contradiction. With `strict`, `checked` puts the contradictions
        # into the result's reason instead.
        tolerated_contradictions = {} if self._declared.is_strict else self.contradictions
        for note in (*starmap(contradiction_text, tolerated_contradictions.items()), *notes):
            self._warnings.add(note)
        if self._share and timings:
            self.of_share = await self._share.report(timings, result) if self._declared.junit else None
            coverage.is_incomplete |= timings.is_partial  # this job ran only some of the task's test files
        task = self._entry.assign.task
        # Make the source file of each failed test relative to the workspace.
        tests.failures = await locate_failures(tests.failures, task, self._executor, self._warnings.add)
        share = timings.share if timings else None
        return await asyncio.to_thread(
            summary_of, tests, coverage, notes, share, contradictions=tolerated_contradictions
        )

    def _record_contradictions(self, found: dict[str, Contradiction], result: Result) -> list[str]:
        """Store `found` as `contradictions` if the attempt has succeeded. Return any notes for the user.

        A failed attempt has no success to contradict, but the user should still learn that reports from a cache were
        left out.
        """
        if result.state is State.SUCCEEDED:
            self.contradictions = found
            return []
        if cached := found.get(ContradictionCode.CACHED_REPORTS):
            return [contradiction_text(ContradictionCode.CACHED_REPORTS, cached)]
        return []

    async def _read_declared(self, tests: JUnitResults, coverage: CoverageReport) -> list[str]:
        """Read the declared reports into `tests` and `coverage` within the time limit. Return the problems."""
        assert self._declared is not None, "the task must declare reports"
        notes = list[str]()
        # Declared reports count as incomplete until `_read` has finished, in case it fails or times out.
        tests.is_incomplete = bool(self._declared.junit)
        coverage.is_incomplete = bool(self._declared.coverage)
        try:
            async with asyncio.timeout(_WITHIN_S):
                tree = LinkedTree(await self._executor.workspace())
                notes += await self._read(tree, self._declared.junit, tests)
                is_empty_without_reason = not tests.count and not notes and not self._cached
                if self._declared.junit and is_empty_without_reason:
                    tests.is_incomplete = True
                    notes.append("the test reports have no <testcase>: no test was run")
                notes += await self._read(tree, self._declared.coverage, coverage)
        except TimeoutError:
            notes.append(f"reports could not be read completely within {_WITHIN_S:g} s")
        except ExecutionError as error:
            notes.append(f"reports could not be read: {error.reason}")
        return notes

    async def _read(self, tree: FileTree, patterns: Sequence[str], reports: _Reports) -> list[str]:
        """Add the data of the reports that match `patterns` to `reports`, except those that came from a cache.

        Return a message for each problem, such as a missing or malformed file. Any problem marks `reports` incomplete.
        """
        if not patterns:
            return []
        found = await tree.find(Selection(patterns))
        files = [entry for entry in found.entries if entry.kind is FileKind.FILE]
        paths = [file.path for file in files]
        missing = [display_path(pattern) for pattern in patterns if not _matches_any(pattern, paths)]
        notes = [f"there is no report at {abbreviate_names(missing)}"] if missing else []
        links = [display_path(entry.path) for entry in found.entries if entry.kind is FileKind.LINK]
        if files and links:
            notes.append(f"links to reports are not followed: {abbreviate_names(links)}")
        cached = restored_among(self._entry, files)
        self._cached |= cached
        written = [file for file in files if file.path not in cached]
        if written:
            notes += await _parse(tree, written, reports)
        reports.is_incomplete = bool(notes or cached)
        return notes

    async def _merge_sources(self, coverage: CoverageReport) -> list[str]:
        """Merge the coverage of each source file that appears in several reports.

        Two reports may both name `util.py` and yet mean different files, so such paths are looked up in the workspace
        first. Return a message if some of the paths could not be resolved.
        """
        namesakes = await asyncio.to_thread(coverage.namesakes)  # paths that may be the same source file
        if not namesakes:
            return []
        workdirs = [step.workdir for step in self._entry.assign.task.steps()]
        sources = await search_sources(self._executor, patterns_for(namesakes), workdirs)
        # `sources` is None if the search has failed. No path can be resolved then.
        unresolved = await asyncio.to_thread(coverage.merge_files, sources.resolve if sources else lambda _: None)
        if not unresolved:
            return []
        coverage.is_incomplete = True
        hint = "write each report below its package" if sources else "searching the workspace failed"
        return [f"coverage counts {abbreviate_names(unresolved)} once for each report, whose base is unknown: {hint}"]

    def _contradictions_in(
        self, tests: JUnitResults, timings: ShareTimings | None, *, is_strict: bool
    ) -> dict[str, Contradiction]:
        """Return the evidence against a success, by its code. `timings` is None for a task without `split`."""
        # Declared test reports either contain tests or are marked as incomplete.
        has_test_reports = tests.count or tests.is_incomplete
        without_results = timings.files_without_results(is_strict=is_strict) if timings and has_test_reports else []
        found = {
            ContradictionCode.FAILED_TESTS: contradiction_of([one.name for one in tests.failures], tests.failed),
            ContradictionCode.FILES_WITHOUT_RESULTS: contradiction_of(without_results),
            ContradictionCode.CACHED_REPORTS: contradiction_of(sorted(map(display_path, self._cached))),
        }
        return {code: one for code, one in found.items() if one["count"]}


def _matches_any(pattern: str, paths: Sequence[str]) -> bool:
    selection = Selection([pattern])
    return any(selection.takes(path) for path in paths)


async def _parse(tree: FileTree, files: Sequence[BundleEntry], reports: _Reports) -> list[str]:
    """Add the data of `files` to `reports`, and return a message for each problem."""
    notes = []
    kept = list(_within_limits(files))
    if len(kept) < len(files):
        most = f"{limits.REPORT_FILES_MAX} files and {limits.REPORT_FILES_BYTES_MAX >> 20} MiB"
        notes.append(f"only {len(kept)} of {len(files)} reports were read: the limit is {most}")
    # `contents` is one stream for all files. It yields a chunk of each requested length, so no chunk spans two files.
    contents = tree.read(kept, [length for file in kept for length in _chunk_lengths(file.size)])
    try:
        for file in kept:
            reader = reports.reader(file.path, file.mtime_ns)
            cleaner = ReportCleaner()  # sanitizes XML before the parser sees it
            problem = ""
            for _ in _chunk_lengths(file.size):
                data = bytes(await anext(contents))
                if not problem:  # after an error, the remaining chunks are still consumed, to reach the next file
                    problem = await asyncio.to_thread(_feed_reader, reader, cleaner, data)
            if not problem:
                problem = await asyncio.to_thread(_close_reader, reader)
            if problem:
                notes.append(f"the report {display_path(file.path)} {problem}")
    finally:
        await contents.aclose()
    return notes


def _within_limits(files: Sequence[BundleEntry]) -> Iterator[BundleEntry]:
    size = 0
    for file in files[: limits.REPORT_FILES_MAX]:
        size += file.size
        if size <= limits.REPORT_FILES_BYTES_MAX:
            yield file


def _chunk_lengths(size: int) -> list[int]:
    return [min(_CHUNK_BYTES, size - begin) for begin in range(0, size, _CHUNK_BYTES)]


def _feed_reader(reader: _Reader, cleaner: ReportCleaner, data: bytes) -> str:
    """Feed the next chunk of a report to `reader`. Return the parse error, or ""."""
    try:
        reader.feed(cleaner.feed(data))
    except ReportError as error:
        return str(error)
    return ""


def _close_reader(reader: _Reader) -> str:
    """Tell `reader` that the report has ended. Return the parse error, or ""."""
    try:
        reader.close()
    except ReportError as error:
        return str(error)
    return ""
