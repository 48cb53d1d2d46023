"""Path filters: applies `paths` to the runs of a commit, by comparing it with each task's last result using Git.

A plan has one `fingerprints` entry for each task with `paths`. Results, failures and fingerprints are keyed by task
name. The special name `WHOLE_FILE` stands for the pipeline file as a whole.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final, Protocol

from pistage.core.commands import versions
from pistage.core.definition.planner.path_filters import commits_to_compare, filters_of, skip_reason_of, with_skips
from pistage.core.plans.fingerprints import WHOLE_FILE
from pistage.core.plans.git import GitFacts
from pistage.core.plans.plan import Plan
from pistage.core.repositories.commits import Commit
from pistage.core.repositories.ref_updates import FileRun, FileSkip
from pistage.core.reuse.files import CommitFiles
from pistage.errors import PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.repositories.stale_patterns import StalePatterns, load_files, with_failures
from pistage.master.state.queries.repositories.result_queries import LastPass, last_passes, last_results
from pistage.value import replace

_COMPARED_MAX: Final = 20  # commits compared per event; usually all tasks share one, from the previous push


class ComparedCommits(Protocol):
    """Lists and compares commits, as `MasterMirror` does."""

    async def list_files(self, commit: str) -> bytes: ...

    async def list_earlier_files(self, commit: str, other: str | None) -> bytes: ...

    async def changed_paths(self, since: str, commit: str, *, from_merge_base: bool) -> tuple[str, ...] | None: ...


class PathFilter:
    """Skips the tasks of a commit's runs whose input files, as listed in `paths`, have not changed.

    The commit must already be in `mirror`, this master's clone of the repository.

    The filter also detects stale patterns, which used to match files but no longer do. If `may_skip` is False, only
    that check is made, and no task is skipped.
    """

    def __init__(self, replica: Replica, repository_id: str, mirror: ComparedCommits, *, may_skip: bool = True) -> None:
        self._replica = replica
        self._repository_id = repository_id
        self._mirror = mirror
        self._may_skip = may_skip
        # The commit's files, or the error from listing them. None until they are first needed.
        self._files: CommitFiles | PistageError | None = None
        self._changed: dict[str, tuple[str, ...] | None] = {}  # changed paths, by the commit compared with

    async def apply(self, run: FileRun, commit: Commit, stands_for: Sequence[str]) -> tuple[FileRun | FileSkip, str]:
        """Apply `paths` filters to a run: skip each task that passed earlier and whose files are unchanged.

        Returns the updated run and "". If the whole pipeline file is skipped, returns a `FileSkip` and the reason
        instead.

        The run for a push can also serve as the run for the branch's pull requests. `stands_for` lists the refs of
        those pull requests.
        """
        if not run.plan.fingerprints:
            return run, ""
        async with self._replica.reader.snapshot() as snapshot:
            results = await last_results(snapshot, self._repository_id, commit.git, stands_for)
            passes = await last_passes(snapshot, self._repository_id, commit.git, "paths")
        checked, failures = await self._check_patterns(run.plan, commit.git, passes)
        run = replace(run, plan=checked)
        if WHOLE_FILE in failures or not self._may_skip:
            return run, ""
        if failures:  # a task with a stale pattern must fail, so neither it nor the whole file may be skipped
            results = {task: last for task, last in results.items() if task not in {*failures, WHOLE_FILE}}
        # For each earlier commit with a result: this commit, with the paths that have changed since that one.
        since = {
            earlier: replace(commit, changed=await self._changed_between(earlier, commit.git.commit))
            for earlier in commits_to_compare(run.plan, results)
        }
        plan = await asyncio.to_thread(with_skips, run.plan, results, since)
        for one in plan.fingerprints:
            is_skipped = bool(one.relies_on)  # it names the earlier run whose result still holds
            if one.task == WHOLE_FILE and is_skipped:
                return FileSkip(file=commit.git.file, fingerprint=one), skip_reason_of(one, results[WHOLE_FILE])
        return replace(run, plan=plan), ""

    async def _check_patterns(
        self, plan: Plan, git: GitFacts, passes: Sequence[LastPass]
    ) -> tuple[Plan, dict[str, str]]:
        """Check the plan's `paths` for stale patterns, which used to match files but no longer do.

        Returns the updated plan, and an error message for each task that must fail. The plan also records which
        patterns match files now, for later checks.
        """
        if self._replica.command_version < versions.FAILED_ATTEMPTS_SINCE:  # some master is too old for this check
            return plan, {}
        self._files = self._files or await load_files(self._mirror.list_files(git.commit))
        stale = StalePatterns(self._mirror.list_earlier_files, git, passes)
        paths_by_task = {one.task: one.paths for one in plan.fingerprints}
        filters = await asyncio.to_thread(filters_of, plan, paths_by_task)
        failures = await stale.failures(self._files, filters)
        # `selecting` records which of a task's patterns match files in this commit.
        marked = tuple(replace(one, selecting=stale.selecting.get(one.task, ())) for one in plan.fingerprints)
        if failures:
            plan = with_failures(plan, failures)
        return replace(plan, fingerprints=marked), failures

    async def _changed_between(self, other: str, commit: str) -> tuple[str, ...] | None:
        """Return the paths that differ, or None if they are unknown or too many commits have been compared."""
        if other not in self._changed and len(self._changed) < _COMPARED_MAX:
            self._changed[other] = await self._mirror.changed_paths(other, commit, from_merge_base=False)
        return self._changed.get(other)
