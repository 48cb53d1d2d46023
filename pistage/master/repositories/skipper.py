"""Applies `paths` to the runs of a commit: loads the last results of their tasks, and compares the files by Git."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from pistage.core.definition.planner.skips import commits_to_compare, skip_reason_of, with_skips
from pistage.core.plans.fingerprints import WHOLE_FILE
from pistage.core.repositories.commits import Commit
from pistage.core.repositories.moves import FileRun, FileSkip
from pistage.master.group.replica import Replica
from pistage.master.repositories.mirror import MasterMirror
from pistage.master.state.queries.repositories.result_queries import last_results
from pistage.value import replace

_COMPARED_MAX: Final = 20  # commits for one event; usually all tasks have the same, that of the push before


class Skipper:
    """For the runs of one commit, which the mirror has."""

    def __init__(self, replica: Replica, repository_id: str, mirror: MasterMirror) -> None:
        self._replica, self._repository_id, self._mirror = replica, repository_id, mirror
        self._changed: dict[str, tuple[str, ...] | None] = {}  # by the commit that it was compared with

    async def apply(self, run: FileRun, commit: Commit, stands_for: Sequence[str]) -> tuple[FileRun | FileSkip, str]:
        """The run without the tasks that have passed already, or the skip of its whole file with the reason.

        The run of a push also `stands_for` the refs of its pull requests.
        """
        if not run.plan.fingerprints:
            return run, ""
        async with self._replica.reader.snapshot() as snapshot:
            results = await last_results(snapshot, self._repository_id, commit.git, stands_for)
        since = {
            other: replace(commit, changed=await self._changed_between(other, commit.git.commit))
            for other in commits_to_compare(run.plan, results)
        }
        plan = await asyncio.to_thread(with_skips, run.plan, results, since)
        for one in plan.fingerprints:
            if one.task == WHOLE_FILE and one.relies_on:
                return FileSkip(file=commit.git.file, fingerprint=one), skip_reason_of(one, results[WHOLE_FILE])
        return replace(run, plan=plan), ""

    async def _changed_between(self, other: str, commit: str) -> tuple[str, ...] | None:
        if other not in self._changed and len(self._changed) < _COMPARED_MAX:
            self._changed[other] = await self._mirror.changed_paths(other, commit, from_merge_base=False)
        return self._changed.get(other)
