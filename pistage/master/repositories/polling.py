"""One look at a repository: lists its heads, and makes the runs of those that have moved since the last one."""

from __future__ import annotations

import asyncio
import hashlib
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import cached_property
from pathlib import Path
from typing import Final

from pistage.core import limits
from pistage.core.commands import BeginHeads, HeadMove, MoveHeads, NoteRepository, versions
from pistage.core.machine.repositories.rows import RepositoryStanding, StoredRepository
from pistage.core.plans.git import BRANCHES, PULL_REQUESTS, TAGS
from pistage.core.repositories.advertisement import read_advertisement
from pistage.core.repositories.commits import Commit
from pistage.core.repositories.comparison import RepositoryEvent, SeenHead, events_between, heads_of, move_to
from pistage.core.repositories.pushes import Push
from pistage.core.repositories.settings import ForkRule
from pistage.core.repositories.untrusted import Distrust
from pistage.errors import TRANSIENT_CODES, Code, PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.planning.commits import follow_default_branch
from pistage.master.planning.planner import Planner
from pistage.master.repositories import event_runs
from pistage.master.repositories.commit_reader import CommitReader
from pistage.master.repositories.forges.interface import ForgeRepository
from pistage.master.repositories.listing import HeadLister
from pistage.master.repositories.mirror import MasterMirror
from pistage.master.repositories.mirror_space import MirrorSpace
from pistage.master.repositories.path_filters import Skipper
from pistage.master.repositories.push_attribution import ForgeWitness
from pistage.master.repositories.remotes import Remotes
from pistage.master.state.queries.access import project_queries
from pistage.master.state.queries.repositories import repository_queries
from pistage.value import Frozen, field, replace
from pistage.wire.git import GitRemote

#: Errors that every look at the same commit would meet again.
_OF_THE_COMMIT: Final = frozenset({Code.INVALID, Code.TOO_LARGE})
_RESTORE_LOOKS_MAX: Final = 3
_IGNORED: Final = "it is from a fork, and the repository ignores these"
_TOO_MANY: Final = f"the repository had more than {limits.EVENTS_A_MINUTE_MAX} events in a minute; push again"


class LookParts(Frozen, dict=True):
    """What all looks of a master use. `mirrors` is a directory."""

    replica: Replica
    planner: Planner
    remotes: Remotes
    mirrors: Path
    mirror_bytes_max: int
    free_bytes_min: int  # that a fetch leaves on the disk
    refuse_unless_space: Callable[[], None]
    #: By the id of a repository; held by whoever fetches into its mirror.
    mirror_locks: defaultdict[str, asyncio.Lock] = field(default_factory=lambda: defaultdict(asyncio.Lock))

    @cached_property
    def mirror_space(self) -> MirrorSpace:
        return MirrorSpace(self.mirrors, self.free_bytes_min, self.mirror_locks)

    def mirror_of(self, repository: StoredRepository, remote: GitRemote) -> MasterMirror:
        """The mirror of a repository, which fetches from `remote`."""
        return MasterMirror(
            self.mirrors / repository.id, remote, self.mirror_bytes_max, self.free_bytes_min, self.mirror_space
        )


