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
_PIECE_BYTES: Final = 1 << 20
_WITHIN_S: Final = 60.0  # time limit for reading all reports, which delays the attempt's result


class _Reader(Protocol):
    def feed(self, data: bytes) -> None: ...
    def close(self) -> None: ...


class _Reports(Protocol):
    is_incomplete: bool

    def reader(self, path: str = "", written_ns: int = 0) -> _Reader: ...


class ReportFiles:
    """Reads the report files of one attempt. Problems with them are warnings, unless `strict` is set."""

    def __init__(
        self, entry: JournalEntry, executor: Executor, remarks: AttemptWarnings, share: AttemptShare | None = None
    ) -> None:
        self._entry = entry
        self._asked = entry.assign.task.reports
        self._executor = executor
        self._warnings = remarks
        self._share = share
        self.of_share: ShareReport | None = None  # set by `summary` for a job with `split`
        self.contradictions: dict[str, Contradiction] = {}  # set by `summary` after a success
        self._cached: set[str] = set()  # reports that came from a cache
        self._unread: list[str] = []  # why test reports are missing

    def checked(self, result: Result) -> Result:
        """Return `result`, or a failure if `strict` reports do not support its success. Call this after `summary`."""
        objections = [*starmap(contradiction_text, self.contradictions.items()), *self._unread]
        is_strict = self._asked and self._asked.is_strict
        if is_strict and objections and result.state is State.SUCCEEDED:
            return results.failed(FailureClass.FAILURE, f"reports.strict: {'; '.join(objections)}")
        return result

    async def summary(self, result: Result, masks: Masks | None = None) -> str:
        """Return the annotations of the steps and a summary of their test and coverage reports, as JSON.

        Return "" if there are none, or if the attempt was cancelled or lost. Pass `masks` to mask secrets in the
        summary. `Runner` omits that argument, because `Runner` masks secrets in all events before sending them.
        """
        has_begun = any(isinstance(event, StepStarted) for event in self._entry.events)
        if not has_begun or result.state in {State.CANCELLED, State.LOST}:
            return ""
        summary = await with_annotations(await self._of_files(result), self._entry, self._executor)
        return masked_summary(summary, masks) if masks else summary

    async def _of_files(self, result: Result) -> str:
        if self._asked is None:
            return ""
        by_file = self._share.collector() if self._share else None
        tests = by_file.tests if by_file else JUnitResults()
        coverage = CoverageReport()
        notes = list[str]()
        tests.is_incomplete = bool(self._asked.junit)
        coverage.is_incomplete = bool(self._asked.coverage)
        try:
            async with asyncio.timeout(_WITHIN_S):
                tree = LinkedTree(await self._executor.workspace())
                notes += await self._read(tree, self._asked.junit, tests)
                if self._asked.junit and not (tests.count or notes or self._cached):
                    tests.is_incomplete = True
                    notes.append("the test reports have no <testcase>: no test was run")
                notes += await self._read(tree, self._asked.coverage, coverage)
        except TimeoutError:
            notes.append(f"reports could not be read completely within {_WITHIN_S:g} s")
        except ExecutionError as error:
            notes.append(f"reports could not be read: {error.reason}")
        self._unread = [*notes, _NEEDS_RESULTS] if tests.is_incomplete and notes else []
        await asyncio.to_thread(tests.merge_reruns)
        notes += await self._merge_sources(coverage)
        found = self._contradictions_in(tests, by_file, is_strict=self._asked.is_strict)
        if result.state is State.SUCCEEDED:
            self.contradictions = found
        elif cached := found.get(ContradictionCode.CACHED_REPORTS):
            notes.append(contradiction_text(ContradictionCode.CACHED_REPORTS, cached))
        warnings = {} if self._asked.is_strict else self.contradictions  # otherwise the result's reason has them
        for note in (*starmap(contradiction_text, warnings.items()), *notes):
            self._warnings.add(note)
        if self._share and by_file:
            self.of_share = await self._share.report(by_file, result) if self._asked.junit else None
            coverage.is_incomplete |= by_file.is_partial
        task = self._entry.assign.task
        tests.failures = await locate_failures(tests.failures, task, self._executor, self._warnings.add)
        return await asyncio.to_thread(summary_of, tests, coverage, notes, by_file.share if by_file else None, warnings)

    async def _read(self, tree: FileTree, patterns: Sequence[str], reports: _Reports) -> list[str]:
        """Add the data of the reports that match `patterns` to `reports`, except those that came from a cache.

        Return a message for each problem, such as a missing or malformed file. Any problem marks `reports` incomplete.
        """
        if not patterns:
            return []
        found = await tree.find(Selection(patterns))
        files = [entry for entry in found.entries if entry.kind is FileKind.FILE]
        paths = [file.path for file in files]
        missing = [display_path(one) for one in patterns if not any(map(Selection([one]).takes, paths))]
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
        """Merge the coverage of each source file that several reports have. Return a message if that is impossible."""
        if not (namesakes := await asyncio.to_thread(coverage.namesakes)):
            return []
        workdirs = [step.workdir for step in self._entry.assign.task.steps()]
        sources = await search_sources(self._executor, patterns_for(namesakes), workdirs)
        unknown = await asyncio.to_thread(coverage.merge_files, sources.resolve if sources else lambda _: None)
        if not unknown:
            return []
        coverage.is_incomplete = True
        hint = "write each report below its package" if sources else "searching the workspace failed"
        return [f"coverage counts {abbreviate_names(unknown)} once for each report, whose base is unknown: {hint}"]

    def _contradictions_in(
        self, tests: JUnitResults, by_file: ShareTimings | None, *, is_strict: bool
    ) -> dict[str, Contradiction]:
        has_tests = tests.count or tests.is_incomplete
        silent = by_file.files_without_results(is_strict=is_strict) if by_file and has_tests else []
        found = {
            ContradictionCode.FAILED_TESTS: contradiction_of([one.name for one in tests.failures], tests.failed),
            ContradictionCode.FILES_WITHOUT_RESULTS: contradiction_of(silent),
            ContradictionCode.CACHED_REPORTS: contradiction_of(sorted(map(display_path, self._cached))),
        }
        return {code: one for code, one in found.items() if one["count"]}


