"""The share of a job with `split`: writes $PISTAGE_SPLIT, and checks that no test file is left out of every share."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from pistage.agent.attempt import checkout, results
from pistage.agent.attempt.reuse_inputs import note_failed_try
from pistage.agent.attempt.step_logs import StepOutput
from pistage.agent.attempt.warnings import AttemptWarnings, abbreviate_names
from pistage.agent.journal.entries import JournalEntry
from pistage.agent.runtimes.common.containers import WORKSPACE
from pistage.agent.runtimes.common.contract import ExecutionError, Executor
from pistage.agent.runtimes.common.file_trees import display_path
from pistage.agent.runtimes.common.linked_paths import LinkedTree
from pistage.core import codec
from pistage.core.attempt_events import StepFinished
from pistage.core.model import Result, State
from pistage.core.paths.filters import NOT
from pistage.core.paths.selection import Selection
from pistage.core.plans.plan import FailureClass, Step
from pistage.core.plans.splits import SPLIT_VARIABLE, ShareReport, Split
from pistage.core.splitting.partition import lines_of, listing_of, matching_files
from pistage.core.splitting.runner_summaries import RunnerOutput, RunnerSummary
from pistage.core.splitting.share_results import ShareResults
from pistage.value import Frozen, replace
from pistage.wire.bundles import BundleEntry, FileKind

_NOTE: Final = "share"  # journal key: a `_Prepared`
_SUMMARY: Final = "runner-summary"  # journal key: a `RunnerSummary`
_NAME: Final = ".pistage-split"
_FAILED: Final = "-failed"  # suffix of the file with only the failed files
#: Directories in which steps install dependencies and caches. Test runners do not search them either.
_INSTALLED: Final = tuple(
    f"**/{one}/*" for one in (".*", "node_modules", "site-packages", "__pycache__", "pkg/mod", "vendor")
)


class _Prepared(Frozen):
    path: str  # of the share's file, as steps see it
    at_s: int
    files: str  # all matching files, separated by NUL, in Latin-1 because names need not be UTF-8
    is_rerun: bool
    had_reports: bool


def share_variables(entry: JournalEntry, step: Step) -> dict[str, str]:
    """Return $PISTAGE_SPLIT for a step, or nothing if its task has no `split`."""
    if (split := entry.assign.task.split) is None or (prepared := _prepared_in(entry)) is None:
        return {}
    return {SPLIT_VARIABLE: prepared.path + _FAILED * (prepared.is_rerun and step.id == split.retried_step)}


@contextmanager
def watching_runner(entry: JournalEntry, step: Step, output: StepOutput) -> Iterator[None]:
    """Record the test runner's summary from the output of the step that runs in this context, for `retry: failed`."""
    if (split := entry.assign.task.split) is None or step.id != split.retried_step:
        yield
        return
    runner = RunnerOutput()
    output.on_output = runner.feed
    yield
    summary = replace(runner.summary, tests=None) if output.has_gaps or output.is_cut_off else runner.summary
    entry.write(_SUMMARY, codec.to_jsonable(RunnerSummary, summary))


