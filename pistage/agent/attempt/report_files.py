"""Summarizes the test (JUnit) and coverage reports that an attempt's steps have written, and checks them.

Reports can have two kinds of problems. They fail the task if they concern its tests, and are warnings if the task has
`strict: false` or its steps explain them:

- A "note" is a message about reading the reports, for example that one is missing or malformed.
- A "contradiction" is evidence against a successful exit code: failed tests, test files without results, or reports
  that came from a cache. Those reports are not read, because no step of this attempt has written them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from pistage.agent.attempt import results
from pistage.agent.attempt.caches import restored_among
from pistage.agent.attempt.masked_events import masked_summary
from pistage.agent.attempt.problems import locate_failures, with_annotations
from pistage.agent.attempt.report_parsing import CombinedReports, parse_reports
from pistage.agent.attempt.shares import AttemptShare
from pistage.agent.attempt.source_paths import patterns_for, search_sources
from pistage.agent.attempt.warnings import AttemptWarnings, abbreviate_names
from pistage.agent.journal.entries import JournalEntry
from pistage.agent.logs.masking import Masks
from pistage.agent.runtimes.common.contract import ExecutionError, Executor
from pistage.agent.runtimes.common.file_trees import FileTree, display_path
from pistage.agent.runtimes.common.linked_paths import LinkedTree
from pistage.core.attempt_events import StepFinished, StepStarted
from pistage.core.model import Result, State
from pistage.core.paths.selection import Selection
from pistage.core.plans.artifacts_and_caches import ReportPaths
from pistage.core.plans.plan import FailureClass
from pistage.core.plans.service_steps import is_service_step
from pistage.core.plans.splits import ShareReport
from pistage.core.reports import CoverageReport, JUnitResults, summary_of
from pistage.core.reports.contradictions import Contradiction, ContradictionCode, contradiction_of, contradiction_text
from pistage.core.splitting.timings import ShareTimings
from pistage.wire.bundles import FileKind

_NEEDS_RESULTS: Final = "write `strict: false` in `reports` if the task may run no tests"
_TOLERATES_FAILURES: Final = "write `strict: false` in `reports` to tolerate failed tests"
_WITHIN_S: Final = 60.0  # time limit for reading all reports, which delays the attempt's result


class ReportFiles:
    """The report files of one attempt. Call `summary` to read them, and then `checked`.

    `remarks` receives the warnings. `share` is the set of test files that the attempt runs, if its task has `split`.
    """

    def __init__(
        self, entry: JournalEntry, executor: Executor, remarks: AttemptWarnings, share: AttemptShare | None = None
    ) -> None:
        self._entry = entry
        self._declared = entry.assign.task.reports
        self._executor = executor
        self._warnings = remarks
        self._share = share
        self.of_share: ShareReport | None = None  # the durations of the share's files; set by `summary`
        self.contradictions: dict[str, Contradiction] = {}  # set by `summary` after a success
        self._paths_from_cache: set[str] = set()
        self._objections: list[str] = []  # why the reports fail the task

    def checked(self, result: Result) -> Result:
        """Return `result`, or a failure if the reports do not support its success. Call this after `summary`."""
        if self._declared and self._objections and result.state is State.SUCCEEDED:
            key = "reports.strict" if self._declared.is_strict else "reports"
            return results.failed(FailureClass.FAILURE, f"{key}: {'; '.join(self._objections)}")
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
        """Read the declared reports, and return their summary as JSON, or "" if the task declares none."""
        declared = self._declared
        if declared is None:
            return ""
        timings = self._share.collector() if self._share else None  # measures how long each test file took
        tests = timings.tests if timings else JUnitResults()
        coverage = CoverageReport()

        notes = await self._read_declared(declared, tests, coverage)
        incomplete_reasons = [*notes, _NEEDS_RESULTS] if tests.is_incomplete and notes else []
        await asyncio.to_thread(tests.merge_reruns)  # a test counts once, even if a second report repeats it
        notes += await self._merge_sources(coverage)

        evidence = self._contradictions_in(tests, timings, is_strict=declared.is_strict)
        if result.state is State.SUCCEEDED:
            self.contradictions = evidence
        elif cached := evidence.get(ContradictionCode.CACHED_REPORTS):
            # There is no success to contradict, but the user should still learn that these reports were left out.
            notes.append(contradiction_text(ContradictionCode.CACHED_REPORTS, cached))
        tolerated = self._judge(declared, incomplete_reasons)
        for warning in (*_texts_of(tolerated), *notes):
            self._warnings.add(warning)

        if self._share and timings:
            self.of_share = await self._share.report(timings, result) if declared.junit else None
            coverage.is_incomplete |= timings.is_partial  # this job ran only some of the task's test files

        # Make the source file of each failed test relative to the workspace.
        task = self._entry.assign.task
        tests.failures = await locate_failures(tests.failures, task, self._executor, self._warnings.add)
        share = timings.share if timings else None
        return await asyncio.to_thread(summary_of, tests, coverage, notes, share, contradictions=tolerated)

    def _judge(self, declared: ReportPaths, incomplete_reasons: Sequence[str]) -> dict[str, Contradiction]:
        """Decide which problems fail the task, and return the other contradictions.

        By default, a failed step that the task tolerates explains any problem, and a step that a condition has skipped
        explains missing results.
        """
        # A service is reported as a step too, but its exit code explains nothing.
        ends = (one for one in self._entry.events if isinstance(one, StepFinished) and not is_service_step(one.step))
        has_failed_step = any(end.result.state is State.FAILED for end in ends)
        has_skipped_step = any(step.skip_reason is not None for step in self._entry.assign.task.steps())
        needs_passes = declared.is_strict or (declared.decides and not has_failed_step)
        needs_results = declared.is_strict or (needs_passes and not has_skipped_step)
        fatal = {
            code: one
            for code, one in self.contradictions.items()
            if (needs_passes if code == ContradictionCode.FAILED_TESTS else needs_results)
        }
        self._objections = [*_texts_of(fatal), *(incomplete_reasons if needs_results else ())]
        if ContradictionCode.FAILED_TESTS in fatal and not declared.is_strict:
            self._objections.append(_TOLERATES_FAILURES)
        return {code: one for code, one in self.contradictions.items() if code not in fatal}

    async def _read_declared(self, declared: ReportPaths, tests: JUnitResults, coverage: CoverageReport) -> list[str]:
        """Read the declared reports into `tests` and `coverage` within the time limit. Return the notes."""
        notes = list[str]()
        # Declared reports count as incomplete until `_read_matching` has finished, in case it fails or times out.
        tests.is_incomplete = bool(declared.junit)
        coverage.is_incomplete = bool(declared.coverage)
        try:
            async with asyncio.timeout(_WITHIN_S):
                tree = LinkedTree(await self._executor.workspace())
                notes += await self._read_matching(tree, declared.junit, tests)
                is_empty_without_reason = not tests.count and not notes and not self._paths_from_cache
                if declared.junit and is_empty_without_reason:
                    tests.is_incomplete = True
                    notes.append("the test reports have no <testcase>: no test was run")
                notes += await self._read_matching(tree, declared.coverage, coverage)
        except TimeoutError:
            notes.append(f"reports could not be read completely within {_WITHIN_S:g} s")
        except ExecutionError as error:
            notes.append(f"reports could not be read: {error.reason}")
        return notes

    async def _read_matching(self, tree: FileTree, patterns: Sequence[str], reports: CombinedReports) -> list[str]:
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
        self._paths_from_cache |= cached
        written = [file for file in files if file.path not in cached]
        if written:
            notes += await parse_reports(tree, written, reports)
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
            ContradictionCode.CACHED_REPORTS: contradiction_of(sorted(map(display_path, self._paths_from_cache))),
        }
        return {code: one for code, one in found.items() if one["count"]}


def _texts_of(contradictions: dict[str, Contradiction]) -> list[str]:
    return [contradiction_text(code, contradiction) for code, contradiction in contradictions.items()]


def _matches_any(pattern: str, paths: Sequence[str]) -> bool:
    selection = Selection([pattern])
    return any(selection.takes(path) for path in paths)
