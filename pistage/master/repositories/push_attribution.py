"""Asks a forge what Git does not tell: which repository is at an address, and who moved its refs."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from pistage.core.commands import IdentifyRepository, NotePushes, versions
from pistage.core.machine.repositories.rows import RepositoryStanding, StoredRepository
from pistage.core.repositories.pushes import Push
from pistage.errors import Code, PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.repositories.forges.interface import ForgeRepository
from pistage.master.repositories.remotes import Remotes
from pistage.master.state.queries import approval_queries
from pistage.master.state.queries.repositories import repository_queries

log = logging.getLogger(__name__)

_ASK_S: Final = 10.0  # for the forge, while an approver waits
_ASK_AGAIN_S: Final = 1.0
_PAGES_MAX: Final = 5  # of its history, for pushes that its first page has not told


class ForgeWitness:
    """For one repository, on the leader. What it finds goes into the state."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._noted = frozenset[Push]()  # of the forge's last answer
        self._is_doubted = False
        #: Whether another repository had its address, the last time that the forge told.
        self.is_replaced = False

    async def identify(self, repository: StoredRepository, at_forge: ForgeRepository) -> PistageError | None:
        """Returns why the forge does not tell its id; None if that is the known one. PistageError if it is another."""
        try:
            found = await at_forge.fetch_id()
        except PistageError as problem:
            if self.is_replaced or repository.standing is RepositoryStanding.REPLACED:
                self.is_replaced = True
                raise replaced_error(repository) from None
            return problem
        is_same = (found, RepositoryStanding.SAME) == (repository.forge_id, repository.standing)
        if not is_same or self.is_replaced or self._is_doubted:  # `repository` may be older than those two
            command = IdentifyRepository(repository_id=repository.id, fence=repository.fence, forge_id=found)
            self.is_replaced = (await self._replica.propose(command)).value["standing"] == RepositoryStanding.REPLACED
            self._is_doubted = False
        if self.is_replaced:
            raise replaced_error(repository)
        return None

    async def doubt(self, repository: StoredRepository) -> None:
        """Note that heads move for which neither the forge's id nor a signed delivery vouches."""
        self._is_doubted = True
        await self._replica.propose(
            IdentifyRepository(repository_id=repository.id, fence=repository.fence, forge_id="")
        )

    async def hear(
        self, repository_id: str, at_forge: ForgeRepository, *, pages: int = 1, beside: Sequence[Push] = ()
    ) -> None:
        """Note the latest pushes and merges, `beside` those that are known. What the forge withholds stays unknown."""
        told = list(beside)
        for is_merges in (False, True):
            try:
                told += await (at_forge.fetch_merges() if is_merges else at_forge.fetch_pushes(pages))
            except PistageError as problem:
                log.debug("repository=%s its history cannot be read: %s", repository_id, problem)
        if new := tuple(one for one in dict.fromkeys(told) if one not in self._noted):
            await self._replica.propose(NotePushes(repository_id=repository_id, pushes=new))
        self._noted = frozenset(told)


async def ask_who_pushed(replica: Replica, remotes: Remotes, run_id: str, task: str) -> None:
    """Before a task is approved: hear the forge, again and again while it may still tell who has caused the run."""
    witness, pages = ForgeWitness(replica), 0
    while replica.command_version >= versions.PUSHES_SINCE:
        async with replica.reader.snapshot() as snapshot:
            if (causes := await approval_queries.causes_of_waiting(snapshot, run_id, task)) is None:
                return
            repository = await repository_queries.with_id(snapshot, causes.repository_id)
        if repository is None or (pages and replica.now_ms() >= causes.awaited_until):
            return
        await asyncio.sleep(_ASK_AGAIN_S if pages else 0)
        pages = 1 if pages or causes.is_traced else _PAGES_MAX
        with suppress(TimeoutError, PistageError):
            async with asyncio.timeout(_ASK_S):
                at_forge = await remotes.at_forge(repository)
                if at_forge is not None and await witness.identify(repository, at_forge) is None:
                    await witness.hear(repository.id, at_forge, pages=pages)


def replaced_error(repository: StoredRepository) -> PistageError:
    """The refusal of a repository at the forge that is not the one that was added."""
    message = (
        f"another repository is at this address: {repository.name} had the id {repository.forge_id} at its Git provider"
    )
    hint = "pistage repo add --move names its new path, or takes the other one as a new repository"
    return PistageError(Code.CONFLICT, message, hint=hint)
