"""The leader's view of each follower's log, and flow control for replicating to it (Progress in etcd)."""

from __future__ import annotations

from collections import deque
from enum import StrEnum


class FeedMode(StrEnum):
    """How the leader replicates its log to a follower.

    `probe` sends one append at a time until the logs match. `stream` pipelines many appends. `snapshot` sends none
    while the follower fetches a snapshot.
    """

    PROBE = "probe"
    STREAM = "stream"
    SNAPSHOT = "snapshot"


class FollowerProgress:
    """The leader's replication state for one follower.

    `match` is the highest index that the follower has acknowledged as durable in this term. `next` is the next index to
    send, and is always above `match`.
    """

    __slots__ = (
        "_in_flight",
        "differs",
        "feed",
        "heard_tick",
        "in_flight_bytes",
        "is_paused",
        "match",
        "next",
        "offered_tick",
        "round",
        "same_at",
    )

    def __init__(self, next_index: int, tick: int) -> None:
        self.feed = FeedMode.PROBE
        self.match = 0
        self.next = next_index
        self.is_paused = False  # whether a probe is in flight
        self._in_flight: deque[tuple[int, int]] = deque()  # (last index, bytes) of each in-flight append
        self.in_flight_bytes = 0
        self.heard_tick = tick  # when the follower last responded
        self.offered_tick = 0  # when it was last asked to fetch a snapshot
        self.same_at = 0  # the highest index at which the follower reported a matching state
        self.differs = False  # whether it reported a differing state
        self.round = 0  # the latest ReadIndex round that it has acknowledged

    def has_room(self, appends_max: int, bytes_max: int) -> bool:
        """Return whether the leader may send this follower more log entries now.

        To avoid overloading a slow follower, `appends_max` and `bytes_max` limit the unacknowledged messages and their
        total size.
        """
        match self.feed:
            case FeedMode.PROBE:
                return not self.is_paused
            case FeedMode.STREAM:
                return len(self._in_flight) < appends_max and self.in_flight_bytes < bytes_max
            case FeedMode.SNAPSHOT:
                return False

    def sent(self, last_index: int, size: int) -> None:
        """Record for flow control that the leader has sent log entries to this follower.

        The entries end at `last_index` and total `size` bytes. They count against the limit on unacknowledged data
        until the follower acknowledges them.
        """
        if self.feed is FeedMode.STREAM:
            self.next = last_index + 1
            self._in_flight.append((last_index, size))
            self.in_flight_bytes += size
        else:
            self.is_paused = True

    def acknowledged(self, index: int, first_index: int) -> None:
        """Record that the follower has acknowledged the leader's log up to `index`, so that more can be sent.

        `first_index` is the index of the oldest entry in the leader's log. If the follower needs no older entry, the
        leader resumes sending entries without waiting for each acknowledgment.
        """
        self.is_paused = False
        self.match = max(self.match, index)
        self.next = max(self.next, self.match + 1)
        while self._in_flight:
            last_index, size = self._in_flight[0]
            if last_index > index:  # the oldest append is not fully acknowledged yet
                break
            self._in_flight.popleft()
            self.in_flight_bytes -= size
        if self.feed is not FeedMode.STREAM and self.match + 1 >= first_index:
            self.feed = FeedMode.STREAM
            self.next = self.match + 1

    def probe_from(self, index: int) -> None:
        """Restart replication to this follower at `index` after it reported a log mismatch, sending one message at a
        time until the logs match.

        Entries that the follower has already acknowledged are never resent.
        """
        self.feed = FeedMode.PROBE
        self.is_paused = False
        self._forget_in_flight()
        self.next = max(self.match + 1, index)

    def wait_for_snapshot(self, tick: int) -> None:
        """Stop sending log entries to this follower while it fetches a snapshot."""
        self.feed = FeedMode.SNAPSHOT
        self._forget_in_flight()
        self.offered_tick = tick

    def _forget_in_flight(self) -> None:
        self._in_flight.clear()
        self.in_flight_bytes = 0
