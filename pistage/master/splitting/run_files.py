"""Lists the files that a task with `split` divides among its jobs.

They come from the run's commit, from a working tree that was uploaded, or from a working tree on this machine.
"""

from __future__ import annotations

import asyncio

from pistage.core.machine.repositories.rows import StoredRepository
from pistage.core.paths.filters import expression_of_list
from pistage.core.plans.git import GitEvent, GitFacts
from pistage.core.plans.plan import Task
from pistage.core.reuse.files import digest_of_files
from pistage.core.splitting.partition import matching_files
from pistage.errors import Code, PistageError
from pistage.master.reuse.contents import ContentDigests
from pistage.value import Frozen


class GitUnavailableError(PistageError):
    """The commit could not be fetched, but a later try may succeed."""


class FilesToSplit(Frozen):
    """The files of a job's checkout that match `split`."""

    paths: list[str]
    checkout_digest: str  # covers the whole checkout of a task with `reuse`; may be "" for other tasks


class SplitFileLister:
    """Lists the files of one run. Raises PistageError `not_found` if the run has no commit or working tree."""

    def __init__(self, contents: ContentDigests, git: GitFacts | None, repository: StoredRepository | None) -> None:
        if git is None or (repository is None and git.event is not GitEvent.LOCAL):
            raise PistageError(Code.NOT_FOUND, "its files cannot be divided, because the run has no repository")
        self._contents = contents
        self._git = git
        self._repository = repository
        self._paths: list[str] = []  # caches the listing of an upload or a commit

    async def files_of(self, task: Task) -> FilesToSplit:
        """List the files to divide. Raises PistageError, which is a GitUnavailableError if Git may recover."""
        assert task.split is not None and task.checkout is not None, "the planner has checked this"
        # A task with `reuse` checks out only the files in `reuse.paths`, so no others can be divided.
        patterns = task.reuse.paths if task.reuse else task.split.patterns
        if self._git.remote is not None:  # a working tree that was uploaded with `pistage run --remote`
            paths, digest = await self._read_upload(self._git.remote.bundle, task)
        elif self._repository is None:  # a working tree on this machine
            has_submodules = task.checkout.has_submodules
            digests = await self._contents.of_tree(self._git.directory, patterns, has_submodules=has_submodules)
            paths = list(digests)
            digest = digest_of_files(sorted(digests), digests)
        else:
            paths, digest = await self._read_commit(self._repository, task)
        checked_out = filter(expression_of_list(patterns).fullmatch, paths)
        matching = await asyncio.to_thread(matching_files, task.split, checked_out)
        return FilesToSplit(paths=matching, checkout_digest=digest)

    async def _read_upload(self, bundle: str, task: Task) -> tuple[list[str], str]:
        """Return all paths in an upload, and the digest of the task's `reuse.paths` or else ""."""
        self._paths = self._paths or await self._contents.paths_in_upload(bundle)
        if task.reuse is None:
            return self._paths, ""
        [selected] = await self._contents.of_upload(bundle, [task.reuse.paths])
        return self._paths, selected.digest

    async def _read_commit(self, repository: StoredRepository, task: Task) -> tuple[list[str], str]:
        """Return all paths in the commit, and the digest of the task's `reuse.paths` or else ""."""
        contents = self._contents
        commit = self._git.commit
        try:
            self._paths = self._paths or await contents.paths_in(repository, commit)
            digest = ""
            if task.reuse:
                [digest] = await contents.of_commit(repository, commit, [task.reuse.paths])
        except PistageError as problem:
            error = GitUnavailableError if problem.code is Code.UNAVAILABLE else PistageError
            raise error(problem.code, f"the files of the commit are unknown: {problem.message}") from None
        return self._paths, digest
