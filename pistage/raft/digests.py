"""Detects state corruption by comparing hashes (digests) of the Raft nodes' states at the same log index.

If two digests differ, the majority is right. Each follower reports the index up to which its state matched the
leader's, and whether the two states ever differed. The leader in turn reports the index up to which a majority shares
the leader's state.

A follower whose state differs below the leader's reported index is corrupt, and stops. A leader stops if so many
followers differ that no majority can share the leader's state.

If no majority decides within an election timeout, for example because a third node is down, the differing follower
stops. That is safer than letting two nodes give conflicting responses.

Corruption therefore stops one node, not the cluster.
"""

from __future__ import annotations

from collections.abc import Sequence


class Digests:
    """Detects state corruption by comparing a follower's state hash (digest) with the leader's.

    Only digests at the same log index can be compared. The leader's digests arrive in heartbeats.

    Under steady load, the follower has never reached the index in the latest heartbeat. The follower therefore stores
    one of the leader's digests until it reaches that digest's index, and ignores later digests meanwhile.

    The follower can also be ahead of the leader, so the follower retains its own most recent digests. `kept` is the
    number of digests to retain.
    """

    __slots__ = ("_kept", "_ours", "_shown", "differs_at", "differs_tick", "same_at")

    def __init__(self, kept: int) -> None:
        self.same_at = 0  # the highest index at which our state matched this leader's
        self.differs_at: int | None = None  # the first index at which it was found to differ
        self.differs_tick = 0  # the tick at which the difference was found
        self._kept = kept
        self._ours: dict[int, bytes] = {}  # our digests by log index, oldest first
        self._shown: tuple[int, bytes] | None = None  # the leader's index and digest that await comparison

    def restart_at(self, index: int, digest: bytes) -> None:
        """Discard the recorded state digests after a snapshot has replaced this node's state.

        Comparisons with other nodes resume from the snapshot's `index` and `digest`.
        """
        self._ours = {index: digest}
        self.differs_at = None

    def at(self, index: int) -> bytes:
        """Return the hash that this node's state had at the log index `index`, for comparison with other nodes.

        Return b"" if no hash was recorded for that index, or if the hash has been discarded.
        """
        return self._ours.get(index, b"")

    def applied(self, index: int, digests: Sequence[bytes], tick: int) -> None:
        """Record the hashes of this node's state after applying log entries, for comparison with the leader's.

        `digests` has one hash per newly applied entry, and the last hash belongs to the entry at `index`.
        """
        first = index + 1 - len(digests)
        self._ours.update(zip(range(first, index + 1), digests, strict=True))
        self._compare(tick)
        while len(self._ours) > self._kept:
            del self._ours[next(iter(self._ours))]

    def shown(self, index: int, digest: bytes, applied: int, tick: int) -> None:
        """Check for corruption by comparing this follower's state hash with the hash that the leader sent.

        `digest` is the leader's hash at the log index `index`, and `applied` is the last index that the follower has
        applied. If the follower has not reached `index` yet, the leader's hash is stored and compared later.
        """
        if digest and not self._awaits_index_after(applied):  # b"" means that the leader has no digest
            self._shown = index, digest
        self._compare(tick)

    def leader_changed(self) -> None:
        """Discard the results of comparing this node's state digests with the previous leader's.

        The comparison starts again with the new leader.
        """
        self.differs_at = None
        self._shown = None
        self.same_at = 0

    def _awaits_index_after(self, applied: int) -> bool:
        """Return whether a digest of the leader is stored for an index that this follower has yet to apply."""
        if self._shown is None:
            return False
        shown_index, _ = self._shown
        return shown_index > applied

    def _compare(self, tick: int) -> None:
        """Compare the leader's stored digest with ours, if we have one for the same index."""
        if self._shown is None:
            return
        index, theirs = self._shown
        ours = self.at(index)
        if not ours:
            return
        self._shown = None
        if ours == theirs:
            self.same_at = max(self.same_at, index)
        elif self.differs_at is None:
            self.differs_at = index
            self.differs_tick = tick
