"""The timeouts and limits of the Raft algorithm. They must be the same on all members of a cluster."""

from __future__ import annotations

from pistage.value import Frozen


class RaftSettings(Frozen):
    """Timeouts and limits of a Raft node, with times in ticks.

    An election starts after one to two times `election_ticks` without a leader.
    """

    heartbeat_ticks: int = 2
    election_ticks: int = 20
    append_bytes_max: int = 1 << 20  # so that one append does not block the connection for long
    append_entries_max: int = 1024
    appends_in_flight_max: int = 64
    # The limit of unacknowledged bytes per follower, which one append may exceed. It is enough to saturate a connection
    # with 100 ms of latency and 80 MB/s.
    in_flight_bytes_max: int = 8 << 20
    uncommitted_bytes_max: int = 64 << 20  # beyond this much memory, proposals are rejected as overload
    reads_waiting_max: int = 10_000
    # Entries that a learner may lack when it is promoted; catching up then takes only seconds.
    promote_lag_max: int = 1024
    # Nodes compare digests of their states at equal log indexes. Each node keeps the digests of this many entries, so a
    # follower can still compare when it is that far ahead of the leader.
    digests_kept: int = 4096

    def __post_init__(self) -> None:
        if not 0 < self.heartbeat_ticks < self.election_ticks:
            raise ValueError("the election timeout must be longer than the heartbeat interval")
