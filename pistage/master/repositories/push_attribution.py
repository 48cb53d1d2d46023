"""Queries a Git provider for what Git itself cannot report: a repository's identity, and who pushed to its refs.

Identity matters because an address such as `acme/web` can come to mean something else. The provider's id for the
repository (`forge_id`) tells the cases apart:

- The same id at another path: the repository was *relocated*, by a rename or a transfer to another owner.
- Another id at the same path: the repository was *replaced*.

The result of the last check is stored as the repository's `standing`, such as `SAME` or `REPLACED`.

Pushes come from the provider's push history, which lags behind the refs. A branch's move to a new commit is
*unconfirmed* until a push in that history explains it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Sequence
from contextlib import suppress
from typing import Final

from pistage.core.commands import IdentifyRepository, NoteMoves, NotePushes, versions
from pistage.core.machine.repositories.rows import RepositoryStanding, StoredRepository
from pistage.core.repositories.addresses import checked_path, has_same_owner
from pistage.core.repositories.pushes import Push, RefSpan
from pistage.core.repositories.settings import ForgeKind
from pistage.errors import Code, PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.repositories.forges.interface import ForgeLocation, ForgeRepository
from pistage.master.repositories.remotes import Remotes
from pistage.master.secrets.suspended_branches import MOVE_WAIT_MS
from pistage.master.state.queries import approval_queries
from pistage.master.state.queries.repositories import repository_queries, suspension_queries

log = logging.getLogger(__name__)

_APPROVAL_REQUEST_S: Final = 10.0  # timeout of a provider request while an approver waits
_ASK_AGAIN_S: Final = 1.0
_PAGES_MAX: Final = 5  # history pages to read for pushes that are not on the first page
_LAG_MAX_MS: Final = 3_600_000  # how long each poll rereads the history after a move that it does not explain
_COMMITS_AT_ONCE: Final = 8  # concurrent requests for pull requests


class PushTracker:
    """Records one repository's identity and push history from its Git provider in the state. Used on the leader.

    - Identity: `identify` checks it, `follow` finds a relocated repository, and `doubt` marks it as unconfirmed.
    - Pushes: `hear` and `hear_merges` fetch and record them, and `catch_up` looks for those that were missing.
    """

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._last_reported_pushes = frozenset[Push]()  # these are recorded already
        self._is_doubted = False  # whether `doubt` was called since the repository's id was last recorded
        #: Whether the provider's latest response showed a different repository at this address, or a different owner.
        self.is_replaced = False
        #: Whether a branch has an unconfirmed move whose push may still appear in the provider's history.
        self.expects_pushes = False

    async def identify(self, repository: StoredRepository, at_forge: ForgeRepository) -> PistageError | None:
        """Check that the repository has not been replaced by a different one with the same address.

        The id that the Git provider reports is compared with the recorded id:

        - If they match, or no id is recorded yet, record the id and return None.
        - If they differ, raise PistageError `conflict`.
        - In both cases, a relocation is recorded and raised instead: `stale_fence` for a rename, because the caller's
          `repository` is then outdated, and `conflict` for a transfer.
        - If the provider cannot report the id, return its error. But if the repository is already known to be replaced
          or transferred, raise the error for that.
        """
        try:
            found = await at_forge.fetch_location()
        except PistageError as problem:
            if repository.standing is RepositoryStanding.TRANSFERRED:
                self.is_replaced = True
                raise _transferred_error(repository, path="OWNER/NAME") from None  # a placeholder for the hint
            if self.is_replaced or repository.standing is RepositoryStanding.REPLACED:
                self.is_replaced = True
                raise replaced_error(repository) from None
            return problem
        is_id_unrecorded = not repository.forge_id
        if is_id_unrecorded or found.id == repository.forge_id:
            await self._raise_if_relocated(repository, found)
        await self._record_identity(repository, found)
        if self.is_replaced:
            await self.follow(repository, at_forge)  # raises a more specific error if the original was relocated
            raise replaced_error(repository)
        return None

    async def _record_identity(self, repository: StoredRepository, found: ForgeLocation) -> None:
        """Record the ids that the provider has reported, and update `is_replaced`, unless nothing has changed."""
        is_same = found.id == repository.forge_id and repository.standing == RepositoryStanding.SAME
        knows_organizations = self._replica.command_version >= versions.ORGANIZATIONS_SINCE
        organization_id = found.organization_id if knows_organizations else None  # None keeps the stored id
        is_current = is_same and organization_id in {None, repository.organization_id}
        # `repository` may have been read before `is_replaced` or `_is_doubted` was set, so check those too.
        if not is_current or self.is_replaced or self._is_doubted:
            command = IdentifyRepository(
                repository_id=repository.id, fence=repository.fence, forge_id=found.id, organization_id=organization_id
            )
            outcome = await self._replica.propose(command)  # the state machine compares the id with the recorded one
            self.is_replaced = outcome.value["standing"] != RepositoryStanding.SAME
            self._is_doubted = False

    async def follow(self, repository: StoredRepository, at_forge: ForgeRepository) -> None:
        """Look for a repository by its id, because its address no longer leads to it. Return unless it was relocated.

        Raises PistageError `stale_fence` after recording a rename, and `conflict` after recording a transfer.
        """
        try:
            found = await at_forge.fetch_location(repository.forge_id)
        except PistageError as problem:
            log.debug("repository=%s cannot be found by its id: %s", repository.name, problem)
            return
        if found.id == repository.forge_id:
            await self._raise_if_relocated(repository, found)

    async def _raise_if_relocated(self, repository: StoredRepository, found: ForgeLocation) -> None:
        """If the repository was renamed or transferred, record its new path and raise as `follow` describes."""
        if found.path.lower() in {"", repository.settings.path.lower()}:
            return
        if found.is_marked_for_deletion and has_same_owner(found.path, repository.settings.path):
            return  # GitLab renames such a project to NAME-deletion_scheduled-ID
        path = checked_path(found.path, ForgeKind.GITLAB)  # GitLab has the most permissive rules for paths
        # Until all masters can record a rename, requests follow the provider's redirects.
        can_record_rename = self._replica.command_version >= versions.RENAMES_SINCE
        if can_record_rename:
            await self._replica.propose(
                IdentifyRepository(repository_id=repository.id, fence=repository.fence, forge_id=found.id, path=path)
            )
        if not has_same_owner(path, repository.settings.path):
            self.is_replaced = True
            raise _transferred_error(repository, path)
        if can_record_rename:
            log.info("repository=%s was renamed to %s at its Git provider", repository.name, path)
            raise PistageError(Code.STALE_FENCE, "the repository was renamed just now")

    async def doubt(self, repository: StoredRepository) -> None:
        """Record that the repository may have been replaced by a different one with the same address.

        Call this when refs have moved, but neither the Git provider's API nor a signed webhook delivery has confirmed
        the repository's id. The command expresses that with an empty `forge_id`.
        """
        self._is_doubted = True
        await self._replica.propose(
            IdentifyRepository(repository_id=repository.id, fence=repository.fence, forge_id="")
        )

    async def hear(
        self,
        repository_id: str,
        at_forge: ForgeRepository,
        *,
        pages: int = 1,
        beside: Sequence[Push] = (),
        merge_pages: int = 1,
        completes_run: str = "",
    ) -> None:
        """Record the pushes on the first `pages` pages of the Git provider's history, and the extra pushes in `beside`.

        If the request fails, no error is raised, and the pushers remain unknown. `merge_pages` and `completes_run` are
        ignored, and remain only for callers written against earlier releases. `hear_merges` records merges.
        """
        reported = [*beside, *await _pushes_or_nothing(at_forge.fetch_pushes(pages))]
        new = tuple(push for push in dict.fromkeys(reported) if push not in self._last_reported_pushes)
        if new:
            await self._replica.propose(NotePushes(repository_id=repository_id, pushes=new))
        self._last_reported_pushes = frozenset(reported)

    async def hear_merges(self, repository_id: str, at_forge: ForgeRepository, commits: Sequence[str]) -> None:
        """Ask the Git provider for each commit's pull request, and record who opened and who merged it."""
        for start in range(0, len(commits), _COMMITS_AT_ONCE):
            batch = commits[start : start + _COMMITS_AT_ONCE]
            answers = await asyncio.gather(*(_pushes_or_nothing(at_forge.fetch_merges_of(commit)) for commit in batch))
            reported = tuple(push for answer in answers for push in answer)
            if reported:
                await self._replica.propose(NotePushes(repository_id=repository_id, pushes=reported))

    async def note_moves(self, repository_id: str, moves: Sequence[RefSpan], default_branch: str) -> None:
        """Record moves of branches for which no push was known, before their runs are created.

        Each such branch is unconfirmed unless, or until, the provider's history explains the move. This is only
        for a cluster with masters of 0.5.0, which cannot record which branches the provider protects.
        """
        if moves and self._replica.command_version == versions.ENVIRONMENT_RULES_SINCE:
            command = NoteMoves(repository_id=repository_id, moves=tuple(moves), default_branch=default_branch)
            await self._replica.propose(command)

    async def catch_up(self, repository_id: str, at_forge: ForgeRepository) -> bool:
        """Read the provider's history again, further back if a move is unconfirmed.

        Return whether to repeat this soon, because tasks may be waiting for that move.
        """
        async with self._replica.reader.single() as snapshot:
            unconfirmed_at = await suspension_queries.last_unconfirmed_at(snapshot, repository_id)
        # Two periods start with an unconfirmed move. Its push is looked for during `_LAG_MAX_MS`, but tasks wait for it
        # only during `MOVE_WAIT_MS`, and then fail. Without such a move, `unconfirmed_at` is 0, so both are over.
        self.expects_pushes = self._replica.now_ms() < unconfirmed_at + _LAG_MAX_MS
        is_awaited = self._replica.now_ms() < unconfirmed_at + MOVE_WAIT_MS
        await self.hear(repository_id, at_forge, pages=_PAGES_MAX if is_awaited else 1)
        return is_awaited


