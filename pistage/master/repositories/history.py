"""Queries a repository's commit history from the leader's local clone ("mirror"), fetching missing commits on demand.

Fetching needs the clone's lock and the remote from `remote_of`. Reading needs neither, and so uses a `GitRemote` with
only the URL. It takes place inside `mirror_space.reading`, which keeps the clone from being deleted for disk space.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

from pistage.core.machine.repositories.rows import StoredRepository
from pistage.errors import Code, PistageError
from pistage.git.program import COMMAND_S
from pistage.master.repositories.mirror import FETCH_S, MasterMirror
from pistage.master.repositories.polling import PollContext
from pistage.wire.git import GitRemote

#: A deadline for a query that may also wait for the mirror's lock. It allows for one fetch and one Git command.
QUERY_S: Final = FETCH_S + COMMAND_S
# Git's errors for a missing commit, in protocol 2 and earlier.
_GONE: Final = re.compile("not our ref|unadvertised object")


class CommitHistory:
    """Answers queries about a repository's commit history from the local clone, fetching commits as needed.

    A failed fetch is never repeated, so use an instance for one batch of queries only. Methods raise PistageError, with
    the code `not_found` if the Git server reports that it lacks a commit. A caller that holds the clone's lock must
    pass `may_fetch=False`.
    """

    def __init__(self, parts: PollContext, repository: StoredRepository, *, may_fetch: bool = True) -> None:
        self._parts = parts
        self._repository = repository
        self._may_fetch = may_fetch
        self._failures: dict[str, PistageError] = {}

    def without_fetches(self) -> CommitHistory:
        """Return a history that answers only from what the local clone already has."""
        return CommitHistory(self._parts, self._repository, may_fetch=False)

    async def is_ancestor(self, commit: str, of: str) -> bool:
        """Return whether `commit` is an ancestor of the commit `of`, or equal to it."""
        return await self._read(lambda mirror: mirror.is_ancestor(commit, of), of)

    async def committed_at(self, commit: str) -> int:
        """Return the committer date in milliseconds UTC."""
        return await self._read(lambda mirror: mirror.committed_at(commit), commit)

    async def log(self, since: str | None, commit: str, count: int) -> list[tuple[str, str, str]]:
        """Return the id, author and subject of the latest `count` commits in `since..commit`."""
        return await self._read(lambda mirror: mirror.log(since, commit, count), *filter(None, (since, commit)))

    async def dropped_commits(self, deployed: str, commit: str, head: str, count: int) -> list[tuple[str, str, str]]:
        """Like `log`, for the commits that are in the history of both `deployed` and `head`, but not of `commit`."""
        return await self._read(lambda mirror: mirror.log_common(commit, deployed, head, count), deployed, commit, head)

    async def list_files(self, commit: str) -> bytes:
        """Return the output of `git ls-tree -r -z` for a commit."""
        return await self._read(lambda mirror: mirror.list_files(commit), commit)

    async def list_earlier_files(self, commit: str, other: str | None) -> bytes:
        """Return the `git ls-tree` listing of `commit`.

        If the commit `other` is given, list the merge base of the two instead.
        """
        return await self.list_files(commit if other is None else await self.merge_base(commit, other))

    async def merge_base(self, commit: str, other: str) -> str:
        return await self._read(partial(MasterMirror.merge_base, commit=commit, other=other), commit, other)

    async def merge_base_of_unpushed(self, commit: str, ancestors: Sequence[str]) -> str:
        """Return the merge base of `commit` and a user's commit with these `ancestors`, which are never fetched."""
        return await self._read(lambda mirror: mirror.merge_base_of_unpushed(commit, ancestors), commit)

    async def changed_paths(self, since: str, commit: str) -> tuple[str, ...] | None:
        """Return the paths that differ between two commits, without fetching.

        Return None if the local clone lacks either commit, or if there are too many paths.
        """
        mirror = self._parts.mirror_of(self._repository, GitRemote(url=self._repository.settings.url))
        with self._parts.mirror_space.reading(self._repository.id):
            return await mirror.changed_paths(since, commit, from_merge_base=False) if await mirror.has(since) else None

    async def _read[T](self, read: Callable[[MasterMirror], Awaitable[T]], *needed: str) -> T:
        """Call `read` on the local clone of the repository, fetching the commits in `needed` only if necessary.

        The first try neither locks the clone nor contacts the Git server. If it fails, the commits are fetched and
        `read` is called again.
        """
        parts = self._parts
        repository = self._repository
        try:
            with parts.mirror_space.reading(repository.id):
                return await read(parts.mirror_of(repository, GitRemote(url=repository.settings.url)))
        except PistageError:
            if not self._may_fetch:
                raise
            for commit in needed:
                if commit in self._failures:
                    raise self._failures[commit] from None
        async with parts.mirror_locks[repository.id]:
            mirror = parts.mirror_of(repository, await parts.remotes.remote_of(repository))
            for commit in needed:
                try:
                    await mirror.fetch(commit)
                except PistageError as problem:
                    gone = PistageError(Code.NOT_FOUND, f"the Git server no longer has the commit {commit[:7]}")
                    self._failures[commit] = gone if _GONE.search(problem.message) else problem
                    raise self._failures[commit] from None
            return await read(mirror)