class AttemptShare:
    """Provides and checks the share of one attempt. Does nothing unless the task has `split`."""

    def __init__(self, entry: JournalEntry, executor: Executor, remarks: AttemptWarnings, *, is_on_host: bool) -> None:
        self._entry, self._executor, self._remarks, self._is_on_host = entry, executor, remarks, is_on_host
        self._task = entry.assign.task

    async def put(self) -> None:
        """Write the share into the workspace, after the checkout and the artifacts. Raises ExecutionError."""
        if (split := self._task.split) is None or _prepared_in(self._entry) is not None:
            return
        assert split.share is not None, "only the jobs of a matrix are assigned"
        tree, files = await self._executor.workspace(), await self._matching(split, ("**/.git",))
        if listing_of(files) != split.share.listing:
            reason = "the files that match split.files are not those that were divided among the jobs"
            hint = "start a new run if the working tree has changed; exclude artifacts and submodules with '!'"
            raise ExecutionError(FailureClass.FAILURE, f"{reason}: {hint}")
        name = _NAME if self._task.reuse else f".git/{_NAME}"  # `git status` stays clean
        texts = {name: lines_of(split, split.share.files).encode()}
        rerun = self._entry.assign.rerun
        if rerun is not None and rerun.inputs == checkout.inputs_digest_in(self._entry):
            texts[name + _FAILED] = lines_of(split, (split.share.files[at] for at in rerun.failed)).encode()
            note_failed_try(self._entry)
            count = f"{len(rerun.failed)} of {len(split.share.files)}"
            self._remarks.add(f"the retry ran only the files with failed or skipped tests: {count}")
        now_ns = time.time_ns()
        entries = [BundleEntry(path=path, size=len(text), mtime_ns=now_ns) for path, text in texts.items()]
        await tree.write(entries, _chunks(list(texts.values())))
        prepared = _Prepared(
            path=f"{tree.names[-1] if self._is_on_host else WORKSPACE}/{name}",
            at_s=now_ns // 10**9,
            files="\0".join(files).encode(errors="surrogateescape").decode("latin-1"),
            is_rerun=len(texts) > 1,
            had_reports=bool(await self._reports(split)),
        )
        self._entry.write(_NOTE, codec.to_jsonable(_Prepared, prepared))

    async def checked(self, result: Result) -> Result:
        """Return `result`, or a failure if a retry has missed tests, or the steps have created test files."""
        prepared = _prepared_in(self._entry)
        if self._task.split is None or prepared is None or result.state is not State.SUCCEEDED:
            return result
        if prepared.is_rerun and _summary_in(self._entry).passes > 1:  # the failure had prevented the later commands
            reason = "the step has several test commands, and the later ones have run only the retried files"
            return results.failed(FailureClass.FAILURE, f"{reason}: use one command, or 'retry: all' in 'split'")
        try:
            files = await self._matching(self._task.split, _INSTALLED)
        except ExecutionError as error:
            return results.failed(error.failure, f"the files of split.files could not be listed: {error.reason}")
        known = set(prepared.files.encode("latin-1").decode(errors="surrogateescape").split("\0"))
        if not (new := [display_path(one) for one in files if one not in known]):
            return result
        reason = f"the steps created files that match split.files, and no job runs them: {abbreviate_names(new)}"
        return results.failed(FailureClass.FAILURE, f"{reason}; commit them, or exclude them with '!'")

    def collector(self) -> ShareResults | None:
        """Return a collector for the attempt's test results by file, or None without `split`."""
        if self._task.split is None or (prepared := _prepared_in(self._entry)) is None:
            return None
        return ShareResults(self._task.split, self._entry.assign.rerun if prepared.is_rerun else None)

    async def report(self, found: ShareResults, result: Result) -> ShareReport:
        """Conclude `found` once the reports have been read."""
        try:
            may_rerun = await self._may_rerun(result)
        except ExecutionError:
            may_rerun = False
        inputs = checkout.inputs_digest_in(self._entry)
        has_passed = result.state is State.SUCCEEDED
        report = found.conclude(_summary_in(self._entry), has_passed=has_passed, may_rerun=may_rerun, inputs=inputs)
        if found.obstacle and not has_passed and self._task.split and self._task.split.retried_step:
            self._remarks.add(f"a retry runs all files, because {found.obstacle}")
        return report

    async def _may_rerun(self, result: Result) -> bool:
        """Return whether only the step with the tests has failed, with an exit code, and has written the reports."""
        split, prepared = self._task.split, _prepared_in(self._entry)
        if split is None or prepared is None or prepared.had_reports or checkout.has_edits(self._entry):
            return False
        ended = [event for event in self._entry.events if isinstance(event, StepFinished)]
        failed = [(one.step, one.result.failure) for one in ended if one.result.failure is not None]
        if result.failure is not FailureClass.FAILURE or failed != [(split.retried_step, FailureClass.FAILURE)]:
            return False
        # An older report comes from a cache.
        return all(one.mtime_ns // 10**9 >= prepared.at_s for one in await self._reports(split))

    async def _matching(self, split: Split, omitted: Sequence[str]) -> list[str]:
        wanted = ["**"] if split.patterns[0].startswith(NOT) else [one for one in split.patterns if one[0] != NOT]
        found = await (await self._executor.workspace()).find(Selection(wanted, omitted))
        paths = (one.path for one in found.entries if one.kind is not FileKind.DIRECTORY)
        return await asyncio.to_thread(
            matching_files, split, (one for one in paths if one not in {_NAME, _NAME + _FAILED})
        )

    async def _reports(self, split: Split) -> list[BundleEntry]:
        if not split.retried_step or self._task.reports is None:
            return []
        found = await LinkedTree(await self._executor.workspace()).find(Selection(self._task.reports.junit))
        return [one for one in found.entries if one.kind is FileKind.FILE]


def _prepared_in(entry: JournalEntry) -> _Prepared | None:
    note = entry.read(_NOTE)
    return None if note is None else codec.from_plain(_Prepared, note)


def _summary_in(entry: JournalEntry) -> RunnerSummary:
    summary: RunnerSummary = codec.from_plain(RunnerSummary, entry.read(_SUMMARY) or {})
    return summary


async def _chunks(texts: Sequence[bytes]) -> AsyncIterator[bytes]:
    for text in texts:
        yield text