async def ask_who_pushed(replica: Replica, remotes: Remotes, run_id: str, task: str) -> None:
    """Ask the Git provider which users caused a run, for example by pushing, and record the answer.

    This is done before `task` is approved. Providers report pushes with a delay, so the query is repeated for as long
    as the information may still arrive, which is until `causes.awaited_until`. Nothing is asked while some master is
    too old to record pushes.
    """
    tracker = PushTracker(replica)
    is_repeat = False
    while replica.command_version >= versions.PUSHES_SINCE:
        async with replica.reader.snapshot() as snapshot:
            causes = await approval_queries.causes_of_waiting(snapshot, run_id, task)
            if causes is None:  # the task does not wait for approval, or only for that of a fork's commit
                return
            repository = await repository_queries.with_id(snapshot, causes.repository_id)
            # The commits that these pushes added, except those already known to come from a merged pull request.
            commits = [
                commit
                for span in causes.spans  # each is a ref's move by one or more pushes
                for commit in await repository_queries.without_author(snapshot, causes.repository_id, span)
            ]
        if repository is None or (is_repeat and replica.now_ms() >= causes.awaited_until):
            return
        await asyncio.sleep(_ASK_AGAIN_S if is_repeat else 0)
        if is_repeat:
            commits = commits[:_COMMITS_AT_ONCE]  # repeating them all would use up the rate limit
            pages = 1
        else:  # the first round reads further back if some of the run's pushes are unknown
            pages = 1 if causes.is_traced else _PAGES_MAX
        await _fetch_pushes_briefly(tracker, remotes, repository, commits, pages=pages)
        is_repeat = True


