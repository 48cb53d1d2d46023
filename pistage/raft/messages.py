"""The messages that Raft nodes exchange, and the log entries that they carry.

Every message has its sender, its receiver and the sender's term. This is the only way in which a node learns of a newer
term.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum
from typing import Final, get_args

from pistage.value import Frozen

_ENTRY_BYTES: Final = 128


class EntryKind(StrEnum):
    """The type of a Raft log entry: an application command, a new leader's no-op, or a membership change (`config`).

    The Raft node interprets only the payloads of membership changes.
    """

    NORMAL = "normal"
    NOOP = "noop"  # the first entry of each term (§8: a leader must commit one to learn the commit index)
    CONFIG = "config"  # a new membership, in effect as soon as it is appended (§4.1 of the dissertation)


class Entry(Frozen):
    """A Raft log entry. Two entries with the same index and term are identical (§5.3)."""

    index: int
    term: int
    kind: EntryKind = EntryKind.NORMAL
    payload: bytes = b""


def weight_of(payloads: Iterable[bytes]) -> int:
    """Estimate how many bytes of memory the Raft log entries with the given `payloads` would take.

    The estimate includes a fixed overhead per entry.
    """
    return sum(len(payload) + _ENTRY_BYTES for payload in payloads)


class _Message(Frozen):
    src: str
    dst: str
    term: int  # the sender's term at the time of sending


class PreVote(_Message):
    """Asks whether the receiver would vote for the sender in `term + 1` (§9.6 of the dissertation).

    No node enters that term because of this request.
    """

    last_index: int
    last_term: int


class PreVoteResp(_Message):
    """A Raft node's response to a would-be candidate that asked whether it could get the node's vote (`PreVote`).

    `for_term` is the term that the candidate asked about. It lets the candidate recognize an outdated response.
    """

    for_term: int
    is_granted: bool


class Vote(_Message):
    """A candidate's RequestVote message (§5.2).

    `is_transfer` means that the leader is handing over leadership to this candidate. Voters then respond even if they
    have recently heard from the leader.
    """

    last_index: int
    last_term: int
    is_transfer: bool = False


class VoteResp(_Message):
    """A node's response to a request for its vote (`Vote`).

    A granted vote is sent only after it is on disk, so that the node cannot vote twice in one term after a crash.
    """

    is_granted: bool


class Append(_Message):
    """The AppendEntries message, with the entries that follow (`prev_index`, `prev_term`) (§5.3).

    A message without entries serves as a probe or as an update of `commit`.
    """

    prev_index: int
    prev_term: int
    entries: tuple[Entry, ...]
    commit: int


class AppendResp(_Message):
    """A follower's acknowledgment that it has the leader's log on disk up to `match_index`.

    The leader relies on it to commit entries, so, like a vote, it must remain true after a crash.
    """

    match_index: int


class AppendReject(_Message):
    """A follower's rejection of an AppendEntries message, because its log does not match at `prev_index`.

    `hint_index` and `hint_term` help the leader find where the two logs match: none of the follower's entries up to
    `hint_index` has a term above `hint_term`.

    A follower also sends this rejection to a deposed leader, to inform that node of the newer term.
    """

    prev_index: int
    hint_index: int
    hint_term: int


class Heartbeat(_Message):
    """The message that the Raft leader sends periodically to show its followers that it is alive.

    `round` numbers the heartbeats with which the leader confirms its leadership before serving reads (ReadIndex).
    `digest` is the hash of the leader's state at the log index `applied`, which followers use to detect corruption.
    """

    commit: int  # never beyond what the receiver has acknowledged
    round: int
    applied: int = 0
    digest: bytes = b""
    same_at: int = 0  # the highest index at which a majority is known to share the leader's state


class HeartbeatResp(_Message):
    """A follower's response to `Heartbeat`.

    It is sent without waiting for pending disk writes, so it confirms the follower's term but not that any entry is
    stored.
    """

    round: int
    applied: int
    is_disk_well: bool
    same_at: int = 0  # the highest index at which the sender's state matched this leader's
    differs: bool = False  # whether its state was ever found to differ from this leader's


class TimeoutNow(_Message):
    """The leader's request to start an election at once, to transfer leadership (§3.10 of the dissertation)."""


class ReadIndex(_Message):
    """A follower's request to the leader for the log index that the follower must apply before it can serve a
    linearizable read.

    `ticket` is a unique id that the response repeats.
    """

    ticket: int


class ReadIndexResp(_Message):
    """The leader's response to a follower's `ReadIndex` request.

    The follower may serve the read once it has applied the log up to `index`. `ticket` is the id from the request.
    """

    ticket: int
    index: int


class SnapOffer(_Message):
    """The leader's request to a lagging follower to fetch a snapshot (§7).

    It is sent when the follower needs entries that the leader has discarded by compaction. The snapshot must cover the
    log at least up to `index`.
    """

    index: int


Message = (
    PreVote
    | PreVoteResp
    | Vote
    | VoteResp
    | Append
    | AppendResp
    | AppendReject
    | Heartbeat
    | HeartbeatResp
    | TimeoutNow
    | ReadIndex
    | ReadIndexResp
    | SnapOffer
)

#: All message types. A codec may use the position in this tuple, so only append new types and never remove one.
MESSAGE_KINDS: Final[tuple[type[Message], ...]] = get_args(Message)
