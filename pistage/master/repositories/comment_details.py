"""Adds details to the pull request comment about a run that are not in the state database: the merge base, from the
repository's Git mirror, and excerpts of the logs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from pistage.api_types.problems import FailedTask
from pistage.core.machine.repositories.rows import StoredRepository
from pistage.core.plans.git import BRANCHES
from pistage.errors import PistageError
from pistage.master.repositories.history import CommitHistory
from pistage.master.repositories.polling import PollContext
from pistage.master.state.queries.repositories import comment_queries, head_queries
from pistage.master.state.queries.repositories.comment_queries import CommentedRun, OpenComment, RunDetails
from pistage.value import Frozen, replace

LoadExcerpt = Callable[[str, FailedTask], Awaitable[list[str]]]
_EXCERPTS_MAX: Final = 5  # per run
_WITHIN_S: Final = 30.0


class CommentSources(Frozen, kw_only=False):
    """Access to the Git mirror and to the logs. A detail that cannot be loaded in time is left out of the comment."""

    polling: PollContext
    load_excerpt: LoadExcerpt

    async def complete(
        self, details: RunDetails, repository: StoredRepository, comment: OpenComment, run: CommentedRun
    ) -> RunDetails:
        """Return `details` with two additions.

        A failed task that has reported no error of its own gets an excerpt of its log. If the run has measured test
        coverage, the details are loaded again to compare it with the coverage at the pull request's merge base.
        """
        excerpts = {}
        tasks = [one for one in details.problems["tasks"] if one["step"] and not one["has_errors"]]
        with suppress(PistageError, TimeoutError):
            async with asyncio.timeout(_WITHIN_S):
                for task in tasks[:_EXCERPTS_MAX]:
                    excerpts[task["task"]] = await self.load_excerpt(run.id, task)
        commit = await self._merge_base(repository, comment) if details.coverage else None
        if commit:
            async with self.polling.replica.reader.snapshot() as snapshot:
                base = comment.pull_request.base
                details = await comment_queries.run_details(snapshot, repository, run, base, merge_base=commit)
        return replace(details, excerpts=excerpts)

    async def _merge_base(self, repository: StoredRepository, comment: OpenComment) -> str | None:
        async with self.polling.replica.reader.single() as snapshot:
            head = await head_queries.head(snapshot, repository.id, BRANCHES + comment.pull_request.base)
        if head is not None:
            with suppress(PistageError, TimeoutError):
                async with asyncio.timeout(_WITHIN_S):
                    return await CommitHistory(self.polling, repository).merge_base(comment.commit, head["commit_id"])
        return None
