"""The share of a job with `split`: writes $PISTAGE_SPLIT, and checks that no test file is left out of every share.

`split` divides the test files that match `split.files` among the jobs of a matrix. A job's share is the list of files
that it must run. The files are divided before the jobs start, so no job would run a test file that appears later. The
attempt fails if it finds one.
"""

from __future__ import annotations

import asyncio
import posixpath
import time
from collections.abc import AsyncIterator, Sequence
from typing import Final

from pistage.agent.attempt import results
from pistage.agent.attempt.warnings import AttemptWarnings, abbreviate_names
from pistage.agent.journal.entries import JournalEntry
from pistage.agent.runtimes.common.containers import WORKSPACE
from pistage.agent.runtimes.common.contract import ExecutionError, Executor
from pistage.agent.runtimes.common.file_trees import display_path
from pistage.core import codec
from pistage.core.model import Result, State
from pistage.core.paths.filters import NOT
from pistage.core.paths.selection import Selection
from pistage.core.plans.plan import FailureClass, Step, Task
from pistage.core.plans.splits import RELATIVE_SPLIT_VARIABLE, SPLIT_VARIABLE, ShareReport, Split
from pistage.core.splitting.partition import lines_of, listing_of, matching_files
from pistage.core.splitting.timings import ShareTimings
from pistage.value import Frozen
from pistage.wire.bundles import BundleEntry, FileKind

_PREPARED_KEY: Final = "share"  # journal key: a `_Prepared`
_FILE_NAME: Final = ".pistage-split"
#: Directories in which steps install dependencies and caches. Test runners do not search them either.
_INSTALLED: Final = tuple(
    f"**/{one}/*" for one in (".*", "node_modules", "site-packages", "__pycache__", "pkg/mod", "vendor")
)


class _Prepared(Frozen):
    """The journal's record that the share has been written into the workspace."""

    path: str  # the path of the file that lists the share, as steps see it
    files: str  # all files that matched `split.files` before the steps ran, packed by `_pack_names`
    #: Legacy: only agents of version 0.5.0 set this field, when they retried just the files whose tests had failed.
    is_rerun: bool = False


def share_variables(entry: JournalEntry, step: Step) -> dict[str, str]:
    """Return $PISTAGE_SPLIT and $PISTAGE_SPLIT_RELATIVE for a step, or nothing if its task has no `split`."""
    if entry.assign.task.split is None:
        return {}
    prepared = _prepared_in(entry)
    if prepared is None:
        return {}
    relative = prepared.path + _suffixes(entry.assign.task)[step.workdir]
    return {SPLIT_VARIABLE: prepared.path, RELATIVE_SPLIT_VARIABLE: relative}


