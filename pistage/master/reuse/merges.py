"""Proves that a result comes from a pull request that was merged into the default branch.

The Git provider says which pull requests were merged, because squashes and rebases leave no trace of that in Git. Git
then shows that the result's commit belongs to the pull request, and that the merge is in the history of the run.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from pistage.core.machine.repositories.rows import StoredRepository
from pistage.core.plans.git import BRANCHES
from pistage.core.repositories.merge_queue import queued_in
from pistage.errors import PistageError
from pistage.master.repositories.forges.interface import ForgeRepository, MergedPullRequest
from pistage.master.repositories.history import QUERY_S, CommitHistory
from pistage.value import Frozen


class MergeSources(Frozen, kw_only=False):
    """Access to the Git provider and the commit history of any repository."""

    at_forge: Callable[[StoredRepository], Awaitable[ForgeRepository | None]]
    history_of: Callable[[StoredRepository], CommitHistory]


class MergeProof:
    """Decides whether a run of `commit` on the default branch may reuse task results from pull requests.

    An instance caches its answers, so use it for only one round of decisions.
    """

    def __init__(self, sources: MergeSources, repository: StoredRepository, commit: str) -> None:
        self._sources = sources
        self._repository = repository
        self._commit = commit
        self._pulls: Sequence[MergedPullRequest] | None = None
        self._known: dict[tuple[str, str], int | None] = {}  # the results of `number_of`, by (ref, commit)
        self.problem = ""  # why a proof could not be completed; none is tried after that

    async def number_of(self, ref: str, commit: str) -> int | None:
        """Return the number of the merged pull request to which an earlier result belongs, or None if none is proven.

        `ref` and `commit` are those of the run that produced the result.
        """
        if (ref, commit) not in self._known and not self.problem:
            try:
                async with asyncio.timeout(QUERY_S):
                    self._known[ref, commit] = await self._prove(ref, commit)
            except TimeoutError:
                self.problem = f"no answer within {QUERY_S:g} s"
            except PistageError as problem:
                self.problem = problem.message
        return self._known.get((ref, commit))

    async def _prove(self, ref: str, commit: str) -> int | None:
        forge = await self._sources.at_forge(self._repository)
        if forge is None:
            return None
        if self._pulls is None:
            self._pulls = await forge.fetch_merged_pulls()
        history = self._sources.history_of(self._repository)
        queued = queued_in(ref, {})  # the pull request that `ref` tests, if it is a ref of a merge queue
        for pull in self._pulls:
            about = pull.about
            pull_refs = {about.ref, BRANCHES + about.branch}
            is_its_ref = (queued.number == about.number) if queued else (ref in pull_refs)
            if not is_its_ref or about.is_fork or about.base != self._repository.default_branch:
                continue
            if not await history.is_ancestor(pull.merge_commit, self._commit):
                continue
            # A merge queue tests a commit and then puts that same commit on the branch. So a result from a merge queue
            # must have its commit in the history of this run. Any other result must have its commit in the history of
            # the pull request's last commit.
            descendant = self._commit if queued else await forge.fetch_merged_head(pull)
            if await history.is_ancestor(commit, descendant):
                return about.number
        return None
