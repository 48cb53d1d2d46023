"""Finds the files that a push or pull request changes, for the `changed` filters in a pipeline file."""

from __future__ import annotations

from collections.abc import Mapping

from pistage.core.plans.git import BRANCHES, GitEvent, GitFacts
from pistage.core.repositories import merge_queue
from pistage.core.repositories.commits import Commit, PushedChanges
from pistage.core.repositories.comparison import RepositoryEvent
from pistage.master.consensus.replica import Replica
from pistage.master.repositories.commit_reader import CommitReader
from pistage.master.state.queries.repositories import change_queries
from pistage.value import replace


class ChangeFinder:
    """Compares the commit of one repository event with earlier commits. The commit must be in the reader's mirror.

    Throughout, None in place of a list of paths means that the changed files are unknown.
    """

    def __init__(self, replica: Replica, repository_id: str, reader: CommitReader, event: RepositoryEvent) -> None:
        self._replica = replica
        self._repository_id = repository_id
        self._reader = reader
        # The commit of each ref before the event. It is "" for a new ref.
        self._before: Mapping[str, str] = {move.ref: move.before for move in event.moves}
        # The cached results of `_between`, keyed by its arguments.
        self._paths: dict[tuple[str, str, bool], tuple[str, ...] | None] = {}

    async def with_changes(self, commit: Commit) -> Commit:
        """Return the commit with `pushed` set, if its pipeline file `commit.git.file` may have `changed` filters."""
        git = commit.git
        # Skip the comparison unless the file contains the word "changed". Removing NUL bytes finds it in UTF-16 too.
        if git.is_of_tag or b"changed" not in commit.files[git.file].replace(b"\0", b""):
            return commit
        before = self._before.get(git.ref, "")
        is_new_ref = not before
        if git.event is GitEvent.PULL_REQUEST or is_new_ref:
            return replace(commit, pushed=PushedChanges(paths=await self._since_base(git, git.commit)))
        paths = await self._between(before, git.commit)
        if paths is None:
            return commit
        async with self._replica.reader.snapshot() as snapshot:
            last_push = await change_queries.last_push(snapshot, self._repository_id, git)
            # If no push to this ref has started a run of the file yet, there is neither an id nor a commit.
            last_run_id, last_run_commit = last_push or ("", None)
            # The tasks whose last run on this ref has failed or is unfinished.
            unpassed = await change_queries.unpassed_tasks(snapshot, self._repository_id, git, last_run_id)
        missed = await self._missed(git, last_run_commit, before)
        return replace(commit, pushed=PushedChanges(paths=paths, missed=missed, unpassed=unpassed))

    async def _missed(self, git: GitFacts, last_run_commit: str | None, before: str) -> tuple[str, ...] | None:
        """Return the files that earlier pushes changed without starting a run.

        `before` is the ref's commit just before the current push. `last_run_commit` is None if the ref has had no run.
        """
        if last_run_commit is not None:
            return () if last_run_commit == before else await self._between(last_run_commit, before)
        if git.branch == git.default_branch or git.file not in await self._reader.mirror.definitions_of(before):
            return ()  # changes from before the pipeline was in use do not count as missed
        return await self._since_base(git, before)

    async def _since_base(self, git: GitFacts, commit: str) -> tuple[str, ...] | None:
        """Return the files that `commit` changes since its merge base with the target or default branch."""
        base_ref = BRANCHES + _base_branch_of(git)
        if base_ref == git.ref:  # a branch cannot be compared with itself
            return None
        base_head = self._reader.seen.get(base_ref)
        return None if base_head is None else await self._between(base_head.commit, commit, from_merge_base=True)

    async def _between(self, since: str, commit: str, *, from_merge_base: bool = False) -> tuple[str, ...] | None:
        key = (since, commit, from_merge_base)
        if key not in self._paths:
            self._paths[key] = await self._reader.mirror.changed_paths(since, commit, from_merge_base=from_merge_base)
        return self._paths[key]


def _base_branch_of(git: GitFacts) -> str:
    """Return the target branch for a pull request or an entry of GitHub's merge queue, and else the default branch."""
    tests_a_merge = git.event is GitEvent.PULL_REQUEST or merge_queue.queued_in(git.ref, pull_requests={}) is not None
    return git.pull_request.base if tests_a_merge and git.pull_request else git.default_branch
