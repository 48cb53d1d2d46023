"""Tracks in-flight disk writes, and how much of the Raft log is durable."""

from __future__ import annotations

from collections import deque

from pistage.value import Mutable


class _Write(Mutable, kw_only=False):
    seq: int
    last_index: int  # the last index of the current log that this write makes durable
    tick: int


class Writes:
    """Tracks the disk writes that a Raft node has requested and that are not yet confirmed.

    They become durable in the order of their sequence numbers (`seq`).

    `stable_index` is the last log index that is durable.
    """

    __slots__ = ("_in_flight", "is_disk_full", "last_seq", "stable_index")

    def __init__(self, stable_index: int) -> None:
        self.stable_index = stable_index
        self.last_seq = 0
        self.is_disk_full = False
        self._in_flight: deque[_Write] = deque()

    @property
    def newest_in_flight(self) -> int | None:
        """Return the sequence number of the latest disk write that has not completed yet, or None if all have.

        A message that depends on durable state, such as a vote, must not be sent until this write completes.
        """
        return self._in_flight[-1].seq if self._in_flight else None

    def issue(self, last_index: int, tick: int) -> int:
        """Record that the Raft node has requested a disk write, and return the write's sequence number.

        `last_index` is the log index up to which the log will be on disk once the write completes.
        """
        self.last_seq += 1
        self._in_flight.append(_Write(self.last_seq, last_index, tick))
        return self.last_seq

    def truncate_from(self, index: int) -> None:
        """Stop counting the log entries from `index` on as stored on disk, because the log was truncated there.

        Disk writes that are still pending no longer count for those indexes either. Otherwise, when such a write
        completed, new entries at the same indexes would wrongly appear to be on disk. etcd calls this the ABA problem.
        """
        self.stable_index = min(self.stable_index, index - 1)
        for write in self._in_flight:
            write.last_index = min(write.last_index, index - 1)

    def settle(self, seq: int, *, is_of_this_term: bool) -> None:
        """Record that the disk writes up to sequence number `seq` have completed, so their log entries are durable.

        This advances `stable_index`, the last log index that is on disk. If `is_of_this_term` is false, the write was
        requested in an earlier Raft term, and `stable_index` stays unchanged until a newer write completes.
        """
        self.is_disk_full = False
        while self._in_flight and self._in_flight[0].seq <= seq:
            write = self._in_flight.popleft()
            if is_of_this_term:
                self.stable_index = max(self.stable_index, write.last_index)

    def is_stalled(self, tick: int, ticks_max: int) -> bool:
        """Return whether the disk appears to hang: the oldest pending write has been waiting for more than `ticks_max`
        ticks of the Raft clock.
        """
        return bool(self._in_flight) and tick - self._in_flight[0].tick > ticks_max