def replaced_error(repository: StoredRepository) -> PistageError:
    """Return the error for a repository whose address at the Git provider now holds a different repository."""
    message = (
        f"another repository is at this address: {repository.name} had the id {repository.forge_id} at its Git provider"
    )
    hint = "use pistage repo add FORGE/PATH --move to give its new path, or to accept the other one as a new repository"
    return PistageError(Code.CONFLICT, message, hint=hint)


async def _fetch_pushes_briefly(
    tracker: PushTracker, remotes: Remotes, repository: StoredRepository, commits: Sequence[str], *, pages: int
) -> None:
    """Record the provider's latest pushes, and who merged `commits`. Give up silently on an error or a timeout."""
    with suppress(TimeoutError, PistageError):
        async with asyncio.timeout(_APPROVAL_REQUEST_S):
            at_forge = await remotes.at_forge(repository)
            if at_forge is None:
                return
            identity_error = await tracker.identify(repository, at_forge)
            if identity_error is None:
                await tracker.hear(repository.id, at_forge, pages=pages)
                await tracker.hear_merges(repository.id, at_forge, commits)


def _transferred_error(repository: StoredRepository, path: str) -> PistageError:
    command = f"pistage repo add {repository.settings.forge}/{path} --name {repository.name}"
    hint = f"if the new owner may have its secrets, an admin accepts the transfer with `{command}`"
    return PistageError(Code.CONFLICT, f"{repository.name} has another owner at its Git provider", hint=hint)


async def _pushes_or_nothing(request: Awaitable[Sequence[Push]]) -> Sequence[Push]:
    try:
        return await request
    except PistageError as problem:
        log.debug("the history of a repository cannot be read: %s", problem)
        return ()
