"""Finds out who pushed the commits that a poll has found. Git does not know this, but trust and secrets depend on it.

The state records the pushes that webhook deliveries and the Git provider's push history have reported. A ref's move is
*explained* if a recorded push leads from its last known commit to its new one. A `CommitReader` calls pushers
`senders`.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence

from pistage.core import limits
from pistage.core.commands import versions
from pistage.core.machine.repositories.rows import StoredRepository
from pistage.core.plans.git import BRANCHES
from pistage.core.repositories.comparison import (
    ObservedHead,
    RepositoryEvent,
    edits_between,
)
from pistage.core.repositories.pushes import Push, RefSpan
from pistage.master.consensus.replica import Replica
from pistage.master.repositories.commit_reader import CommitReader
from pistage.master.repositories.forges.interface import ForgeRepository
from pistage.master.repositories.push_attribution import PushTracker
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.repositories import repository_queries, suspension_queries
from pistage.value import Frozen, replace


class MovedRef(Frozen):
    """A branch, tag or pull request that a poll has found at a new commit."""

    head: ObservedHead
    before: str | None  # the last known commit; None for a new ref
    is_explained: bool


class RefMoves(Frozen):
    """What has moved in one poll."""

    refs: Mapping[str, MovedRef]
    has_unconfirmed_move: bool  # an earlier move is still unexplained, and its push may yet appear in the history

    @property
    def existing_branches(self) -> dict[str, MovedRef]:
        """Return the moved branches, without those that are new."""
        return {ref: moved for ref, moved in self.refs.items() if moved.before is not None and ref.startswith(BRANCHES)}


async def load_ref_moves(
    snapshot: Snapshot, repository: StoredRepository, seen: Mapping[str, ObservedHead]
) -> RefMoves:
    """Compare the polled refs in `seen` with the recorded ones. In a repository's first poll, nothing has moved."""
    known = await repository_queries.commits_of_heads(snapshot, repository.id)
    refs = {}
    for ref, head in seen.items():
        if repository.has_heads and known.get(ref) != head.commit:
            # The push must start from the last known commit. Otherwise, an earlier webhook delivery may have been
            # lost, for example one for a deletion of the ref.
            pusher = await repository_queries.pusher_of(snapshot, repository.id, ref, head.commit, known.get(ref, ""))
            refs[ref] = MovedRef(head=head, before=known.get(ref), is_explained=pusher is not None)
    unconfirmed_at = await suspension_queries.last_unconfirmed_at(snapshot, repository.id)
    return RefMoves(refs=refs, has_unconfirmed_move=unconfirmed_at > 0)


