"""Polls a repository: lists its refs, and creates runs for those that have moved. Identifiers call a poll a `look`.

Terms:

- A `_Sight` is the raw result of one poll.
- A "head" is a branch, tag or pull request with its commit, and a "move" is a change of that commit.
- A head's `git_ref` is the ref that Git fetches. For a pull request from the same repository, that is its branch.
- An "event" groups the moves of one `git_ref`. For example, a push to a branch with an open pull request is one event
  with two moves. The branch comes first.
- An "edit" changes a pull request's title, draft state or labels, but not its commit.
- A `CommitReader` (`reader`) reads the polled commits from this master's Git clone, the "mirror". Its `seen` has the
  polled heads by ref. It is unrelated to `replica.reader`, which reads the cluster's database.
- A "pusher" is the user who pushed a commit. A `CommitReader` calls these users `senders`.
- `cause` says what prompted the poll, and is stored in the repository's list of events.
- `Requester.current()` is this poll in its role as the sender of requests to the Git provider.
- `at_forge` is the API client for the repository at its Git provider, or None if it has no provider.
- A repository's `fence` changes with its settings, so that commands from a poll with older settings are rejected.
- A repository's `has_heads` is false until the first poll has recorded its refs.
- A repository's `is_restored` means that its recorded refs come from a backup, so newer commits may have run already.
- A repository's `standing` says whether its address still leads to the repository that was originally added.

Secrets and other rights can be restricted to a branch. They are granted only if the provider confirms three things:

- The repository's id is unchanged. If refs move without that answer, the `standing` becomes `UNCONFIRMED`.
- A recorded push explains the branch's move. Otherwise the move is "unconfirmed".
- A branch that was protected still is. After each move, the branch's tasks wait for that answer.

`POSITIVE_ANSWERS_SINCE` is the command version from which rights need the provider's confirmation.
The `_knows_*` properties and other tests of `command_version` turn a feature off until all masters support it.
"""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from functools import cached_property
from pathlib import Path
from typing import Final

from pistage.background import both_of
from pistage.core import limits
from pistage.core.commands import BeginHeads, HeadMove, MoveHeads, NoteRepository, versions
from pistage.core.machine.repositories.rows import RepositoryStanding, StoredRepository
from pistage.core.plans.git import BRANCHES, PULL_REQUESTS, TAGS
from pistage.core.repositories.advertisement import read_advertisement
from pistage.core.repositories.commits import Commit
from pistage.core.repositories.comparison import (
    ObservedHead,
    RepositoryEvent,
    edits_between,
    events_between,
    heads_of,
    move_to,
)
from pistage.core.repositories.pushes import Push, RefSpan
from pistage.core.repositories.ref_rules import ref_text
from pistage.core.repositories.settings import ForkRule
from pistage.core.repositories.untrusted import UntrustedRules
from pistage.errors import TRANSIENT_CODES, Code, PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.planning.commits import follow_default_branch
from pistage.master.planning.planner import Planner
from pistage.master.repositories import event_runs
from pistage.master.repositories.branch_protection import BranchProtection, check_protection, fetch_branch_protection
from pistage.master.repositories.closed_pull_requests import with_closing_runs, with_retirements
from pistage.master.repositories.commit_reader import CommitReader
from pistage.master.repositories.edited_pull_requests import EditPlanner
from pistage.master.repositories.forges.interface import ForgeRepository
from pistage.master.repositories.forges.request_queue import Requester, RequestPriority
from pistage.master.repositories.hook_tracker import FoundPushes
from pistage.master.repositories.listing import HeadLister
from pistage.master.repositories.mirror import MasterMirror
from pistage.master.repositories.mirror_space import MirrorSpace
from pistage.master.repositories.path_filters import PathFilter
from pistage.master.repositories.push_attribution import PushTracker
from pistage.master.repositories.pushed_changes import ChangeFinder
from pistage.master.repositories.remotes import Remotes
from pistage.master.state.queries.access import project_queries
from pistage.master.state.queries.repositories import repository_queries, suspension_queries
from pistage.master.state.queries.repositories.deployment_queries import live_previews
from pistage.value import Frozen, field, replace
from pistage.wire.git import GitRemote

