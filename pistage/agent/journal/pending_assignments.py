"""Tracks newly assigned attempts until they are saved in the agent's write-ahead log (the journal).

The agent keeps handling the master's messages during the write, because the disk may be slow. A cancellation that
arrives meanwhile is stored, and applied once the attempt has started. The module also remembers recently finished
attempts, to recognize duplicate assignments.
"""

from __future__ import annotations

from collections.abc import Iterator

from pistage.agent.journal.entries import Journal, JournalEntry
from pistage.value import Mutable
from pistage.wire import Assign, Cancel, Evict

_SETTLED_MAX = 4096


class PendingAssignment(Mutable, kw_only=False):
    """An attempt that was assigned to this agent, but cannot start until it has been written to the write-ahead log."""

    assign: Assign
    #: The first stop request, which is applied once the attempt has started.
    stop: Cancel | Evict | None = None
    #: The masters have discarded the attempt, so it must not start.
    is_abandoned: bool = False


class PendingAssignments:
    """The assignments that are not in the journal yet, keyed by attempt id, oldest first."""

    def __init__(self) -> None:
        self._pending: dict[str, PendingAssignment] = {}
        self._settled: dict[str, None] = {}  # an ordered set: the ids of recently finished attempts, oldest first

    def __len__(self) -> int:
        return len(self._pending)

    def __iter__(self) -> Iterator[PendingAssignment]:
        return iter(list(self._pending.values()))

    def knows(self, attempt_id: str) -> bool:
        """Return whether this attempt is waiting to start or has recently finished on this agent.

        Another assignment of it is then a duplicate.
        """
        return attempt_id in self._pending or attempt_id in self._settled

    def add(self, assign: Assign) -> PendingAssignment:
        """Track a newly assigned attempt until the assignment is saved in the write-ahead log.

        Return a record of the assignment. The caller passes that record to `begin`, which saves the assignment.
        """
        pending = self._pending[assign.attempt_id] = PendingAssignment(assign)
        return pending

    async def begin(self, pending: PendingAssignment, journal: Journal) -> JournalEntry:
        """Write a newly assigned attempt to the agent's write-ahead log, and return its entry there.

        Raises JournalError on failure.

        In either case, the assignment is no longer pending.
        """
        try:
            return await journal.begin(pending.assign)
        finally:
            self.discard(pending)

    def discard(self, pending: PendingAssignment) -> None:
        del self._pending[pending.assign.attempt_id]

    def stop(self, message: Cancel | Evict) -> None:
        """Remember a request to cancel or evict a pending attempt. It is applied when the attempt starts.

        Does nothing if the attempt is not pending.
        """
        if (pending := self._pending.get(message.attempt_id)) is not None and pending.stop is None:
            pending.stop = message

    def abandon(self, attempt_id: str) -> None:
        """Prevent a pending attempt from ever starting, because the masters have discarded it.

        Does nothing if the attempt is not pending.
        """
        if (pending := self._pending.get(attempt_id)) is not None:
            pending.is_abandoned = True

    def settle(self, attempt_id: str) -> None:
        """Record that the attempt has finished here, so that a delayed duplicate assignment does not start it again."""
        self._settled[attempt_id] = None
        if len(self._settled) > _SETTLED_MAX:
            del self._settled[next(iter(self._settled))]
