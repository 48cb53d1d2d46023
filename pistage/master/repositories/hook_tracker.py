"""Decides whether a repository's webhook works.

The leader learns of a push in two ways: the Git provider sends a webhook request (a "delivery"), or the leader lists
the repository's refs (a "poll"). If a poll finds a push that no delivery has announced, the webhook has missed it.
"""

from __future__ import annotations

import logging

from pistage.core.commands import NoteWebhook, versions
from pistage.core.machine.repositories.rows import StoredRepository
from pistage.core.repositories.hook_states import hook_state_of
from pistage.core.repositories.settings import HookState
from pistage.master.consensus.replica import Replica

log = logging.getLogger(__name__)

#: The refs that a poll found at new commits, each with that commit.
FoundPushes = frozenset[tuple[str, str]]


class HookTracker:
    """Notices the pushes of one repository that no delivery has announced. Used on the leader.

    Not every delivery names its ref. After a delivery, every push that a poll finds therefore counts as announced,
    until `expect_nothing` is called.
    """

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._is_announced = False
        # The pushes of the latest poll that found any. If a pushed commit cannot be read, every later poll finds the
        # same push again. Remembering it keeps it from being reported as missed more than once.
        self._reviewed: FoundPushes = frozenset()

    def note_delivery(self) -> None:
        """Treat the pushes that the next polls find as announced."""
        self._is_announced = True

    def expect_nothing(self) -> None:
        """Treat further pushes as unannounced, because the polls for all deliveries have succeeded."""
        self._is_announced = False

    async def doubt_if_restored(self, repository: StoredRepository) -> None:
        """Mark a webhook as unconfirmed after a restore, because its secret may have changed since the backup."""
        if repository.is_restored:
            await note_hook_state(self._replica, repository, HookState.UNCONFIRMED)

    async def review(self, repository: StoredRepository, found: FoundPushes) -> None:
        """Record that the webhook has missed a push, if one of those that a poll has `found` is new and unannounced."""
        new = found - self._reviewed
        if found:
            self._reviewed = found
        if not new or self._is_announced or repository.is_restored:
            return
        if await note_hook_state(self._replica, repository, HookState.MISSED):
            log.warning("repository=%s is polled, because no webhook delivery announced a push", repository.name)
            # A delivery may have arrived while MISSED was being recorded. Its handler then still saw the state
            # CONFIRMED and changed nothing, so restore CONFIRMED here.
            if self._is_announced:
                await self._replica.propose(_command_for(repository, HookState.CONFIRMED))


async def note_hook_state(replica: Replica, repository: StoredRepository, state: HookState) -> bool:
    """Record the state of a repository's webhook, and return whether that was both necessary and possible."""
    # None means that the repository is meant to be polled, and DUE that its webhook has yet to be created again.
    if hook_state_of(repository.settings) in {None, state, HookState.DUE}:
        return False
    if replica.command_version < versions.RECONNECTS_SINCE:
        return False
    await replica.propose(_command_for(repository, state))
    return True


def _command_for(repository: StoredRepository, state: HookState) -> NoteWebhook:
    forge = repository.settings.forge
    return NoteWebhook(project=repository.project, forge=forge, repository_id=repository.id, state=state)
