"""Polls a repository: lists its refs, compares them with the recorded ones, and creates runs for the differences.

One poll (`RepositoryPoller.look`) has three stages:

1. List the branches and tags with Git, and the open pull requests with the Git provider's API (`at_forge`). Together
   these are the repository's *heads*.
2. Ask the provider whether the repository's id is unchanged, who pushed, and which branches are protected. Secrets
   that are restricted to a branch depend on these answers. See `pushers` and `branch_protection`.
3. Plan and record each *event*, such as a push or an edited pull request. See `event_recorder`.

If the listing is the same as in the last completed poll, only the answers that were missing in stage 2 are asked for.

A repository's `fence` changes with its settings, so that commands from a poll with older settings are rejected. The
tests of `command_version` turn a feature off until all masters support it.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from functools import cached_property
from pathlib import Path
from typing import Final, NamedTuple

from pistage.background import both_of
from pistage.core.commands import BeginHeads, MoveHeads, NoteRepository, versions
from pistage.core.machine.repositories.rows import RepositoryStanding, StoredRepository
from pistage.core.plans.git import PULL_REQUESTS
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
from pistage.core.repositories.pushes import Push
from pistage.core.repositories.untrusted import UntrustedRules
from pistage.errors import TRANSIENT_CODES, Code, PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.planning.commits import follow_default_branch
from pistage.master.planning.planner import Planner
from pistage.master.repositories.branch_protection import BranchProtection, check_protection, fetch_branch_protection
from pistage.master.repositories.commit_reader import CommitReader
from pistage.master.repositories.event_recorder import COMMIT_ERROR_CODES, EventRecorder
from pistage.master.repositories.forges.interface import ForgeRepository
from pistage.master.repositories.forges.request_queue import Requester, RequestPriority
from pistage.master.repositories.hook_tracker import FoundPushes
from pistage.master.repositories.listing import HeadLister
from pistage.master.repositories.mirror import MasterMirror
from pistage.master.repositories.mirror_space import MirrorSpace
from pistage.master.repositories.push_attribution import PushTracker
from pistage.master.repositories.pushers import PusherFinder, load_ref_moves
from pistage.master.repositories.remotes import Remotes
from pistage.master.state.queries.access import project_queries
from pistage.master.state.queries.repositories import repository_queries
from pistage.value import Frozen, field, replace
from pistage.wire.git import GitRemote

_RESTORE_POLLS_MAX: Final = 3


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


class _PolledRefs(Frozen, kw_only=False):
    """The raw result of polling a repository: its list of refs and its open pull requests.

    If the Git provider could not list the pull requests, `problem` holds the error, and the last known pull requests
    are used.
    """

    remote: GitRemote
    at_forge: ForgeRepository | None
    listing: bytes  # the branches and tags, as the Git server advertises them
    pull_requests: tuple[ObservedHead, ...] = ()
    authors: tuple[Push, ...] = ()  # who opened each pull request, in the form of a push whose commit is added later
    problem: PistageError | None = None


class _FailedEvent(NamedTuple):
    """An event that could not be processed."""

    event: RepositoryEvent
    problem: PistageError


class RepositoryPoller:
    """Polls one repository for ref updates and creates their runs. Only one poll may run at a time."""

    def __init__(self, parts: PollContext, lister: HeadLister) -> None:
        self._context = parts
        self._lister = lister
        self._events = EventRecorder(parts.replica, parts.planner)
        self._polls_since_restore = 0
        self._processed_fingerprint: object = None  # what the last poll saw, if it completed all its work
        self._last_polled: _PolledRefs | None = None
        self._remote: tuple[int, GitRemote] | None = None  # cached remote, with the fence at which it was read
        #: Whether the repository is no longer available at its address: the server denied listing it, or a different
        #: repository is there now. None before the first response.
        self.is_lost: bool | None = None
        self._push_tracker = PushTracker(parts.replica)
        self._pushers = PusherFinder(parts.replica, self._push_tracker)
        #: Whether the next poll must reread the provider's push history, which lags behind its refs.
        self.is_behind = False
        #: The branches and tags that the latest poll found at new commits.
        self.pushes: FoundPushes = frozenset()

    async def look(self, repository: StoredRepository, cause: str, sender: str = "", *, is_read: bool = False) -> bool:
        """Poll the Git repository, create runs for the refs that have moved, and return whether any has moved.

        If part of the repository cannot be read, the rest is still processed, and then PistageError is raised.

        `cause` says what prompted the poll, and is stored with its events.

        `sender` is the user whose webhook event caused the poll. That name is used only during an upgrade, while the
        state cannot record who pushed what. Set `is_read` to retain the polled refs for a later call of `last_reader`.
        """
        self.pushes = frozenset()
        polled = await self._fetch_refs(repository)
        self._last_polled = polled if is_read else None
        version = self._context.replica.command_version
        # The provider to ask for the repository's id and push history, once the state can record them.
        history_source = polled.at_forge if version >= versions.PUSHES_SINCE else None
        fingerprint = self._fingerprint_of(repository, polled, version)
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

    async def await_share(self, repository: StoredRepository, turn: AsyncExitStack) -> None:
        """Wait until the provider's rate limit allows a periodic poll. The caller must close `turn` after the poll."""
        if repository.standing is RepositoryStanding.UNCONFIRMED:  # tasks may wait for this poll
            return
        if (at_forge := await self._context.remotes.at_forge(repository)) is not None:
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
        assert self._last_polled is not None, "a repository was read before it was looked at"
        return await self._with_distrust(repository, await self._reader_of(repository, self._last_polled))

    def mirror_lock(self, repository: StoredRepository) -> asyncio.Lock:
        """Return the lock that protects this master's local Git clone of the repository.

        Hold the lock while polling and while reading the polled commits, because deployment checks also fetch into the
        clone.
        """
        return self._context.mirror_locks[repository.id]

    async def _process_refs(
        self,
        repository: StoredRepository,
        polled: _PolledRefs,
        history_source: ForgeRepository | None,
        fingerprint: object,
        *,
        cause: str,
        sender: str,
    ) -> tuple[bool, PistageError | None]:
        """Run stages 2 and 3. If no work is left, remember the poll's `fingerprint`.

        Return whether any ref has moved, and an error if the provider did not confirm the repository's id or a branch's
        protection.
        """
        self._processed_fingerprint = None
        await self._raise_priority_if_pushed(repository, polled)
        (reader, provider_error), protection = await both_of(
            self._reader_with_pushers(repository, polled, history_source, sender),
            self._fetch_protection(repository, polled),
        )
        # Record the protection only after the id check, so that it is not recorded for a replaced repository.
        await protection.record(self._context.replica, repository.id)
        is_protection_awaited = protection.is_awaited
        has_moved = await self._process_events(repository, reader, cause)
        is_complete = provider_error is None and not self._pushers.has_postponed_events
        self._processed_fingerprint = fingerprint if is_complete else None
        # The provider's push history may not show the moves of this poll yet, so the next poll reads it again.
        self.is_behind = (has_moved or self.is_behind) and history_source is not None
        if is_protection_awaited and provider_error is None:
            provider_error = _unknown_protection_error()
        return has_moved, provider_error

    # --- stage 1: listing ---

    async def _fetch_refs(self, repository: StoredRepository) -> _PolledRefs:
        try:
            remote = await self._remote_of(repository)
            listing = await self._lister.fetch_listing(remote)
        except PistageError as problem:
            if problem.code not in TRANSIENT_CODES:
                self.is_lost = True
                # The repository may have been renamed or transferred, so look for it by its id.
                if repository.forge_id and (at_forge := await self._context.remotes.at_forge(repository)) is not None:
                    await self._push_tracker.follow(repository, at_forge)
            raise
        self.is_lost = False
        at_forge = await self._context.remotes.at_forge(repository)
        polled = _PolledRefs(remote, at_forge, listing)
        if at_forge is None:
            return polled
        try:
            listed = await at_forge.fetch_pull_requests()
        except PistageError as problem:
            if repository.is_restored or not repository.has_heads:  # no current record of pull requests to fall back on
                raise
            # Pushes are processed even if the API is down.
            async with self._context.replica.reader.single() as snapshot:
                known = await repository_queries.pull_requests(snapshot, repository.id)
            return replace(polled, pull_requests=known, problem=problem)
        if not self._can_record_edits:  # older masters record neither drafts nor labels
            listed = [replace(pull, about=replace(pull.about, is_draft=False, labels=())) for pull in listed]
        heads = (ObservedHead(commit=pull.commit, git_ref=pull.git_ref, pull_request=pull.about) for pull in listed)
        authors = (
            Push(ref=pull.about.ref, after="", account=pull.author, is_author=True) for pull in listed if pull.author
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
        remote = await self._context.remotes.remote_of(repository)
        self._remote = repository.fence, remote
        return remote

    async def _reader_of(self, repository: StoredRepository, polled: _PolledRefs, sender: str = "") -> CommitReader:
        self._context.refuse_unless_space()
        listed = await asyncio.to_thread(read_advertisement, polled.listing)
        return CommitReader(
            name=repository.name,
            mirror=self._context.mirror_of(repository, polled.remote),
            at_forge=polled.at_forge,
            seen=heads_of(listed.commits, polled.pull_requests),
            default_branch=listed.default_branch,
            sender=sender,
            finds_base_commits=self._can_record_edits,
        )

    async def _with_distrust(self, repository: StoredRepository, reader: CommitReader) -> CommitReader:
        """Return `reader` with the rules that decide which of the repository's runs are untrusted."""
        async with self._context.replica.reader.single() as snapshot:
            project = (await project_queries.settings_of(snapshot, [repository.project]))[repository.project]
        return replace(reader, distrust=UntrustedRules.of(repository.settings, is_strict=project.is_strict))

    def _fingerprint_of(self, repository: StoredRepository, polled: _PolledRefs, command_version: int) -> object:
        """Return a value that is equal for two polls only if comparing the refs again would find nothing new."""
        pull_requests = (hash(polled.pull_requests), self._can_record_edits)
        return repository.fence, hashlib.sha256(polled.listing).digest(), pull_requests, command_version

    # --- stage 2: the provider's answers ---

    async def _ask_provider_again(
        self, repository: StoredRepository, polled: _PolledRefs, history_source: ForgeRepository | None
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

    async def _raise_priority_if_pushed(self, repository: StoredRepository, polled: _PolledRefs) -> None:
        """Give a periodic poll that has to confirm a push the priority of a webhook, because tasks wait for it."""
        requester = Requester.current()
        if requester.priority is not RequestPriority.POLL or polled.at_forge is None or not repository.has_heads:
            return
        listed = await asyncio.to_thread(read_advertisement, polled.listing)
        async with self._context.replica.reader.snapshot() as snapshot:
            known = await repository_queries.commits_of_heads(snapshot, repository.id)
        seen = heads_of(listed.commits, polled.pull_requests)
        has_moved = any(known.get(ref) != head.commit for ref, head in seen.items())
        if repository.standing is RepositoryStanding.UNCONFIRMED or has_moved:
            requester.priority = RequestPriority.WEBHOOK

    async def _reader_with_pushers(
        self, repository: StoredRepository, polled: _PolledRefs, history_source: ForgeRepository | None, sender: str
    ) -> tuple[CommitReader, PistageError | None]:
        """Return a reader that knows who pushed, and the error that prevented checking the repository's id, if any."""
        if history_source is None:
            return await self._reader_of(repository, polled, sender), None
        identity_error = await self._identify(repository, history_source)
        is_id_confirmed = identity_error is None
        reader = await self._reader_of(repository, polled, sender)
        async with self._context.replica.reader.snapshot() as snapshot:
            moves = await load_ref_moves(snapshot, repository, reader.seen)
            self.is_behind = moves.has_unconfirmed_move
        if is_id_confirmed:
            await self._pushers.fetch_missing_pushes(repository, history_source, moves, polled.authors)
        reader = await self._pushers.with_move_pushers(repository, reader, moves, is_id_confirmed=is_id_confirmed)
        return reader, identity_error

    async def _identify(self, repository: StoredRepository, at_forge: ForgeRepository) -> PistageError | None:
        """Check the repository's id at the Git provider, to notice if another repository has taken its address.

        Call this after listing the refs, so that the result applies to the repository whose refs were listed.
        """
        try:
            return await self._push_tracker.identify(repository, at_forge)
        finally:
            self.is_lost = self._push_tracker.is_replaced

    async def _check_protection(self, repository: StoredRepository, polled: _PolledRefs) -> bool:
        """Refresh branch protection when no ref has moved. Return whether tasks wait for a missing answer."""
        if polled.at_forge is None or not self._can_record_protection:
            return False
        # `seen=None` says that no ref has moved.
        return await check_protection(self._context.replica, repository, polled.at_forge, seen=None)

    async def _fetch_protection(self, repository: StoredRepository, polled: _PolledRefs) -> BranchProtection:
        if polled.at_forge is None or not self._can_record_protection:
            return BranchProtection()
        listed = await asyncio.to_thread(read_advertisement, polled.listing)
        return await fetch_branch_protection(self._context.replica, repository, polled.at_forge, listed.commits)

    # --- stage 3: events ---

    async def _process_events(self, repository: StoredRepository, reader: CommitReader, cause: str) -> bool:
        """Compare the polled refs with the recorded ones, process each event, and return whether there were any."""
        if not repository.has_heads:  # this is its first poll
            await self._record_initial_refs(repository, reader)
            return False
        if repository.default_branch != reader.default_branch:
            await self._record_default_branch(repository, reader)
        async with self._context.replica.reader.snapshot() as snapshot:
            known = await repository_queries.commits_of_heads(snapshot, repository.id)
            reader = replace(reader, were_open=await repository_queries.pull_requests(snapshot, repository.id))
        reader = await self._with_distrust(repository, reader)
        events = events_between(known, reader.seen, reader.were_open)
        self.pushes = _pushes_in(events)
        if self._can_record_edits:
            events += edits_between(reader.were_open, reader.seen)
        if reader.at_forge is not None and self._context.replica.command_version >= versions.POSITIVE_ANSWERS_SINCE:
            reader = await self._pushers.with_event_pushers(repository, reader, events)
        failures = []
        for event in events:
            if self._pushers.is_postponed(event):
                continue
            try:
                await self._events.record(repository, reader, event, cause)
            except PistageError as problem:
                if problem.code is Code.STORAGE:  # each remaining event would fill the disk again
                    raise
                failures.append(_FailedEvent(event, problem))
        if repository.is_restored:
            await self._finish_restore(repository, failures, cause)
        if events:  # free disk space: delete all other refs from the mirror
            await reader.mirror.tidy([head.git_ref for head in reader.seen.values()])
        if failures:
            raise failures[0].problem
        return bool(events)

    async def _record_initial_refs(self, repository: StoredRepository, reader: CommitReader) -> None:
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
            await self._context.replica.propose(replace(begin, default_branch=reader.default_branch))
        else:
            await self._context.replica.propose(begin)
            await self._record_default_branch(repository, reader)

    async def _record_default_branch(self, repository: StoredRepository, reader: CommitReader) -> None:
        """Record the name of the repository's default branch, and reload the cron schedules defined on it."""
        replica = self._context.replica
        name = reader.default_branch
        try:
            await follow_default_branch(replica, self._context.planner, repository, await reader.read_default_branch())
        except PistageError as refusal:
            # Errors in the commit itself are reported by the next push's run.
            if refusal.code not in COMMIT_ERROR_CODES:
                raise
        await replica.propose(NoteRepository(repository_id=repository.id, default_branch=name))

    async def _finish_restore(self, repository: StoredRepository, failures: Sequence[_FailedEvent], cause: str) -> None:
        """Mark a repository as up to date again, once polling has caught up after a restore from backup.

        The mark waits while some events fail. After a few polls, those events are recorded without starting runs, so
        that they do not block the other refs.
        """
        self._polls_since_restore += 1
        if failures and self._polls_since_restore < _RESTORE_POLLS_MAX:
            return
        for event, problem in failures:
            if event.is_edit:  # a later poll repeats an edit
                continue
            reason = f"it could not be read after the restore: {problem}"
            moves = tuple(replace(move, reason=reason) for move in event.moves)
            await self._context.replica.propose(
                MoveHeads(repository_id=repository.id, fence=repository.fence, cause=cause, moves=moves)
            )
        await self._context.replica.propose(NoteRepository(repository_id=repository.id, has_caught_up=True))

    @property
    def _can_record_edits(self) -> bool:
        return self._context.replica.command_version >= versions.PULL_REQUEST_EDITS_SINCE

    @property
    def _can_record_protection(self) -> bool:
        return self._context.replica.command_version >= versions.POSITIVE_ANSWERS_SINCE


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