class AttemptShare:
    """Provides and checks the share of one attempt. Does nothing unless the task has `split`. `remarks` is not used."""

    def __init__(self, entry: JournalEntry, executor: Executor, remarks: AttemptWarnings, *, is_on_host: bool) -> None:
        self._entry = entry
        self._executor = executor
        self._is_on_host = is_on_host
        self._task = entry.assign.task

    async def put(self) -> None:
        """Write the share into the workspace, after the checkout and the artifacts. Raises ExecutionError."""
        split = self._task.split
        if split is None or _prepared_in(self._entry) is not None:
            return
        assert split.share is not None, "only the jobs of a matrix are assigned"
        tree = await self._executor.workspace()
        files = await self._matching(split, ("**/.git",))
        if listing_of(files) != split.share.listing:
            reason = "the files that match split.files are not those that were divided among the jobs"
            hint = "start a new run if the working tree has changed; exclude artifacts and submodules with '!'"
            raise ExecutionError(FailureClass.FAILURE, f"{reason}: {hint}")
        # Inside .git, the file does not show up in `git status`. A task with `reuse` gets it in the workspace's root.
        name = _FILE_NAME if self._task.reuse else f".git/{_FILE_NAME}"
        for workdir, suffix in _suffixes(self._task).items():
            paths = (posixpath.relpath(f"{WORKSPACE}/{one}", workdir) for one in split.share.files)
            text = lines_of(split, paths).encode()
            file = BundleEntry(path=name + suffix, size=len(text), mtime_ns=time.time_ns())
            await tree.write([file], _as_stream(text))
        # `tree.names` lists the workspace's absolute paths. On the host, the last path is the real directory.
        workspace_path = tree.names[-1] if self._is_on_host else WORKSPACE
        prepared = _Prepared(path=f"{workspace_path}/{name}", files=_pack_names(files))
        self._entry.write(_PREPARED_KEY, codec.to_jsonable(_Prepared, prepared))

    async def checked(self, result: Result) -> Result:
        """Return `result`, or a failure if the attempt succeeded although some test files have not run.

        That happens if the steps have created test files, or if an older agent ran only part of the share (`is_rerun`).
        """
        prepared = _prepared_in(self._entry)
        if self._task.split is None or prepared is None or result.state is not State.SUCCEEDED:
            return result
        if prepared.is_rerun:
            reason = "the agent was upgraded while it retried only the failed files: retry the job"
            return results.failed(FailureClass.FAILURE, reason)
        try:
            files = await self._matching(self._task.split, _INSTALLED)
        except ExecutionError as error:
            return results.failed(error.failure, f"the files of split.files could not be listed: {error.reason}")
        known = set(_unpack_names(prepared.files))
        new = [display_path(one) for one in files if one not in known]
        if not new:
            return result
        reason = f"the steps created files that match split.files, and no job runs them: {abbreviate_names(new)}"
        return results.failed(FailureClass.FAILURE, f"{reason}; commit them, or exclude them with '!'")

    def collector(self) -> ShareTimings | None:
        """Return a collector for the durations of the attempt's files, or None without `split`."""
        if self._task.split is None or _prepared_in(self._entry) is None:
            return None
        return ShareTimings(self._task.split, {posixpath.relpath(one.workdir, WORKSPACE) for one in self._task.steps()})

    async def report(self, found: ShareTimings, result: Result) -> ShareReport:
        """Return the share's report. `found` is the object from `collector`, and must have read the test reports."""
        return found.conclude(has_passed=result.state is State.SUCCEEDED)

    async def _matching(self, split: Split, omitted: Sequence[str]) -> list[str]:
        """Return the workspace's files that match `split.files`, without the `omitted` paths and the share's files."""
        # The search is only a prefilter. `matching_files` applies the patterns, including the exclusions.
        starts_with_exclusion = split.patterns[0].startswith(NOT)
        wanted = ["**"] if starts_with_exclusion else [one for one in split.patterns if one[0] != NOT]
        found = await (await self._executor.workspace()).find(Selection(wanted, omitted))
        paths = (one.path for one in found.entries if one.kind is not FileKind.DIRECTORY)
        return await asyncio.to_thread(matching_files, split, (one for one in paths if not one.startswith(_FILE_NAME)))


def _suffixes(task: Task) -> dict[str, str]:
    """Map each working directory to the suffix of the file that lists the share's paths relative to that directory.

    The workspace root has no suffix. Any other directory has "-" and the id of the last step that works in it.
    """
    return {step.workdir: f"-{step.id}" for step in task.steps()} | {WORKSPACE: ""}


def _prepared_in(entry: JournalEntry) -> _Prepared | None:
    note = entry.read(_PREPARED_KEY)
    return None if note is None else codec.from_plain(_Prepared, note)


def _pack_names(names: Sequence[str]) -> str:
    """Join file names with NUL into one string that JSON can store.

    A file name need not be valid UTF-8, so each byte of the names is stored as one Latin-1 character.
    """
    return "\0".join(names).encode(errors="surrogateescape").decode("latin-1")


def _unpack_names(packed: str) -> list[str]:
    return packed.encode("latin-1").decode(errors="surrogateescape").split("\0")


async def _as_stream(text: bytes) -> AsyncIterator[bytes]:
    yield text