class PusherFinder:
    """Adds the pushers to the `CommitReader` of each poll of one repository.

    If the Git provider's API is unavailable, pushers may remain unknown. Runs are still created then, and only their
    access to secrets waits for the API. The exception is described at `with_event_pushers`.
    """

    def __init__(self, replica: Replica, tracker: PushTracker) -> None:
        self._replica = replica
        self._tracker = tracker
        # By Git ref and commit: the monotonic time until which an event is postponed.
        self._deadlines_s: dict[tuple[str, str], float] = {}

    async def fetch_missing_pushes(
        self, repository: StoredRepository, at_forge: ForgeRepository, moves: RefMoves, authors: Sequence[Push]
    ) -> None:
        """Record the provider's latest pushes, and who wrote and merged the pull requests behind `moves`.

        Nothing is fetched if the recorded pushes explain everything. `authors` has who opened each open pull request.
        """
        is_explained = all(moved.is_explained for moved in moves.refs.values())
        if is_explained and not moves.has_unconfirmed_move and repository.has_heads:
            return
        authors_of_moved = [
            replace(author, after=moves.refs[author.ref].head.commit) for author in authors if author.ref in moves.refs
        ]
        await self._tracker.hear(repository.id, at_forge, beside=authors_of_moved)
        branch_commits = [moved.head.commit for moved in moves.existing_branches.values()]
        await self._tracker.hear_merges(repository.id, at_forge, branch_commits)

    async def with_move_pushers(
        self, repository: StoredRepository, reader: CommitReader, moves: RefMoves, *, is_id_confirmed: bool
    ) -> CommitReader:
        """Return `reader` with the pusher of each moved ref.

        `is_id_confirmed` is true if the provider's API has just confirmed the repository's id. Otherwise the
        repository becomes `UNCONFIRMED`, unless webhooks explain all changes.
        """
        # A branch that moved without a recorded push may have been deleted and created again by someone else.
        unexplained = [
            RefSpan(ref=ref, before=moved.before or "", after=moved.head.commit)
            for ref, moved in moves.existing_branches.items()
            if not moved.is_explained
        ]
        await self._tracker.note_moves(repository.id, unexplained, reader.default_branch)
        async with self._replica.reader.snapshot() as snapshot:
            senders = {
                ref: await repository_queries.pusher_of(snapshot, repository.id, ref, moved.head.commit)
                for ref, moved in moves.refs.items()
            }
            were_open = () if is_id_confirmed else await repository_queries.pull_requests(snapshot, repository.id)
        is_genuine = is_id_confirmed or self._is_explained_by_webhooks(reader, moves, senders, were_open)
        if not is_genuine and repository.forge_id:
            await self._tracker.doubt(repository)  # record that another repository may have taken this address
        return replace(reader, sender="", senders=senders)

    def _is_explained_by_webhooks(
        self,
        reader: CommitReader,
        moves: RefMoves,
        senders: Mapping[str, str | None],
        were_open: Sequence[ObservedHead],
    ) -> bool:
        """Return whether signed webhook deliveries account for all changes, which shows that the repository is genuine.

        They must have named a pusher for every move. Also, no pull request may have been edited, because a new owner of
        the address could have made that edit. `were_open` holds the pull requests as they were before this poll.
        """
        can_record_edits = self._replica.command_version >= versions.PULL_REQUEST_EDITS_SINCE
        is_edited = can_record_edits and any(edits_between(were_open, reader.seen))
        # A pull request is also explained by the push to its branch, which is its `git_ref`.
        knows_senders = all(senders[ref] or senders.get(moved.head.git_ref) for ref, moved in moves.refs.items())
        return knows_senders and not is_edited

    async def with_event_pushers(
        self, repository: StoredRepository, reader: CommitReader, events: Sequence[RepositoryEvent]
    ) -> CommitReader:
        """Return `reader` with the recorded pusher of each event's commit.

        `with_move_pushers` covers only the refs that have moved in this poll. But the push can be much older than the
        event, as when a pull request is opened for an existing branch.

        If the repository distrusts certain authors, an event with an unknown pusher is postponed until the pusher is
        known, for at most `PUSHER_WAIT_MS`.
        """
        commits = {event.git_ref: event.commit for event in events if event.commit and not event.is_of_fork}
        async with self._replica.reader.snapshot() as snapshot:
            pushers = {
                ref: await repository_queries.pusher_of_head(snapshot, repository.id, ref, commit)
                for ref, commit in commits.items()
            }
        commits.pop(BRANCHES + reader.default_branch, None)  # it is always trusted
        until_s = time.monotonic() + limits.PUSHER_WAIT_MS / 1000
        waits_for_pushers = reader.distrust.authors and not repository.is_restored
        self._deadlines_s = {
            (ref, commit): self._deadlines_s.get((ref, commit), until_s)
            for ref, commit in commits.items()
            if waits_for_pushers and pushers[ref] is None
        }
        return replace(reader, senders={**reader.senders, **pushers})

    def is_postponed(self, event: RepositoryEvent) -> bool:
        """Return whether a poll must skip `event`, because its pusher may still become known."""
        deadline_s = self._deadlines_s.get((event.git_ref, event.commit))
        return deadline_s is not None and time.monotonic() < deadline_s

    @property
    def has_postponed_events(self) -> bool:
        """Return whether the last `with_event_pushers` found an event to postpone, even if its deadline has passed."""
        return bool(self._deadlines_s)
