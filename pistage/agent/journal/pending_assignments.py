"""Assignments that are being written to the journal, and the ids of recent attempts that are over.

The disk may be slow, and the session does not wait for it: a cancellation that comes in the meantime is kept until the
attempt has begun.
"""

from __future__ import annotations

from collections.abc import Iterator

from pistage.agent.journal.entries import Journal, JournalEntry
from pistage.value import Mutable
from pistage.wire import Assign, Cancel, Evict

_SETTLED_MAX = 4096


class PendingAssignment(Mutable, kw_only=False):
    """An assignment that is being written to the journal."""

    assign: Assign
    #: The first order to stop it, to be carried out once it has begun.
    stop: Cancel | Evict | None = None
    #: The masters have given it up: it is not to begin.
    is_abandoned: bool = False


class PendingAssignments:
    """Pending assignments by attempt, the oldest first."""

    def __init__(self) -> None:
        self._pending: dict[str, PendingAssignment] = {}
        self._settled: dict[str, None] = {}

    def __len__(self) -> int:
        return len(self._pending)

    def __iter__(self) -> Iterator[PendingAssignment]:
        return iter(list(self._pending.values()))

    def knows(self, attempt_id: str) -> bool:
        """Whether a new assignment of this attempt is a repeat, because it is pending or already over here."""
        return attempt_id in self._pending or attempt_id in self._settled

    def add(self, assign: Assign) -> PendingAssignment:
        """Add an assignment; `begin` records it."""
        pending = self._pending[assign.attempt_id] = PendingAssignment(assign)
        return pending

    async def begin(self, pending: PendingAssignment, journal: Journal) -> JournalEntry:
        """Write it to the journal, after which it is no longer pending; JournalError if that fails."""
        try:
            return await journal.begin(pending.assign)
        finally:
            self.discard(pending)

    def discard(self, pending: PendingAssignment) -> None:
        del self._pending[pending.assign.attempt_id]

    def stop(self, message: Cancel | Evict) -> None:
        """Keep an order to stop a pending attempt; does nothing if it is not pending."""
        if (pending := self._pending.get(message.attempt_id)) is not None and pending.stop is None:
            pending.stop = message

    def abandon(self, attempt_id: str) -> None:
        """Give up a pending attempt; does nothing if it is not pending."""
        if (pending := self._pending.get(attempt_id)) is not None:
            pending.is_abandoned = True

    def settle(self, attempt_id: str) -> None:
        """Remember that the attempt is over here, so that a late repeat of its assignment does not begin it again."""
        self._settled[attempt_id] = None
        if len(self._settled) > _SETTLED_MAX:
            del self._settled[next(iter(self._settled))]