class Looker:
    """Looks at one repository, once at a time."""

    def __init__(self, parts: LookParts, lister: HeadLister) -> None:
        self._parts, self._lister = parts, lister
        self._rate, self._looks_since_restore = event_runs.EventRate(), 0
        self._compared: object = None  # what the last look saw, if it did all that was due
        self._sight: _Sight | None = None
        self._remote: tuple[int, GitRemote] | None = None  # with the fence at which it was read
        #: Whether its server has refused to list it, the last time that it answered; None before that.
        self.is_lost: bool | None = None
        self._witness = ForgeWitness(parts.replica)
        #: Whether the next look is to read the forge's history again, which lags behind its heads.
        self.is_behind = False

    async def look(self, repository: StoredRepository, cause: str, sender: str = "", *, is_read: bool = False) -> bool:
        """Make the runs that are due; returns whether a head has moved.

        PistageError says what could not be read. All that does not depend on it is done all the same. The `sender`
        counts only during an upgrade, while the state cannot keep who pushed what. If the look `is_read`, it is kept
        for `last_reader`.
        """
        sight = await self._sight_of(repository)
        self._sight = sight if is_read else None
        asked = sight.at_forge if self._parts.replica.command_version >= versions.PUSHES_SINCE else None
        saw = (repository.fence, hashlib.sha256(sight.listing).digest(), hash(sight.pull_requests), asked is None)
        has_moved, doubt = False, None
        if saw != self._compared or repository.standing is not RepositoryStanding.SAME:
            self._compared = None
            doubt = None if asked is None else await self._identify(repository, asked)
            reader = await self._reader_of(repository, sight, sender)
            if asked is not None:
                reader = await self._with_pushers(repository, reader, sight, is_confirmed=doubt is None)
            has_moved = await self._compare(repository, reader, cause)
            self._compared, self.is_behind = saw if doubt is None else None, has_moved and asked is not None
        elif self.is_behind and asked is not None:
            self.is_behind = False
            await self._witness.hear(repository.id, asked)
        if (problem := sight.problem or doubt) is not None:
            raise problem
        return has_moved

    async def read_default_branch(self, repository: StoredRepository) -> Commit | None:
        """Its newest commit, without a look; None if the repository is empty."""
        return await (await self._reader_of(repository, await self._sight_of(repository))).read_default_branch()

    async def last_reader(self, repository: StoredRepository) -> CommitReader:
        """A reader of the heads as the last look saw them, for use until the next look."""
        assert self._sight is not None, "a repository was read before it was looked at"
        return await self._with_distrust(repository, await self._reader_of(repository, self._sight))

    async def _with_distrust(self, repository: StoredRepository, reader: CommitReader) -> CommitReader:
        async with self._parts.replica.reader.single() as snapshot:
            project = (await project_queries.settings_of(snapshot, [repository.project]))[repository.project]
        return replace(reader, distrust=Distrust.of(repository.settings, is_strict=project.is_strict))

    def mirror_lock(self, repository: StoredRepository) -> asyncio.Lock:
        """Hold this for a look and its readers: deployments fetch into the mirror, too."""
        return self._parts.mirror_locks[repository.id]

    async def _identify(self, repository: StoredRepository, at_forge: ForgeRepository) -> PistageError | None:
        """It follows the listing, so that it speaks of the repository whose heads were listed."""
        try:
            return await self._witness.identify(repository, at_forge)
        finally:
            self.is_lost = self._witness.is_replaced

    async def _with_pushers(
        self, repository: StoredRepository, reader: CommitReader, sight: _Sight, *, is_confirmed: bool
    ) -> CommitReader:
        """Find out who moved the heads. Runs do not wait for the API: without it, their secrets do."""
        assert sight.at_forge is not None
        async with self._parts.replica.reader.snapshot() as snapshot:
            known = await repository_queries.commits_of_heads(snapshot, repository.id)
            moved = {ref: head for ref, head in reader.seen.items() if known.get(ref) != head.commit}
            moved = moved if repository.has_heads else {}
            # Only a push from the known commit shows that no delivery before it was lost, such as that of a deletion.
            next_pushers = [
                await repository_queries.pusher_of(snapshot, repository.id, ref, head.commit, known.get(ref, ""))
                for ref, head in moved.items()
            ]
        if is_confirmed and (None in next_pushers or not repository.has_heads):
            authors = [replace(one, after=moved[one.ref].commit) for one in sight.authors if one.ref in moved]
            await self._witness.hear(repository.id, sight.at_forge, beside=authors)
        async with self._parts.replica.reader.snapshot() as snapshot:
            senders = {
                ref: await repository_queries.pusher_of(snapshot, repository.id, ref, head.commit)
                for ref, head in moved.items()
            }
        is_delivered = all(senders[ref] or senders.get(head.git_ref) for ref, head in moved.items())
        if not (is_confirmed or is_delivered) and repository.forge_id:
            await self._witness.doubt(repository)
        return replace(reader, sender="", senders=senders)

    async def _sight_of(self, repository: StoredRepository) -> _Sight:
        try:
            remote = await self._remote_of(repository)
            listing = await self._lister.fetch_listing(remote)
        except PistageError as problem:
            self.is_lost = self.is_lost if problem.code in TRANSIENT_CODES else True
            raise
        self.is_lost = False
        at_forge = await self._parts.remotes.at_forge(repository)
        sight = _Sight(remote, at_forge, listing)
        if at_forge is None:
            return sight
        try:
            listed = await at_forge.fetch_pull_requests()
        except PistageError as problem:
            if repository.is_restored or not repository.has_heads:
                raise
            async with self._parts.replica.reader.single() as snapshot:  # pushes do not wait for the API
                known = await repository_queries.pull_requests(snapshot, repository.id)
            return replace(sight, pull_requests=known, problem=problem)
        heads = (SeenHead(commit=one.commit, git_ref=one.git_ref, pull_request=one.about) for one in listed)
        authors = (
            Push(ref=one.about.ref, after="", account=one.author, is_author=True) for one in listed if one.author
        )
        return replace(sight, pull_requests=tuple(heads), authors=tuple(authors))

    async def _remote_of(self, repository: StoredRepository) -> GitRemote:
        """Without a forge it changes only with the repository, and a poll need not read the state."""
        if repository.settings.forge or self._remote is None or self._remote[0] != repository.fence:
            self._remote = repository.fence, await self._parts.remotes.remote_of(repository)
        return self._remote[1]

    async def _reader_of(self, repository: StoredRepository, sight: _Sight, sender: str = "") -> CommitReader:
        self._parts.refuse_unless_space()
        listed = await asyncio.to_thread(read_advertisement, sight.listing)
        return CommitReader(
            name=repository.name,
            mirror=self._parts.mirror_of(repository, sight.remote),
            at_forge=sight.at_forge,
            seen=heads_of(listed.commits, sight.pull_requests),
            default_branch=listed.default_branch,
            sender=sender,
        )

    async def _compare(self, repository: StoredRepository, reader: CommitReader, cause: str) -> bool:
        if not repository.has_heads:
            await self._begin(repository, reader)
            return False
        if repository.default_branch != reader.default_branch:
            await self._take_default_branch(repository, reader)
        async with self._parts.replica.reader.snapshot() as snapshot:
            known = await repository_queries.commits_of_heads(snapshot, repository.id)
            reader = replace(reader, were_open=await repository_queries.pull_requests(snapshot, repository.id))
        reader = await self._with_distrust(repository, reader)
        events, unread = events_between(known, reader.seen, reader.were_open), []
        for event in events:
            try:
                await self._move(repository, reader, event, cause)
            except PistageError as problem:
                if problem.code is Code.STORAGE:  # each of the others would fill the disk again
                    raise
                unread.append((event, problem))
        if repository.is_restored:
            await self._catch_up(repository, unread, cause)
        if events:
            await reader.mirror.tidy([head.git_ref for head in reader.seen.values()])
        if unread:
            raise unread[0][1]
        return bool(events)

    async def _catch_up(
        self, repository: StoredRepository, unread: Sequence[tuple[RepositoryEvent, PistageError]], cause: str
    ) -> None:
        """End a restore. A head that cannot be read is at last noted without runs, or it would hold up all others."""
        self._looks_since_restore += 1
        if unread and self._looks_since_restore < _RESTORE_LOOKS_MAX:
            return
        for event, problem in unread:
            moves = tuple(
                replace(one, reason=f"it could not be read after the restore: {problem}") for one in event.moves
            )
            await self._parts.replica.propose(
                MoveHeads(repository_id=repository.id, fence=repository.fence, cause=cause, moves=moves)
            )
        await self._parts.replica.propose(NoteRepository(repository_id=repository.id, has_caught_up=True))

    async def _begin(self, repository: StoredRepository, reader: CommitReader) -> None:
        """Note all heads, without runs. The first fetch may fail for long, and what is pushed meanwhile must run."""
        heads = tuple(move_to(ref, head) for ref, head in reader.seen.items())
        begin = BeginHeads(repository_id=repository.id, fence=repository.fence, default_branch="", heads=heads)
        if repository.default_branch:  # of a restore by 0.3.0: no later look would see that its schedules are behind
            await self._take_default_branch(repository, reader)
            await self._parts.replica.propose(replace(begin, default_branch=reader.default_branch))
        else:
            await self._parts.replica.propose(begin)
            await self._take_default_branch(repository, reader)

    async def _take_default_branch(self, repository: StoredRepository, reader: CommitReader) -> None:
        """Note it with its schedules."""
        replica, name = self._parts.replica, reader.default_branch
        try:
            await follow_default_branch(replica, self._parts.planner, repository, await reader.read_default_branch())
        except PistageError as refusal:
            if refusal.code not in _OF_THE_COMMIT:  # the run of the next push tells of these
                raise
        await replica.propose(NoteRepository(repository_id=repository.id, default_branch=name))

    async def _move(
        self, repository: StoredRepository, reader: CommitReader, event: RepositoryEvent, cause: str
    ) -> None:
        command = MoveHeads(repository_id=repository.id, fence=repository.fence, cause=cause, moves=event.moves)
        try:
            moves = await self._planned(repository, reader, event)
            await self._parts.replica.propose(replace(command, moves=tuple(moves)))
        except PistageError as refusal:
            if refusal.code not in _OF_THE_COMMIT:
                raise
            moves = event_runs.unread(event.moves, reader.facts_of(event, event.moves[0]), str(refusal))
            await self._parts.replica.propose(replace(command, moves=tuple(moves)))

    async def _planned(
        self, repository: StoredRepository, reader: CommitReader, event: RepositoryEvent
    ) -> Sequence[HeadMove]:
        first, ignores_forks = event.moves[0], repository.settings.forks is ForkRule.IGNORE
        if not event.commit:
            return [replace(first, reason="it was closed" if first.ref.startswith(PULL_REQUESTS) else "it was deleted")]
        if event.is_of_fork and ignores_forks:
            return [replace(first, reason=_IGNORED)]
        commits = await reader.read(event)
        if not commits:
            return [replace(first, reason="it names no commit")]
        if commits[0].git.is_of_fork and ignores_forks:  # in the merge queue
            return [replace(first, reason=_IGNORED)]
        if first.ref == BRANCHES + reader.default_branch:
            await follow_default_branch(self._parts.replica, self._parts.planner, repository, commits[0])
        moves = await self._with_runs(repository, reader, event, commits)
        is_counted = any(move.runs for move in moves) and not repository.is_restored  # whose runs do not start
        is_admitted = not is_counted or self._rate.admits(
            is_of_fork=commits[0].git.is_untrusted, is_tag=first.ref.startswith(TAGS)
        )
        return moves if is_admitted else event_runs.refused(moves, _TOO_MANY)

    async def _with_runs(
        self, repository: StoredRepository, reader: CommitReader, event: RepositoryEvent, commits: list[Commit]
    ) -> list[HeadMove]:
        replica, planner = self._parts.replica, self._parts.planner
        if replica.command_version < versions.RESULTS_SINCE:
            commits = [one for one in commits if not one.git.queue_branch]
            return event_runs.for_version_4(
                await event_runs.with_runs(planner, repository.project, event.moves, commits)
            )
        # Tasks may read the base of a pull request, so none is skipped when it changes.
        skipper = Skipper(replica, repository.id, reader.mirror, may_skip=not event.has_new_base)
        return await event_runs.with_runs(planner, repository.project, event.moves, commits, skipper)


class _Sight(Frozen, kw_only=False):
    """What the servers say. With a `problem`, the pull requests are those that were last seen."""

    remote: GitRemote
    at_forge: ForgeRepository | None
    listing: bytes
    pull_requests: tuple[SeenHead, ...] = ()
    authors: tuple[Push, ...] = ()  # of these, without their commits
    problem: PistageError | None = None