#: Errors that would recur on every poll of the same commit.
_COMMIT_ERROR_CODES: Final = frozenset({Code.INVALID, Code.TOO_LARGE})
_RESTORE_LOOKS_MAX: Final = 3
_IGNORED: Final = "it is from a fork, and the repository ignores forks"
_TOO_MANY: Final = f"the repository had more than {limits.EVENTS_A_MINUTE_MAX} events in a minute; push again"


class PollContext(Frozen, dict=True):
    """The dependencies and settings that a master uses to poll any of its Git repositories.

    `mirrors` is the directory that holds the master's local clones.
    """

    replica: Replica
    planner: Planner
    remotes: Remotes
    mirrors: Path
    mirror_bytes_max: int
    free_bytes_min: int  # disk space that a fetch must leave free
    refuse_unless_space: Callable[[], None]
    #: Locks by repository id, held while fetching into the repository's mirror.
    mirror_locks: defaultdict[str, asyncio.Lock] = field(default_factory=lambda: defaultdict(asyncio.Lock))

    @cached_property
    def mirror_space(self) -> MirrorSpace:
        return MirrorSpace(self.mirrors, self.free_bytes_min, self.mirror_locks)

    def mirror_of(self, repository: StoredRepository, remote: GitRemote) -> MasterMirror:
        """Return this master's local Git clone of a repository, set up to fetch from `remote`."""
        return MasterMirror(
            self.mirrors / repository.id, remote, self.mirror_bytes_max, self.free_bytes_min, self.mirror_space
        )


