"""Reads the files that the `reuse.paths` of a run's tasks select, for their reuse keys.

A run's files come from one of three sources:

- A local working tree, which the master reads directly, once for each list of patterns.
- A commit, which is listed once for all tasks of the run.
- A working tree that was uploaded for a remote run (`git.remote`), which is listed like a commit.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from pistage.core.machine.repositories.rows import StoredRepository
from pistage.core.plans.git import GitEvent, GitFacts
from pistage.core.plans.plan import Task
from pistage.core.reuse.files import checked_patterns, digest_of_files, named_files, selecting_patterns
from pistage.errors import Code, PistageError
from pistage.master.reuse.contents import ContentDigests, Patterns
from pistage.value import Frozen, field


class FilesOfTask(Frozen):
    """The files that a task's `reuse.paths` select: their digest, and which patterns have matched."""

    digest: str = ""
    empty: Patterns = ()  # the patterns that select no file
    selecting: Patterns = ()  # the patterns that do select files
    # For a local working tree, a short digest of each file, to tell the user later which file has changed.
    named: Mapping[str, str] = field(default_factory=dict)


class RunFileReader:
    """Reads and caches the input files of one run. `all_patterns` has the `reuse.paths` of each unfinished task."""

    def __init__(
        self,
        contents: ContentDigests,
        git: GitFacts | None,
        repository: StoredRepository | None,
        all_patterns: tuple[Patterns, ...],
    ) -> None:
        self._contents = contents
        self._git = git
        self._repository = repository
        self._all_patterns = all_patterns
        self._in_local_tree: dict[tuple[Patterns, bool], FilesOfTask] = {}  # by patterns and `has_submodules`
        self._in_commit: dict[Patterns, FilesOfTask] = {}
        self._commit_error: PistageError | None = None  # a failed listing is not repeated for other tasks

    async def files_of(self, task: Task) -> FilesOfTask:
        """Return the input files of a task. Raises PistageError if they cannot be read."""
        git = self._git
        if task.checkout is None or task.reuse is None or git is None:
            return FilesOfTask()
        if is_of_local_tree(git):
            return await self._files_in_local_tree(git, task.reuse.paths, has_submodules=task.checkout.has_submodules)
        return await self._files_in_commit(git, task.reuse.paths)

    async def _files_in_local_tree(self, git: GitFacts, patterns: Patterns, *, has_submodules: bool) -> FilesOfTask:
        key = (patterns, has_submodules)
        if key not in self._in_local_tree:
            digests = await self._contents.of_tree(git.directory, patterns, has_submodules=has_submodules)
            self._in_local_tree[key] = await asyncio.to_thread(_summarize, digests, patterns)
        return self._in_local_tree[key]

    async def _files_in_commit(self, git: GitFacts, patterns: Patterns) -> FilesOfTask:
        if patterns in self._in_commit:
            return self._in_commit[patterns]
        if self._repository is None:
            raise PistageError(Code.NOT_FOUND, "its repository was removed")
        if self._commit_error is None:
            try:
                self._in_commit |= await self._list_commit(self._repository, git)
            except PistageError as problem:
                self._commit_error = PistageError(problem.code, f"the files of the commit are unknown: {problem}")
        if self._commit_error is not None:
            raise self._commit_error
        return self._in_commit[patterns]

    async def _list_commit(self, repository: StoredRepository, git: GitFacts) -> dict[Patterns, FilesOfTask]:
        """Return the files for each list in `all_patterns`, from one listing of the commit or uploaded tree."""
        if git.remote is None:
            selections = await self._contents.selections(repository, git.commit, self._all_patterns)
        else:
            selections = await self._contents.of_upload(git.remote.bundle, self._all_patterns)
        files = {}
        for patterns, selection in zip(self._all_patterns, selections, strict=True):
            # `checked_patterns` also leaves out the patterns that are never outdated, such as `!` exclusions.
            selecting = checked_patterns(patterns, without=selection.empty)
            files[patterns] = FilesOfTask(digest=selection.digest, empty=selection.empty, selecting=selecting)
        return files


def is_of_local_tree(git: GitFacts) -> bool:
    return git.event is GitEvent.LOCAL and git.remote is None


def _summarize(digests_by_path: Mapping[str, str], patterns: Patterns) -> FilesOfTask:
    selecting = selecting_patterns(patterns, digests_by_path)
    return FilesOfTask(
        digest=digest_of_files(sorted(digests_by_path), digests_by_path),
        empty=tuple(pattern for pattern in patterns if pattern not in selecting),
        selecting=selecting,
        named=named_files(digests_by_path),
    )
