"""Builds the Git contexts for a push to a merge queue branch.

On such a temporary branch, the Git provider tests a pull request before merging it. The branch also holds the pull
requests that are ahead in the queue, so its runs are only as trusted as all of that code. For example, if pull request
7 from a fork is ahead of pull request 8, then the branch for 8 counts as from a fork too.
"""

from __future__ import annotations

from collections.abc import Mapping

from pistage.core.plans.git import BRANCHES, GitEvent, GitFacts, PullRequest
from pistage.core.repositories import merge_queue
from pistage.core.repositories.comparison import ObservedHead, RepositoryEvent
from pistage.core.repositories.untrusted import UntrustedRules
from pistage.master.repositories.mirror import MasterMirror
from pistage.value import Frozen, replace


def is_queue_branch(ref: str) -> bool:
    """Return whether `ref` has the name of a merge queue branch."""
    return merge_queue.queued_in(ref, pull_requests={}) is not None


class QueueBranchReader(Frozen):
    """Finds the origin of the code on merge queue branches. The fields are those of the poll's `CommitReader`."""

    mirror: MasterMirror
    seen: Mapping[str, ObservedHead]
    were_open: tuple[ObservedHead, ...]
    distrust: UntrustedRules

    async def facts_of(self, event: RepositoryEvent, push: GitFacts) -> list[GitFacts]:
        """Return two Git contexts for a push to a queue branch: the push, and the pull request that it tests."""
        queued = merge_queue.queued_in(event.git_ref, self._pull_requests())
        assert queued is not None, "the ref is a queue branch"
        if not queued.is_fork:
            queued = replace(queued, is_fork=await self._has_code_of_fork(event, queued))
        push = replace(push, pull_request=queued)
        if not queued.is_fork and await self._has_distrusted_code(event, queued):
            push = replace(push, is_marked_untrusted=True)
        as_pull_request = replace(push, event=GitEvent.PULL_REQUEST, branch="", queue_branch=push.branch)
        return [push, as_pull_request]

    async def _has_code_of_fork(self, event: RepositoryEvent, queued: PullRequest) -> bool:
        """Return whether a pull request ahead of `queued` may be from a fork.

        Those have queue branches of their own, whose tips are among the commits that this branch adds to its base.
        """
        pull_requests = self._pull_requests()
        base = self.seen.get(BRANCHES + queued.base)
        if base is None:  # the origin of the code cannot be checked, so assume a fork
            return True
        added = await self.mirror.commits_between(base.commit, event.commit)
        return merge_queue.has_code_of_fork(added, self.seen, pull_requests)

    async def _has_distrusted_code(self, event: RepositoryEvent, queued: PullRequest) -> bool:
        """Return whether the repository's settings distrust `queued`, or a pull request ahead of it."""
        # `has_code_of_fork` looks for the code of pull requests with `is_fork`, so present distrusted ones as forks.
        distrusted_as_forks = {
            number: replace(pull, is_fork=self.distrust.covers(pull)) for number, pull in self._pull_requests().items()
        }
        if not any(pull.is_fork for pull in distrusted_as_forks.values()):
            return False
        added = await self.mirror.commits_between(self.seen[BRANCHES + queued.base].commit, event.commit)
        return self.distrust.covers(queued) or merge_queue.has_code_of_fork(added, self.seen, distrusted_as_forks)

    def _pull_requests(self) -> dict[int, PullRequest]:
        heads = (*self.were_open, *self.seen.values())
        return {head.pull_request.number: head.pull_request for head in heads if head.pull_request}