class RepositoryPoller:
    """Polls one repository for ref updates and creates their runs. Only one poll may run at a time."""

    def __init__(self, parts: PollContext, lister: HeadLister) -> None:
        self._parts = parts
        self._lister = lister
        self._rate = event_runs.EventRate()
        self._looks_since_restore = 0
        self._processed_fingerprint: object = None  # what the last poll saw, if it completed all its work
        self._last_result: _Sight | None = None
        self._remote: tuple[int, GitRemote] | None = None  # cached remote, with the fence at which it was read
        #: Whether the repository is no longer available at its address: the server denied listing it, or a different
        #: repository is there now. None before the first response.
        self.is_lost: bool | None = None
        self._push_tracker = PushTracker(parts.replica)
        # By ref and commit: the monotonic time until which an event is put off, because its pusher is still unknown.
        self._pusher_deadlines: dict[tuple[str, str], float] = {}
        #: Whether the next poll must reread the provider's push history, which lags behind its refs.
        self.is_behind = False
        #: The branches and tags that the latest poll found at new commits.
        self.pushes: FoundPushes = frozenset()

    async def look(self, repository: StoredRepository, cause: str, sender: str = "", *, is_read: bool = False) -> bool:
        """Poll the Git repository, create runs for the refs that have moved, and return whether any has moved.

        If part of the repository cannot be read, the rest is still processed, and then PistageError is raised.

        `sender` is the user whose webhook event caused the poll. That name is used only during an upgrade, while the
        state cannot record who pushed what. Set `is_read` to retain the polled refs for a later call of `last_reader`.
        """
        self.pushes = frozenset()
        polled = await self._fetch_refs(repository)
        self._last_result = polled if is_read else None
        version = self._parts.replica.command_version
        # The provider to ask for the repository's id and push history, once the state can record them.
        history_source = polled.at_forge if version >= versions.PUSHES_SINCE else None
        # If the fingerprint equals that of the last completely processed poll, the refs need no comparison.
        # `_knows_edits` determines which details of the pull requests are compared.
        pulls = (hash(polled.pull_requests), self._knows_edits)
        fingerprint = (repository.fence, hashlib.sha256(polled.listing).digest(), pulls, version)
        # The repository is in place if it is confirmed to be the original one, and no request has found it moved.
        is_in_place = repository.standing is RepositoryStanding.SAME and not Requester.current().is_redirected
        if fingerprint == self._processed_fingerprint and is_in_place:
            has_moved = False
            provider_error = await self._ask_provider_again(repository, polled, history_source)
        else:
            has_moved, provider_error = await self._process_refs(
                repository, polled, history_source, fingerprint, cause=cause, sender=sender
            )
        problem = polled.problem or provider_error
        if problem is not None:
            raise problem
        return has_moved

    async def _ask_provider_again(
        self, repository: StoredRepository, polled: _Sight, history_source: ForgeRepository | None
    ) -> PistageError | None:
        """Handle a poll in which no ref has moved. The provider may now have answers that it lacked before.

        Return an error if tasks still wait to learn whether a branch is protected.
        """
        is_protection_awaited = await self._check_protection(repository, polled)
        if (self.is_behind or self._push_tracker.expects_pushes) and history_source is not None:
            # `catch_up` rereads the push history, and returns whether tasks may still be waiting for a push in it.
            self.is_behind = False  # it stays false if `catch_up` raises
            self.is_behind = await self._push_tracker.catch_up(repository.id, history_source)
        return _unknown_protection_error() if is_protection_awaited else None

    async def _process_refs(
        self,
        repository: StoredRepository,
        polled: _Sight,
        history_source: ForgeRepository | None,
        fingerprint: object,
        *,
        cause: str,
        sender: str,
    ) -> tuple[bool, PistageError | None]:
        """Create runs for the refs that have moved. If no work is left, remember the poll's `fingerprint`.

        Return whether any ref has moved, and an error if the provider did not confirm the repository's id or a branch's
        protection.
        """
        self._processed_fingerprint = None
        await self._raise_priority_if_pushed(repository, polled)
        (reader, provider_error), protection = await both_of(
            self._confirmed_reader(repository, polled, history_source, sender),
            self._fetch_protection(repository, polled),
        )
        # Record the protection only after the id check, so that it is not recorded for a replaced repository.
        await protection.record(self._parts.replica, repository.id)
        is_protection_awaited = protection.is_awaited
        has_moved = await self._compare(repository, reader, cause)
        is_complete = provider_error is None and not self._pusher_deadlines
        self._processed_fingerprint = fingerprint if is_complete else None
        # The provider's push history may not show the moves of this poll yet, so the next poll reads it again.
        self.is_behind = (has_moved or self.is_behind) and history_source is not None
        if is_protection_awaited and provider_error is None:
            provider_error = _unknown_protection_error()
        return has_moved, provider_error

    async def await_share(self, repository: StoredRepository, turn: AsyncExitStack) -> None:
        """Wait until the provider's rate limit allows a periodic poll. The caller must close `turn` after the poll."""
        if repository.standing is RepositoryStanding.UNCONFIRMED:  # tasks may wait for this poll
            return
        if (at_forge := await self._parts.remotes.at_forge(repository)) is not None:
            await turn.enter_async_context(at_forge.queue.polling())

    async def read_default_branch(self, repository: StoredRepository) -> Commit | None:
        """Return the latest commit of the default branch without creating runs, or None if the repository is empty."""
        polled = await self._fetch_refs(repository)
        reader = await self._reader_of(repository, polled)
        return await reader.read_default_branch()

    async def last_reader(self, repository: StoredRepository) -> CommitReader:
        """Return a reader for the branches, tags and pull requests that the last poll of the repository found.

        The reader is valid until the next poll.
        """
        assert self._last_result is not None, "a repository was read before it was looked at"
        return await self._with_distrust(repository, await self._reader_of(repository, self._last_result))

    async def _with_distrust(self, repository: StoredRepository, reader: CommitReader) -> CommitReader:
        """Return `reader` with the rules that decide which of the repository's runs are untrusted."""
        async with self._parts.replica.reader.single() as snapshot:
            project = (await project_queries.settings_of(snapshot, [repository.project]))[repository.project]
        return replace(reader, distrust=UntrustedRules.of(repository.settings, is_strict=project.is_strict))

    def mirror_lock(self, repository: StoredRepository) -> asyncio.Lock:
        """Return the lock that protects this master's local Git clone of the repository.

        Hold the lock while polling and while reading the polled commits, because deployment checks also fetch into the
        clone.
        """
        return self._parts.mirror_locks[repository.id]

    async def _raise_priority_if_pushed(self, repository: StoredRepository, polled: _Sight) -> None:
        """Give a periodic poll that has to confirm a push the priority of a webhook, because tasks wait for it."""
        requester = Requester.current()
        if requester.priority is not RequestPriority.POLL or polled.at_forge is None or not repository.has_heads:
            return
        listed = await asyncio.to_thread(read_advertisement, polled.listing)
        async with self._parts.replica.reader.snapshot() as snapshot:
            known = await repository_queries.commits_of_heads(snapshot, repository.id)
        seen = heads_of(listed.commits, polled.pull_requests)
        has_moved = any(known.get(ref) != head.commit for ref, head in seen.items())
        if repository.standing is RepositoryStanding.UNCONFIRMED or has_moved:
            requester.priority = RequestPriority.WEBHOOK

    async def _confirmed_reader(
        self, repository: StoredRepository, polled: _Sight, history_source: ForgeRepository | None, sender: str
    ) -> tuple[CommitReader, PistageError | None]:
        """Return a reader that knows who pushed, and the error that prevented checking the repository's id, if any."""
        if history_source is None:
            return await self._reader_of(repository, polled, sender), None
        identity_error = await self._identify(repository, history_source)
        is_confirmed = identity_error is None
        reader = await self._reader_of(repository, polled, sender)
        return await self._with_pushers(repository, reader, polled, is_confirmed=is_confirmed), identity_error

    async def _identify(self, repository: StoredRepository, at_forge: ForgeRepository) -> PistageError | None:
        """Check the repository's id at the Git provider, to notice if another repository has taken its address.

        Call this after listing the refs, so that the result applies to the repository whose refs were listed.
        """
        try:
            return await self._push_tracker.identify(repository, at_forge)
        finally:
            self.is_lost = self._push_tracker.is_replaced

    async def _check_protection(self, repository: StoredRepository, polled: _Sight) -> bool:
        """Refresh branch protection when no ref has moved. Return whether tasks wait for a missing answer."""
        if polled.at_forge is None or not self._knows_protection:
            return False
        # `seen=None` says that no ref has moved.
        return await check_protection(self._parts.replica, repository, polled.at_forge, seen=None)

    async def _fetch_protection(self, repository: StoredRepository, polled: _Sight) -> BranchProtection:
        if polled.at_forge is None or not self._knows_protection:
            return BranchProtection()
        listed = await asyncio.to_thread(read_advertisement, polled.listing)
        return await fetch_branch_protection(self._parts.replica, repository, polled.at_forge, listed.commits)

    @property
    def _knows_protection(self) -> bool:
        return self._parts.replica.command_version >= versions.POSITIVE_ANSWERS_SINCE

    async def _with_pushers(
        self, repository: StoredRepository, reader: CommitReader, polled: _Sight, *, is_confirmed: bool
    ) -> CommitReader:
        """Determine which user pushed to each ref that has moved, and return `reader` with those users added.

        If the Git provider's API is unavailable, the users may remain unknown. Runs are still created then. Only their
        access to secrets has to wait until the API responds.

        `is_confirmed` is true if the provider's API has just confirmed the repository's id. Missing pushes are then
        fetched and recorded. Otherwise the repository becomes `UNCONFIRMED`, unless webhooks explain all changes.
        """
        assert polled.at_forge is not None
        async with self._parts.replica.reader.snapshot() as snapshot:
            known = await repository_queries.commits_of_heads(snapshot, repository.id)
            moved = {}
            if repository.has_heads:
                moved = {ref: head for ref, head in reader.seen.items() if known.get(ref) != head.commit}
            # Accept a recorded push only if it starts from the ref's last known commit. Otherwise, an earlier webhook
            # delivery may have been lost, for example one for a deletion of the ref.
            recorded_pushers = [
                await repository_queries.pusher_of(snapshot, repository.id, ref, head.commit, known.get(ref, ""))
                for ref, head in moved.items()
            ]
            unconfirmed_at = await suspension_queries.last_unconfirmed_at(snapshot, repository.id)
            has_unconfirmed_move = unconfirmed_at > 0
            self.is_behind = has_unconfirmed_move  # the push that explains it may still appear in the history
        has_unknown_pusher = None in recorded_pushers
        may_lack_pushes = has_unknown_pusher or self.is_behind or not repository.has_heads
        moved_branches = {ref for ref in moved if ref in known and ref.startswith(BRANCHES)}
        if is_confirmed and may_lack_pushes:
            await self._record_history(repository, polled, moved, moved_branches)
        # A branch that moved without a recorded push may have been deleted and created again by someone else.
        # In a cluster with masters of 0.5.0, which cannot record protection, `note_moves` marks it as unconfirmed,
        # unless the pushes recorded by now explain the move.
        unexplained = [
            RefSpan(ref=ref, before=known[ref], after=head.commit)
            for (ref, head), pusher in zip(moved.items(), recorded_pushers, strict=True)
            if pusher is None and ref in moved_branches
        ]
        await self._push_tracker.note_moves(repository.id, unexplained, reader.default_branch)
        async with self._parts.replica.reader.snapshot() as snapshot:  # read the pushers again, with the new records
            senders = {
                ref: await repository_queries.pusher_of(snapshot, repository.id, ref, head.commit)
                for ref, head in moved.items()
            }
            # Only `_is_explained_by_webhooks` needs the earlier pull requests, and a confirmed id skips that test.
            were_open = () if is_confirmed else await repository_queries.pull_requests(snapshot, repository.id)
        is_genuine = is_confirmed or self._is_explained_by_webhooks(reader, moved, senders, were_open)
        if not is_genuine and repository.forge_id:
            await self._push_tracker.doubt(repository)  # record that another repository may have taken this address
        return replace(reader, sender="", senders=senders)

    async def _record_history(
        self, repository: StoredRepository, polled: _Sight, moved: Mapping[str, ObservedHead], moved_branches: set[str]
    ) -> None:
        """Record the provider's latest pushes, and who wrote and merged the pull requests behind the `moved` refs.

        `hear` fetches the push history, and records it together with the entries in `beside`. `hear_merges` fetches and
        records who opened and merged each commit's pull request.
        """
        assert polled.at_forge is not None
        authors = [replace(one, after=moved[one.ref].commit) for one in polled.authors if one.ref in moved]
        await self._push_tracker.hear(repository.id, polled.at_forge, beside=authors)
        merged = [head.commit for ref, head in moved.items() if ref in moved_branches]
        await self._push_tracker.hear_merges(repository.id, polled.at_forge, merged)

    def _is_explained_by_webhooks(
        self,
        reader: CommitReader,
        moved: Mapping[str, ObservedHead],
        senders: Mapping[str, str | None],
        were_open: Sequence[ObservedHead],
    ) -> bool:
        """Return whether signed webhook deliveries account for all changes, which shows that the repository is genuine.

        They must have named a pusher for every move. Also, no pull request may have been edited, because a new owner of
        the address could have made that edit. `were_open` holds the pull requests as they were before this poll.
        """
        is_edited = self._knows_edits and any(edits_between(were_open, reader.seen))
        # A pull request is also explained by the push to its branch, which is its `git_ref`.
        knows_senders = all(senders[ref] or senders.get(head.git_ref) for ref, head in moved.items())
        return knows_senders and not is_edited

    async def _fetch_refs(self, repository: StoredRepository) -> _Sight:
        try:
            remote = await self._remote_of(repository)
            listing = await self._lister.fetch_listing(remote)
        except PistageError as problem:
            if problem.code not in TRANSIENT_CODES:
                self.is_lost = True
                # The repository may have been renamed or transferred, so look for it by its id.
                if repository.forge_id and (at_forge := await self._parts.remotes.at_forge(repository)) is not None:
                    await self._push_tracker.follow(repository, at_forge)
            raise
        self.is_lost = False
        at_forge = await self._parts.remotes.at_forge(repository)
        polled = _Sight(remote, at_forge, listing)
        if at_forge is None:
            return polled
        try:
            listed = await at_forge.fetch_pull_requests()
        except PistageError as problem:
            if repository.is_restored or not repository.has_heads:  # no current record of pull requests to fall back on
                raise
            async with self._parts.replica.reader.single() as snapshot:  # pushes are processed even if the API is down
                known = await repository_queries.pull_requests(snapshot, repository.id)
            return replace(polled, pull_requests=known, problem=problem)
        if not self._knows_edits:  # older masters record neither drafts nor labels
            listed = [replace(one, about=replace(one.about, is_draft=False, labels=())) for one in listed]
        heads = (ObservedHead(commit=one.commit, git_ref=one.git_ref, pull_request=one.about) for one in listed)
        authors = (
            Push(ref=one.about.ref, after="", account=one.author, is_author=True) for one in listed if one.author
        )
        return replace(polled, pull_requests=tuple(heads), authors=tuple(authors))

    async def _remote_of(self, repository: StoredRepository) -> GitRemote:
        """Return the repository's Git remote.

        Without a Git provider, the remote changes only with the repository's settings, so it is cached between polls.
        """
        if self._remote is not None and not repository.settings.forge:
            cached_fence, cached_remote = self._remote
            if cached_fence == repository.fence:
                return cached_remote
        remote = await self._parts.remotes.remote_of(repository)
        self._remote = repository.fence, remote
        return remote

    async def _reader_of(self, repository: StoredRepository, polled: _Sight, sender: str = "") -> CommitReader:
        self._parts.refuse_unless_space()
        listed = await asyncio.to_thread(read_advertisement, polled.listing)
        return CommitReader(
            name=repository.name,
            mirror=self._parts.mirror_of(repository, polled.remote),
            at_forge=polled.at_forge,
            seen=heads_of(listed.commits, polled.pull_requests),
            default_branch=listed.default_branch,
            sender=sender,
            finds_base_commits=self._knows_edits,
        )

    @property
    def _knows_edits(self) -> bool:
        return self._parts.replica.command_version >= versions.PULL_REQUEST_EDITS_SINCE

    async def _compare(self, repository: StoredRepository, reader: CommitReader, cause: str) -> bool:
        """Compare the polled refs with the recorded ones, process each event, and return whether there were any."""
        if not repository.has_heads:
            await self._begin(repository, reader)
            return False
        if repository.default_branch != reader.default_branch:
            await self._record_default_branch(repository, reader)
        async with self._parts.replica.reader.snapshot() as snapshot:
            known = await repository_queries.commits_of_heads(snapshot, repository.id)
            reader = replace(reader, were_open=await repository_queries.pull_requests(snapshot, repository.id))
        reader = await self._with_distrust(repository, reader)
        events = events_between(known, reader.seen, reader.were_open)
        unread = []  # the events that could not be processed, each with its error
        self.pushes = _pushes_in(events)
        if self._knows_edits:
            events += edits_between(reader.were_open, reader.seen)
        if reader.at_forge is not None and self._parts.replica.command_version >= versions.POSITIVE_ANSWERS_SINCE:
            reader = await self._with_stored_pushers(repository, reader, events)
        for event in events:
            deadline = self._pusher_deadlines.get((event.git_ref, event.commit))
            waits_for_pusher = deadline is not None and time.monotonic() < deadline
            if waits_for_pusher:
                continue
            try:
                await self._move(repository, reader, event, cause)
            except PistageError as problem:
                if problem.code is Code.STORAGE:  # each remaining event would fill the disk again
                    raise
                unread.append((event, problem))
        if repository.is_restored:
            await self._catch_up(repository, unread, cause)
        if events:  # free disk space: delete all other refs from the mirror
            await reader.mirror.tidy([head.git_ref for head in reader.seen.values()])
        if unread:
            _, first_problem = unread[0]
            raise first_problem
        return bool(events)

    async def _with_stored_pushers(
        self, repository: StoredRepository, reader: CommitReader, events: Sequence[RepositoryEvent]
    ) -> CommitReader:
        """Return `reader` with the user who pushed each event's commit, as recorded in the database.

        `_with_pushers` covers only the refs that have moved in this poll. But the push can be much older than the
        event, as when a pull request is opened for an existing branch.

        If the repository distrusts certain authors, an event with an unknown pusher gets an entry in
        `_pusher_deadlines`. Polls skip that event until the pusher is known or the deadline has passed.
        """
        commits = {one.git_ref: one.commit for one in events if one.commit and not one.is_of_fork}
        async with self._parts.replica.reader.snapshot() as snapshot:
            pushers = {
                ref: await repository_queries.pusher_of_head(snapshot, repository.id, ref, commit)
                for ref, commit in commits.items()
            }
        commits.pop(BRANCHES + reader.default_branch, None)  # it is always trusted
        until_s = time.monotonic() + limits.PUSHER_WAIT_MS / 1000
        waits_for_pushers = reader.distrust.authors and not repository.is_restored
        self._pusher_deadlines = {
            (ref, commit): self._pusher_deadlines.get((ref, commit), until_s)
            for ref, commit in commits.items()
            if waits_for_pushers and pushers[ref] is None
        }
        return replace(reader, senders={**reader.senders, **pushers})

    async def _catch_up(
        self, repository: StoredRepository, unread: Sequence[tuple[RepositoryEvent, PistageError]], cause: str
    ) -> None:
        """Mark a repository as up to date again, once polling has caught up after a restore from backup.

        `unread` lists the ref updates whose commits could not be read. While there are any, the repository is not
        marked. After a few polls, those updates are recorded without starting runs, so that they do not block the other
        refs.
        """
        self._looks_since_restore += 1
        if unread and self._looks_since_restore < _RESTORE_LOOKS_MAX:
            return
        for event, problem in unread:
            if event.is_edit:  # a later poll repeats an edit
                continue
            moves = tuple(
                replace(one, reason=f"it could not be read after the restore: {problem}") for one in event.moves
            )
            await self._parts.replica.propose(
                MoveHeads(repository_id=repository.id, fence=repository.fence, cause=cause, moves=moves)
            )
        await self._parts.replica.propose(NoteRepository(repository_id=repository.id, has_caught_up=True))

    async def _begin(self, repository: StoredRepository, reader: CommitReader) -> None:
        """Record the initial refs of a new repository, without creating runs.

        The refs are recorded before the first fetch, which may keep failing for a long time. Pushes made in the
        meantime are then recognized as new, and get runs.
        """
        heads = tuple(move_to(ref, head) for ref, head in reader.seen.items())
        # The default branch stays empty until `_record_default_branch` has loaded its schedules. If that fails, the
        # next poll sees a different default branch, and tries again.
        begin = BeginHeads(repository_id=repository.id, fence=repository.fence, default_branch="", heads=heads)
        # A default branch is already known after a restore by version 0.3.0. Update the schedules first in that case,
        # because no later poll would notice that they are out of date.
        if repository.default_branch:
            await self._record_default_branch(repository, reader)
            await self._parts.replica.propose(replace(begin, default_branch=reader.default_branch))
        else:
            await self._parts.replica.propose(begin)
            await self._record_default_branch(repository, reader)

    async def _record_default_branch(self, repository: StoredRepository, reader: CommitReader) -> None:
        """Record the name of the repository's default branch, and reload the cron schedules defined on it."""
        replica = self._parts.replica
        name = reader.default_branch
        try:
            await follow_default_branch(replica, self._parts.planner, repository, await reader.read_default_branch())
        except PistageError as refusal:
            # Errors in the commit itself are reported by the next push's run.
            if refusal.code not in _COMMIT_ERROR_CODES:
                raise
        await replica.propose(NoteRepository(repository_id=repository.id, default_branch=name))

    async def _move(
        self, repository: StoredRepository, reader: CommitReader, event: RepositoryEvent, cause: str
    ) -> None:
        """Plan an event's runs and record its moves. An invalid or oversized commit gets a run that reports why."""
        command = MoveHeads(repository_id=repository.id, fence=repository.fence, cause=cause, moves=event.moves)
        try:
            moves = await self._plan_moves(repository, reader, event)
            is_of_pull_request = not event.is_edit and any(move.ref.startswith(PULL_REQUESTS) for move in moves)
            if is_of_pull_request and self._parts.replica.command_version >= versions.PAUSES_SINCE:
                # A preview is a pull request's own environment. It is shut down ("retired") if the base branch changes.
                async with self._parts.replica.reader.single() as snapshot:
                    previews = await live_previews(snapshot, repository.project, repository.id, PULL_REQUESTS)
                moves = await with_retirements(self._parts.planner, repository.project, reader, moves, previews)
            if self._parts.replica.command_version >= versions.ENVIRONMENT_RULES_SINCE:
                # List all commits that a move brings, because everyone who merged one counts as starting the run.
                moves = [await reader.with_commits(move) for move in moves]
            await self._parts.replica.propose(replace(command, moves=tuple(moves)))
        except PistageError as refusal:
            if refusal.code not in _COMMIT_ERROR_CODES:
                raise
            moves = event_runs.with_unreadable_run(event.moves, reader.facts_of(event, event.moves[0]), str(refusal))
            await self._parts.replica.propose(replace(command, moves=tuple(moves)))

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
            return [replace(first, reason=_IGNORED)]
        # Read the commit once for each ref that the event updates. An edit needs no fetch unless its commit is missing.
        commits = await replace(reader, is_rereading=event.is_edit).read(event)
        if not commits:
            return [replace(first, reason="it names no commit")]
        if commits[0].git.is_of_fork and ignores_forks:  # code from a fork in the merge queue
            return [replace(first, reason=_IGNORED)]
        if first.ref == BRANCHES + reader.default_branch:  # reload the schedules that it defines
            await follow_default_branch(self._parts.replica, self._parts.planner, repository, commits[0])
        moves = await self._with_runs(repository, reader, event, commits)
        return self._within_rate_limit(repository, event, moves, is_untrusted=commits[0].git.is_untrusted)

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
        return event_runs.with_failed_runs(moves, _TOO_MANY)

    async def _plan_closing(
        self, repository: StoredRepository, reader: CommitReader, move: HeadMove
    ) -> Sequence[HeadMove]:
        """Plan the runs for a closed pull request.

        At the rate limit, the runs fail if the pull request is from a fork. Any other pull request waits for a later
        poll, because its author could not repeat the event by pushing again.
        """
        move = replace(move, reason="it was closed")
        version = self._parts.replica.command_version
        about = next((one.pull_request for one in reader.were_open if one.git_ref == move.ref), None)
        if about is None or reader.at_forge is None:
            return [move]
        if about.is_fork and repository.settings.forks is ForkRule.IGNORE:
            return [move]
        try:
            move = await with_closing_runs(
                self._parts.planner, repository.project, reader, move, about, command_version=version
            )
        except PistageError as refusal:
            if refusal.code not in _COMMIT_ERROR_CODES:
                raise
            return [replace(move, reason=f"{move.reason}, and the default branch cannot be read: {refusal}")]
        if not move.runs or repository.is_restored or self._rate.admits(is_of_fork=about.is_fork, is_tag=False):
            return [move]
        if about.is_fork:
            return event_runs.with_failed_runs([move], _TOO_MANY)
        raise PistageError(Code.UNAVAILABLE, f"too many events in a minute; closed pull request {about.number} waits")

    async def _with_runs(
        self, repository: StoredRepository, reader: CommitReader, event: RepositoryEvent, commits: list[Commit]
    ) -> list[HeadMove]:
        """Plan the pipeline files of `commits`, and return the event's moves with these runs.

        `PathFilter` skips the tasks whose `paths` have not changed, and `ChangeFinder` lists the changed files.

        A push is "outdated" if it ran for another title of its pull request. An edit never repeats a push, so
        `with_outdated_pushes` adds a failed run that asks for a new commit.
        """
        replica = self._parts.replica
        planner = self._parts.planner
        if replica.command_version < versions.RESULTS_SINCE:  # during an upgrade: no merge queues or skipped tasks
            commits = [one for one in commits if not one.git.queue_branch]
            return event_runs.for_version_4(
                await event_runs.with_runs(planner, repository.project, event.moves, commits)
            )
        # Tasks may read the base of a pull request, so no task is skipped when the base changes.
        skipper = PathFilter(replica, repository.id, reader.mirror, may_skip=not event.has_new_base)
        finder = ChangeFinder(replica, repository.id, reader, event)
        edits = EditPlanner(replica, planner, repository, event, skipper, finder)
        if event.is_edit:
            moves = [await edits.with_runs(commits[0])]
        else:
            project = repository.project
            moves = await event_runs.with_runs(planner, project, event.moves, commits, skipper, finder=finder)
        if not self._knows_edits or event.is_of_fork or moves[0].pull_request is None:
            return moves
        return [
            await edits.with_outdated_pushes(move, commit, reader.seen)
            for move, commit in zip(moves, commits, strict=True)
        ]


def _unknown_protection_error() -> PistageError:
    message = "the Git provider does not report whether a branch is protected"
    return PistageError(Code.UNAVAILABLE, message)


def _pushes_in(events: Sequence[RepositoryEvent]) -> FoundPushes:
    pushes = set()
    for event in events:
        for move in event.moves:
            has_new_commit = move.after not in {"", move.before}  # "" means that the ref was deleted
            if has_new_commit and not move.ref.startswith(PULL_REQUESTS):
                pushes.add((move.ref, move.after))
    return frozenset(pushes)


class _Sight(Frozen, kw_only=False):
    """The raw result of polling a repository: its list of refs and its open pull requests.

    If the Git provider could not list the pull requests, `problem` holds the error, and the last known pull requests
    are used.
    """

    remote: GitRemote
    at_forge: ForgeRepository | None
    listing: bytes
    pull_requests: tuple[ObservedHead, ...] = ()
    authors: tuple[Push, ...] = ()  # who opened each pull request, in the form of a push whose commit is added later
    problem: PistageError | None = None
