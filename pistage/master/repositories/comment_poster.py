"""Keeps one comment on each pull request of a repository up to date, next to the commit statuses."""

from __future__ import annotations

import asyncio
import hashlib
import logging
import math
import time
from collections.abc import Callable
from enum import Enum, auto
from functools import partial

from pistage.core import limits
from pistage.core.commands import RecordComment
from pistage.core.machine.repositories.rows import RepositoryStanding, StoredRepository
from pistage.errors import TRANSIENT_CODES, PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.repositories.comment_details import CommentSources
from pistage.master.repositories.comment_text import comment_text
from pistage.master.repositories.remotes import Remotes
from pistage.master.repositories.retries import RetryProbes, problem_of
from pistage.master.state.queries import cluster_queries
from pistage.master.state.queries.repositories import comment_queries
from pistage.master.state.queries.repositories.comment_queries import OpenComment
from pistage.value import Frozen

log = logging.getLogger(__name__)

# A request that timed out, or one from a former leader, can take effect after a newer one. Each comment is therefore
# read again after this time, and repaired if necessary.
_RECHECK_S = 30.0
_NEVER = math.inf  # the time of a recheck that is not needed


class _PostReason(Enum):
    """Why a comment is due to be posted."""

    CHANGED = auto()  # it is new, or differs from what was posted last
    RETRY = auto()  # the last post failed
    RECHECK = auto()  # it is unchanged, and was posted `_RECHECK_S` ago


class _LastPost(Frozen, kw_only=False):
    """The latest attempt to post a comment."""

    comment: OpenComment
    recheck_at: float  # monotonic; `_NEVER` after a recheck or a failure
    has_failed: bool


