"""Plans the runs for one event of a repository, and records the event in the cluster's state.

A *move* is a change of the commit of a branch, tag or pull request. An *event* groups the moves of one Git ref. For
example, a push to a branch with an open pull request is one event with two moves, and the branch's move comes first.
An *edit* is an event that changes a pull request's title, draft state or labels, but not its commit.

Each move is recorded with its runs, or with the reason why it has none. The tests of `command_version` turn a feature
off until all masters support it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from pistage.core import limits
from pistage.core.commands import HeadMove, MoveHeads, versions
from pistage.core.machine.repositories.rows import StoredRepository
from pistage.core.plans.git import BRANCHES, PULL_REQUESTS, TAGS
from pistage.core.repositories.commits import Commit
from pistage.core.repositories.comparison import (
    RepositoryEvent,
)
from pistage.core.repositories.ref_rules import ref_text
from pistage.core.repositories.settings import ForkRule
from pistage.errors import Code, PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.planning.commits import follow_default_branch
from pistage.master.planning.planner import Planner
from pistage.master.repositories import event_runs
from pistage.master.repositories.closed_pull_requests import with_closing_runs, with_retirements
from pistage.master.repositories.commit_reader import CommitReader
from pistage.master.repositories.edited_pull_requests import EditPlanner
from pistage.master.repositories.path_filters import PathFilter
from pistage.master.repositories.pushed_changes import ChangeFinder
from pistage.master.state.queries.repositories.deployment_queries import live_previews
from pistage.value import replace

#: Errors that would recur on every poll of the same commit.
COMMIT_ERROR_CODES: Final = frozenset({Code.INVALID, Code.TOO_LARGE})
_FORK_IGNORED: Final = "it is from a fork, and the repository ignores forks"
_TOO_MANY_EVENTS: Final = f"the repository had more than {limits.EVENTS_A_MINUTE_MAX} events in a minute; push again"


class EventRecorder:
    """Plans and records the events of one repository, and limits how many of them start runs in a minute."""

    def __init__(self, replica: Replica, planner: Planner) -> None:
        self._replica = replica
        self._planner = planner
        self._rate = event_runs.EventRate()

    async def record(
        self, repository: StoredRepository, reader: CommitReader, event: RepositoryEvent, cause: str
    ) -> None:
        """Plan an event's runs and record its moves. An invalid or oversized commit gets a run that reports why."""
        command = MoveHeads(repository_id=repository.id, fence=repository.fence, cause=cause, moves=event.moves)
        try:
            moves = await self._plan_moves(repository, reader, event)
            moves = await self._with_preview_retirements(repository, reader, event, moves)
            if self._replica.command_version >= versions.ENVIRONMENT_RULES_SINCE:
                # List all commits that a move brings, because everyone who merged one counts as starting the run.
                moves = [await reader.with_commits(move) for move in moves]
            await self._replica.propose(replace(command, moves=tuple(moves)))
        except PistageError as refusal:
            if refusal.code not in COMMIT_ERROR_CODES:
                raise
            moves = event_runs.with_unreadable_run(event.moves, reader.facts_of(event, event.moves[0]), str(refusal))
            await self._replica.propose(replace(command, moves=tuple(moves)))

    async def _plan_moves(
        self, repository: StoredRepository, reader: CommitReader, event: RepositoryEvent
    ) -> Sequence[HeadMove]:
        """Return the event's moves, each with its planned runs or the reason why it has none."""
        first = event.moves[0]
        ignores_forks = repository.settings.forks is ForkRule.IGNORE
        if not event.commit:  # the ref is gone
            if first.ref.startswith(PULL_REQUESTS):
                return await self._plan_closing(repository, reader, first)
            return [replace(first, reason="it was deleted")]
        if event.is_of_fork and ignores_forks:
            return [replace(first, reason=_FORK_IGNORED)]
        # Read the commit once for each ref that the event updates. An edit needs no fetch unless its commit is missing.
        commits = await replace(reader, is_rereading=event.is_edit).read(event)
        if not commits:
            return [replace(first, reason="it names no commit")]
        if commits[0].git.is_of_fork and ignores_forks:  # code from a fork in the merge queue
            return [replace(first, reason=_FORK_IGNORED)]
        if first.ref == BRANCHES + reader.default_branch:  # reload the schedules that it defines
            await follow_default_branch(self._replica, self._planner, repository, commits[0])
        moves = await self._with_runs(repository, reader, event, commits)
        return self._within_rate_limit(repository, event, moves, is_untrusted=commits[0].git.is_untrusted)

    async def _with_preview_retirements(
        self, repository: StoredRepository, reader: CommitReader, event: RepositoryEvent, moves: Sequence[HeadMove]
    ) -> Sequence[HeadMove]:
        """Add the runs that shut down a pull request's own environment (its preview) if its base branch changes."""
        is_of_pull_request = not event.is_edit and any(move.ref.startswith(PULL_REQUESTS) for move in moves)
        if not is_of_pull_request or self._replica.command_version < versions.PAUSES_SINCE:
            return moves
        async with self._replica.reader.single() as snapshot:
            previews = await live_previews(snapshot, repository.project, repository.id, PULL_REQUESTS)
        return await with_retirements(self._planner, repository.project, reader, moves, previews)

    def _within_rate_limit(
        self, repository: StoredRepository, event: RepositoryEvent, moves: list[HeadMove], *, is_untrusted: bool
    ) -> Sequence[HeadMove]:
        """Return an event's planned moves, with failed runs if the repository has had too many events in a minute."""
        first = event.moves[0]
        # Only events that start runs count toward the rate limit, and no run starts while restoring.
        is_counted = any(move.runs for move in moves) and not repository.is_restored
        if not is_counted:
            return moves
        # Events of forks have a separate limit. Every untrusted event counts toward that one.
        if self._rate.admits(is_of_fork=is_untrusted, is_tag=first.ref.startswith(TAGS)):
            return moves
        if event.is_edit:  # a later poll repeats the edit
            raise PistageError(Code.UNAVAILABLE, f"too many events in a minute; edited {ref_text(first.ref)} waits")
        return event_runs.with_failed_runs(moves, _TOO_MANY_EVENTS)

    async def _plan_closing(
        self, repository: StoredRepository, reader: CommitReader, move: HeadMove
    ) -> Sequence[HeadMove]:
        """Plan the runs for a closed pull request.

        At the rate limit, the runs fail if the pull request is from a fork. Any other pull request waits for a later
        poll, because its author could not repeat the event by pushing again.
        """
        move = replace(move, reason="it was closed")
        version = self._replica.command_version
        pull_request = next((head.pull_request for head in reader.were_open if head.git_ref == move.ref), None)
        if pull_request is None or reader.at_forge is None:
            return [move]
        if pull_request.is_fork and repository.settings.forks is ForkRule.IGNORE:
            return [move]
        try:
            move = await with_closing_runs(
                self._planner, repository.project, reader, move, pull_request, command_version=version
            )
        except PistageError as refusal:
            if refusal.code not in COMMIT_ERROR_CODES:
                raise
            return [replace(move, reason=f"{move.reason}, and the default branch cannot be read: {refusal}")]
        if not move.runs or repository.is_restored or self._rate.admits(is_of_fork=pull_request.is_fork, is_tag=False):
            return [move]
        if pull_request.is_fork:
            return event_runs.with_failed_runs([move], _TOO_MANY_EVENTS)
        raise PistageError(
            Code.UNAVAILABLE, f"too many events in a minute; closed pull request {pull_request.number} waits"
        )

    async def _with_runs(
        self, repository: StoredRepository, reader: CommitReader, event: RepositoryEvent, commits: list[Commit]
    ) -> list[HeadMove]:
        """Plan the pipeline files of `commits`, and return the event's moves with these runs."""
        replica = self._replica
        planner = self._planner
        if replica.command_version < versions.RESULTS_SINCE:  # during an upgrade: no merge queues or skipped tasks
            commits = [commit for commit in commits if not commit.git.queue_branch]
            return event_runs.for_version_4(
                await event_runs.with_runs(planner, repository.project, event.moves, commits)
            )
        # Tasks may read the base of a pull request, so no task is skipped when the base changes.
        path_filter = PathFilter(replica, repository.id, reader.mirror, may_skip=not event.has_new_base)
        finder = ChangeFinder(replica, repository.id, reader, event)
        edits = EditPlanner(replica, planner, repository, event, path_filter, finder)
        if event.is_edit:
            moves = [await edits.with_runs(commits[0])]
        else:
            project = repository.project
            moves = await event_runs.with_runs(planner, project, event.moves, commits, path_filter, finder=finder)
        can_record_edits = replica.command_version >= versions.PULL_REQUEST_EDITS_SINCE
        if not can_record_edits or event.is_of_fork or moves[0].pull_request is None:
            return moves
        # A push is outdated if it ran for another title of its pull request. An edit never repeats a push, so add a
        # failed run that asks for a new commit.
        return [
            await edits.with_outdated_pushes(move, commit, reader.seen)
            for move, commit in zip(moves, commits, strict=True)
        ]
