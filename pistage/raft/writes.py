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
        """Record that a disk write was requested, and return its sequence number.

        Once it completes, the Raft log is durable up to `last_index`.
        """
        self.last_seq += 1
        self._in_flight.append(_Write(self.last_seq, last_index, tick))
        return self.last_seq

    def truncate_from(self, index: int) -> None:
        """Stop counting the log entries from `index` on as durable, because they were removed from the log.

        Pending disk writes of those entries are disregarded too. Otherwise their completion would make new entries at
        the same indexes appear durable (the ABA problem, as described in etcd).
        """
        self.stable_index = min(self.stable_index, index - 1)
        for write in self._in_flight:
            write.last_index = min(write.last_index, index - 1)

    def settle(self, seq: int, *, is_of_this_term: bool) -> None:
        """Record that the disk write number `seq` and all earlier ones have completed, and advance the last durable log
        index (`stable_index`).

        If the write was requested in an earlier Raft term (`is_of_this_term` is false), the index is not advanced. A
        newer write follows, which will advance it.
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
