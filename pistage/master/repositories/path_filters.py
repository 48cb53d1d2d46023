"""Path filters: applies `paths` to the runs of a commit, by comparing it with each task's last result using Git."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

from pistage.core.definition.planner.path_filters import commits_to_compare, skip_reason_of, with_skips
from pistage.core.plans.fingerprints import WHOLE_FILE
from pistage.core.plans.git import GitFacts
from pistage.core.plans.plan import Plan
from pistage.core.repositories.commits import Commit
from pistage.core.repositories.ref_updates import FileRun, FileSkip
from pistage.core.reuse.files import CommitFiles
from pistage.errors import PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.repositories.mirror import MasterMirror
from pistage.master.repositories.stale_patterns import StalePatterns, with_failures
from pistage.master.state.queries.repositories.result_queries import LastPass, last_passes, last_results
from pistage.value import replace

_COMPARED_MAX: Final = 20  # commits compared per event; usually all tasks share one, from the previous push


class PathFilter:
    """Skips tasks whose `paths` are unchanged, in the runs of one commit that is already in the mirror.

    Without `may_skip`, it only checks for stale patterns.
    """

    def __init__(self, replica: Replica, repository_id: str, mirror: MasterMirror, *, may_skip: bool = True) -> None:
        self._replica, self._repository_id, self._mirror = replica, repository_id, mirror
        self._may_skip = may_skip
        self._files: CommitFiles | None = None
        self._changed: dict[str, tuple[str, ...] | None] = {}  # changed paths, by the commit compared with

    async def apply(self, run: FileRun, commit: Commit, stands_for: Sequence[str]) -> tuple[FileRun | FileSkip, str]:
        """Return the run with already passed tasks skipped, or a `FileSkip` and its reason if the whole file is
        skipped.

        `stands_for` lists the refs of the pull requests that the run of a push also covers.
        """
        if not run.plan.fingerprints:
            return run, ""
        async with self._replica.reader.snapshot() as snapshot:
            results = await last_results(snapshot, self._repository_id, commit.git, stands_for)
            passes = await last_passes(snapshot, self._repository_id, commit.git, "paths")
        if failures := await self._stale_patterns(run.plan, commit.git, passes):
            run = replace(run, plan=with_failures(run.plan, failures))
        if WHOLE_FILE in failures or not self._may_skip:
            return run, ""
        results = {task: last for task, last in results.items() if not failures or task not in {*failures, WHOLE_FILE}}
        since = {
            other: replace(commit, changed=await self._changed_between(other, commit.git.commit))
            for other in commits_to_compare(run.plan, results)
        }
        plan = await asyncio.to_thread(with_skips, run.plan, results, since)
        for one in plan.fingerprints:
            if one.task == WHOLE_FILE and one.relies_on:
                return FileSkip(file=commit.git.file, fingerprint=one), skip_reason_of(one, results[WHOLE_FILE])
        return replace(run, plan=plan), ""

    async def _stale_patterns(self, plan: Plan, git: GitFacts, passes: Mapping[str, LastPass]) -> dict[str, str]:
        """Return the reason for each task that fails because a pattern of its `paths` is stale."""
        paths = {one.task: one.paths for one in plan.fingerprints if one.paths and one.task in passes}
        if not paths or (files := await self._list_files(git.commit)) is None:
            return {}
        return await StalePatterns(self._mirror.list_earlier_files, git).failures(files, paths, passes)

    async def _list_files(self, commit: str) -> CommitFiles | None:
        if self._files is None:
            with suppress(PistageError):  # too many files; the checkout reports that error
                self._files = CommitFiles(await self._mirror.list_files(commit))
        return self._files

    async def _changed_between(self, other: str, commit: str) -> tuple[str, ...] | None:
        if other not in self._changed and len(self._changed) < _COMPARED_MAX:
            self._changed[other] = await self._mirror.changed_paths(other, commit, from_merge_base=False)
        return self._changed.get(other)