class CommentPoster:
    """Posts the comments of one repository during one leadership term.

    No comment id is stored. Each update looks for the comment at the provider by its marker and author, so a lost
    response, a new leader and a deleted comment need no special case.

    A comment is posted whenever its content changes, and is *rechecked* once, `_RECHECK_S` later. It is then recorded
    as *final* if all its runs have finished, and gets no more updates until there is a new commit or run.
    """

    def __init__(
        self,
        replica: Replica,
        remotes: Remotes,
        url_of: Callable[[str, str], str],
        sources: CommentSources | None = None,
    ) -> None:
        self._replica = replica
        self._remotes = remotes
        self._url_of = url_of
        self._sources = sources
        self._last_posts: dict[str, _LastPost] = {}  # by ref
        self.probes = RetryProbes()

    @property
    def recheck_at(self) -> float:
        """Return the monotonic time at which `post` has to recheck a comment, or infinity if there is none."""
        return min((one.recheck_at for one in self._last_posts.values()), default=_NEVER)

    async def post(self, repository: StoredRepository, *, is_retry: bool = True) -> frozenset[str]:
        """Update the comments that are due, and return the ids of the runs whose progress changes a comment.

        A comment whose previous post failed is sent again only if `is_retry` is set, and `self.probes`, which limits
        retries, allows it. Errors of the provider are not raised, but recorded in `self.probes` and in the state.
        """
        refs = list[str]()
        unfinished = set[str]()
        # Post only if the repository at the URL is still the one that was added, and is not fresh from a backup.
        is_current = repository.standing is RepositoryStanding.SAME and not repository.is_restored
        if repository.settings.has_comments and is_current:
            async with self._replica.reader.single() as snapshot:
                refs = await comment_queries.open_refs(snapshot, repository.id)
        self._last_posts = {ref: self._last_posts[ref] for ref in refs if ref in self._last_posts}
        for ref in self.probes.begin_round(refs):
            unfinished |= await self._post_if_due(repository, ref, is_retry=is_retry)
        return frozenset(unfinished)

    async def _post_if_due(self, repository: StoredRepository, ref: str, *, is_retry: bool) -> set[str]:
        """Post the comment of `ref` if it has changed or is due a recheck or retry. Return its unfinished runs."""
        async with self._replica.reader.snapshot() as snapshot:
            found = await comment_queries.open_comment(snapshot, repository, ref)
        if found is None:
            self._last_posts.pop(ref, None)
            return set()
        comment, known_problem = found
        reason = self._reason_to_post(ref, comment, may_retry=is_retry)
        if reason is not None:
            self._last_posts[ref] = await self._post_and_record(repository, comment, known_problem, reason)
        return comment.unfinished_runs

    def _reason_to_post(self, ref: str, comment: OpenComment, *, may_retry: bool) -> _PostReason | None:
        """Return why the comment of `ref` must be posted now, or None if it is not due."""
        last = self._last_posts.get(ref)
        if last is None:
            return _PostReason.CHANGED
        if last.has_failed:
            return _PostReason.RETRY if may_retry and self.probes.admits(ref) else None
        if last.comment != comment:
            return _PostReason.CHANGED
        return _PostReason.RECHECK if time.monotonic() >= last.recheck_at else None

    async def _post_and_record(
        self, repository: StoredRepository, comment: OpenComment, known_problem: str, reason: _PostReason
    ) -> _LastPost:
        """Post a comment, and record in the state if it is now final, or if its error differs from `known_problem`."""
        ref = comment.pull_request.ref
        error = await problem_of(self._send(repository, comment))
        is_final = self._needs_no_further_post(comment, reason, error) and not comment.unfinished_runs
        self.probes.note(ref, error)

        problem = str(error or "")[: limits.REASON_CHARS_MAX]
        if problem and problem != known_problem:
            log.warning("repository=%s cannot post the comment of %s: %s", repository.name, ref, problem)
        if is_final or problem != known_problem:
            await self._replica.propose(
                RecordComment(
                    repository_id=repository.id, ref=ref, fence=comment.fence, problem=problem, is_final=is_final
                )
            )

        needs_recheck = error is None and reason is not _PostReason.RECHECK
        recheck_at = time.monotonic() + _RECHECK_S if needs_recheck else _NEVER
        return _LastPost(comment, recheck_at=recheck_at, has_failed=error is not None)

    def _needs_no_further_post(self, comment: OpenComment, reason: _PostReason, error: PistageError | None) -> bool:
        """Return whether a post was a successful recheck, or failed permanently long after the last run ended."""
        if error is None:
            return reason is _PostReason.RECHECK
        return self._has_ended_long_ago(comment) and error.code not in TRANSIENT_CODES

    def _has_ended_long_ago(self, comment: OpenComment) -> bool:
        ended_at = max([comment.at, *(run.finished_at or 0 for run in comment.runs)])
        return self._replica.now_ms() > ended_at + limits.NOTICE_AGE_MAX_MS

    async def _send(self, repository: StoredRepository, comment: OpenComment) -> None:
        """Make the oldest own comment match `comment`, or create it, and delete duplicates."""
        provider = await self._remotes.at_forge(repository)
        if provider is None:
            return
        number = comment.pull_request.number
        listed = await provider.fetch_own_comments(number)
        marker, body = await self._render(repository, comment)
        own_comments = [one for one in listed if one.body.startswith(marker)]
        await self._replica.confirm_leadership()  # a deposed leader may not know of a newer head
        if own_comments and own_comments[0].body.split() != body.split():  # providers normalize white space
            await provider.post_comment(number, body, own_comments[0].id)
        elif not own_comments and comment.runs:
            await provider.post_comment(number, body)
        for duplicate in own_comments[1:]:
            await provider.delete_comment(number, duplicate.id)

    async def _render(self, repository: StoredRepository, comment: OpenComment) -> tuple[str, str]:
        """Return the hidden marker and the whole text. The marker is a digest, because project names are private."""
        async with self._replica.reader.snapshot() as snapshot:
            owner = f"{await cluster_queries.cluster_id(snapshot)}\n{repository.project}\n{repository.name}"
            details = {
                run.id: await comment_queries.run_details(snapshot, repository, run, comment.pull_request.base)
                for run in comment.runs
                if run.has_details
            }
        for run in comment.runs:
            if run.has_details and self._sources is not None:
                details[run.id] = await self._sources.complete(details[run.id], repository, comment, run)
        marker = f"<!-- pistage {hashlib.sha256(owner.encode()).hexdigest()[:32]} -->"
        text = await asyncio.to_thread(comment_text, comment, details, partial(self._url_of, repository.project))
        return marker, f"{marker}\n\n{text}"
