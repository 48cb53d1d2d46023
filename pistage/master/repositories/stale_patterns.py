"""Detects stale patterns in `paths` and `reuse.paths`.

A pattern is stale if it matched files when the task last passed, but matches none in the current commit. This usually
means that a directory has moved. A task that discovers its tests would then pass without running any, and a task with
`paths` would be skipped from then on.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence

from pistage.core.plans.fingerprints import WHOLE_FILE
from pistage.core.plans.git import GitEvent, GitFacts
from pistage.core.plans.plan import Plan
from pistage.core.reuse.files import CommitFiles
from pistage.core.values.nodes import shortened
from pistage.errors import PistageError
from pistage.master.state.queries.repositories.result_queries import LastPass
from pistage.value import replace

#: Lists the files of a commit or, given a second commit, those of the merge base of the two.
ListEarlierFiles = Callable[[str, str | None], Awaitable[bytes]]


class StalePatterns:
    """Checks the patterns of one run's commit. Each earlier commit is listed at most once."""

    def __init__(self, list_earlier_files: ListEarlierFiles, git: GitFacts, *, is_retry: bool = False) -> None:
        self._list_earlier_files, self._git = list_earlier_files, git
        self._may_be_older = is_retry or git.event is GitEvent.MANUAL
        self._earlier: dict[tuple[str, str | None], CommitFiles | None] = {}

    async def failure(self, key: str, patterns: Sequence[str], empty: Sequence[str], last: LastPass | None) -> str:
        """Return why the task must fail, or "". `empty` lists the `patterns` that match no file in this commit."""
        if not empty or last is None or (earlier := await self._files_at(last)) is None:
            return ""
        was_empty = await asyncio.to_thread(earlier.empty_patterns, patterns)
        return failure_for(key, [one for one in empty if one not in was_empty], last)

    async def failures(
        self, files: CommitFiles, paths: Mapping[str, Sequence[str]], passes: Mapping[str, LastPass]
    ) -> dict[str, str]:
        """Return the reason for each task that fails because of its `paths`. `files` are those of the run's commit."""
        empty = await asyncio.to_thread(lambda: {task: files.empty_patterns(paths[task]) for task in paths})
        found = {}
        for task, patterns in paths.items():
            key = "on.paths" if task == WHOLE_FILE else "paths"
            if failure := await self.failure(key, patterns, empty[task], passes.get(task)):
                found[task] = failure
        return found

    async def _files_at(self, last: LastPass) -> CommitFiles | None:
        """Return the files to compare with, or None if the Git server has lost that commit.

        An older commit or another branch may never have had the files, so it is compared with the merge base.
        """
        is_successor = last.ref == self._git.ref and not self._may_be_older
        wanted = (last.commit, None if is_successor else self._git.commit)
        if wanted not in self._earlier:
            try:
                self._earlier[wanted] = CommitFiles(await self._list_earlier_files(*wanted))
            except PistageError:
                self._earlier[wanted] = None
        return self._earlier[wanted]


def with_failures(plan: Plan, failures: Mapping[str, str]) -> Plan:
    """Return the plan in which these tasks fail. A failure for the whole file applies to every task."""
    of_file = failures.get(WHOLE_FILE, "")
    return replace(plan, tasks=tuple(replace(one, refusal=failures.get(one.name, of_file)) for one in plan.tasks))


def failure_for(key: str, stale: Sequence[str], last: LastPass) -> str:
    """Return a task failure reason that lists the `stale` patterns, or "" if there are none."""
    if not stale:
        return ""
    names = shortened(", ".join(f"'{one}'" for one in stale), 300)
    verb, when = "selects" if len(stale) == 1 else "select", f" at {last.commit[:7]}" if last.ref else ""
    return (
        f"{names} in {key} {verb} no file, but did when the task last passed{when}: "
        "correct the pattern if the files have moved, or remove it"
    )
