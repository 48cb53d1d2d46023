"""The actions that a Raft node returns, such as writing to disk or sending a message.

The node performs no I/O itself, so the code that runs it (the driver) must execute them, in order.
"""

from __future__ import annotations

from enum import StrEnum

from pistage.raft.log import Base
from pistage.raft.messages import Entry, Message
from pistage.value import Frozen


class HardState(Frozen):
    """The state that a node must persist (figure 2 of the Raft paper): its current term and its vote in that term."""

    term: int = 0
    vote: str | None = None


class Persist(Frozen):
    """A Raft node's request to write changes of its log, term and vote to disk.

    The code that drives the node must write each request atomically, after all earlier requests. Several requests may
    share a transaction and a sync. After the sync, that code must pass the event `Durable(seq, term, last_index)` to
    the node.

    Apply the fields in the following order. First, `install` empties the log and makes a fetched snapshot the current
    state. Second, `base` drops the entries up to the given position. Third, `truncate_from` drops the entries from the
    given index on. Finally, `entries` are appended.
    """

    seq: int
    term: int
    last_index: int  # the log's last index after this write
    hard_state: HardState | None = None
    install: Base | None = None
    base: Base | None = None
    truncate_from: int | None = None
    entries: tuple[Entry, ...] = ()


class Send(Frozen):
    """A Raft node's request to send a message to another node.

    If `after_seq` is set, the message must wait until the disk write (`Persist`) with that number is durable. Otherwise
    it is sent at once. It may be lost, but must not be altered.
    """

    message: Message
    after_seq: int | None = None


class Apply(Frozen):
    """The Raft node's request to apply log entries to the state machine.

    The entries are committed and on this node's disk.

    The code that runs the node must apply all of them in order, whatever their kind, and then report `Applied`.
    """

    entries: tuple[Entry, ...]


class ReadReady(Frozen):
    """A Raft node's response to a linearizable read.

    The request that `token` identifies may be served once the log has been applied up to `index`, and not before.
    """

    token: int
    index: int


class Refusal(StrEnum):
    """The reason why a Raft node rejected a request.

    The request had no effect. Retrying may succeed, except after `UNKNOWN`.
    """

    NOT_LEADER = "not_leader"
    OVERLOADED = "overloaded"  # too many uncommitted entries or pending reads
    TRANSFERRING = "transferring"  # a leadership transfer is in progress
    NOT_READY = "not_ready"  # no entry of the current term is committed yet
    BUSY = "busy"  # another membership change is not committed yet
    BEHIND = "behind"  # a learner must catch up before it is promoted
    NO_MAJORITY = "no_majority"  # too few voters of the new membership have responded recently
    UNKNOWN = "unknown"  # no such member, or the change does not apply to it; a retry will not help
    TIMED_OUT = "timed_out"  # the leader did not respond to a forwarded read


class Reply(Frozen):
    """A Raft node's immediate acceptance or rejection of a request, such as a proposal of new log entries.

    `token` is the id that the caller gave the request. If the request was accepted, `index` and `term` locate the first
    log entry that it created, and the request completes when that entry is applied. If an entry from another term is
    applied at `index` instead, the request was lost and had no effect.
    """

    token: int
    index: int = 0
    term: int = 0
    refusal: Refusal | None = None
    leader: str | None = None  # the leader to retry with, if known


class InstallSnap(Frozen):
    """A Raft node's request to the code that drives it to download a snapshot from the node `source`.

    The snapshot must cover the log at least up to `index`. The driving code reports the outcome with the event
    `SnapInstalled` or `SnapFailed`.

    If the leader changes, a new request can arrive during a download. The new request then replaces the earlier
    request.
    """

    source: str
    index: int


class RoleName(StrEnum):
    """A node's Raft role in the current term. A learner is a follower that is not a voter."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre_candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class RoleChanged(Frozen):
    """A notification that the node's role, term or known leader has changed."""

    role: RoleName
    term: int
    leader: str | None


class Fatal(Frozen):
    """The Raft node's request to stop the process and report `reason`, because continuing could violate Raft's safety
    guarantees.

    The node ignores all further events.
    """

    reason: str
    is_state_damaged: bool = False  # this node's state is corrupt and must not be used after a restart


Action = Persist | Send | Apply | ReadReady | Reply | InstallSnap | RoleChanged | Fatal