async def _parse(tree: FileTree, files: Sequence[BundleEntry], reports: _Reports) -> list[str]:
    """Add the data of `files` to `reports`, and return a message for each problem."""
    notes = []
    kept = list(_within_limits(files))
    if len(kept) < len(files):
        most = f"{limits.REPORT_FILES_MAX} files and {limits.REPORT_FILES_BYTES_MAX >> 20} MiB"
        notes.append(f"only {len(kept)} of {len(files)} reports were read: the limit is {most}")
    contents = tree.read(kept, [length for file in kept for length in _lengths(file.size)])
    try:
        for file in kept:
            reader = reports.reader(file.path, file.mtime_ns)
            cleaner = ReportCleaner()
            problem = ""
            for _ in _lengths(file.size):
                data = bytes(await anext(contents))
                problem = problem or await asyncio.to_thread(_fed, reader, cleaner, data)
            problem = problem or await asyncio.to_thread(_closed, reader)
            notes += [f"the report {display_path(file.path)} {problem}"] if problem else []
    finally:
        await contents.aclose()
    return notes


def _within_limits(files: Sequence[BundleEntry]) -> Iterator[BundleEntry]:
    size = 0
    for file in files[: limits.REPORT_FILES_MAX]:
        size += file.size
        if size <= limits.REPORT_FILES_BYTES_MAX:
            yield file


def _lengths(size: int) -> list[int]:
    return [min(_PIECE_BYTES, size - begin) for begin in range(0, size, _PIECE_BYTES)]


def _fed(reader: _Reader, cleaner: ReportCleaner, data: bytes) -> str:
    """Feed the next chunk of a report to `reader`. Return the parse error, or ""."""
    try:
        reader.feed(cleaner.feed(data))
    except ReportError as error:
        return str(error)
    return ""


def _closed(reader: _Reader) -> str:
    try:
        reader.close()
    except ReportError as error:
        return str(error)
    return ""
