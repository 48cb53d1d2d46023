"""The mutable state of a Raft node, including the actions (writes, messages and so on) that it collects while it
processes an event.

The Raft rules that change this state are in the other modules.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import TYPE_CHECKING

from pistage.raft import actions as a
from pistage.raft import messages as m
from pistage.raft.actions import HardState, Refusal, RoleName
from pistage.raft.digests import Digests
from pistage.raft.log import Base, Log
from pistage.raft.messages import Entry
from pistage.raft.progress import FollowerProgress
from pistage.raft.settings import RaftSettings
from pistage.raft.writes import Writes
from pistage.value import Frozen

if TYPE_CHECKING:
    from random import Random


class NodeState:
    """The mutable state of a Raft node. See `Node` for the constructor's arguments.

    The node does no I/O. For each event, its subclass `Node` applies the Raft rules, which queue actions here. It then
    calls `_finish`, and returns those actions to the "driver", the code that executes them.
    """

    def __init__(
        self,
        *,
        node_id: str,
        rng: Random,
        hard_state: HardState | None = None,
        base: Base | None = None,
        entries: Sequence[Entry] = (),
        applied: int = 0,
        digest: bytes = b"",
        settings: RaftSettings | None = None,
    ) -> None:
        self.id = node_id
        self.rng = rng
        self.settings = settings or RaftSettings()
        self.log = Log(base or Base(), entries)
        if not self.log.base.index <= applied <= self.log.last_index:
            span = f"{self.log.base.index}..{self.log.last_index}"
            raise ValueError(f"the state is at {applied}, the log covers {span}: they do not belong together")
        self.term = (hard_state or HardState()).term
        self.vote = (hard_state or HardState()).vote
        self.role = RoleName.FOLLOWER
        self.leader: str | None = None
        #: The commit index is not persisted. Applied entries are known to be committed, and the leader reports the
        #: rest.
        self.commit = applied
        self.applied = applied
        self.applying = applied  # the last index passed to the driver for applying
        self.digests = Digests(self.settings.digests_kept)
        self.digests.restart_at(applied, digest)
        # Tracks the disk writes that the driver has yet to confirm, and the last durable log index (`stable_index`).
        self.writes = Writes(self.log.last_index)
        self.now = 0  # ticks since the start
        # The tick of the last message from a leader. It starts one election timeout in the past: no leader was heard.
        self.heard_tick = -self.settings.election_ticks
        self.election_tick = 0  # the tick at which the election timer expires
        self.votes: set[str] = set()
        self.campaign_seq = 0  # `seq` of the write that persists this node's own vote
        self.is_transfer_campaign = False  # unused
        self.leadership: Leadership | None = None  # leader-only state
        self.forwarded = ForwardedReads()
        self.fetching: str | None = None  # the node from which a snapshot is being fetched
        self._fatal: a.Fatal | None = None
        # The actions of the current event, which `_finish` returns: disk writes, other actions, and the messages that
        # must wait for the disk.
        self._writes_out: list[a.Action] = []
        self._out: list[a.Action] = []
        self._promises: list[m.Message] = []
        # What the previous `write` recorded, and the changes to the log since then.
        self._written = HardState(term=self.term, vote=self.vote)
        self._truncate_from: int | None = None
        self._new_entries: list[Entry] = []
        self._reported_role = a.RoleChanged(role=self.role, term=self.term, leader=self.leader)
        restart_timer(self)

    @property
    def is_voter(self) -> bool:
        return self.id in self.log.config.voters

    @property
    def is_disk_well(self) -> bool:
        """Return whether this node's disk is neither full nor stalled. Elections and leadership require a working
        disk.
        """
        return not self.writes.is_disk_full and not self.writes.is_stalled(self.now, self.settings.election_ticks)

    def send(self, message: m.Message) -> None:
        """Queue a message to another Raft node, to be sent without waiting for pending disk writes.

        For a message that is only valid once this node's state is on disk, such as a vote, use `promise` instead.
        """
        self._out.append(a.Send(message=message))

    def promise(self, message: m.Message) -> None:
        """Queue a Raft message, such as a vote, to be sent only after this node's state is safely on disk.

        The message waits for all disk writes so far, including the writes caused by the current event.
        """
        self._promises.append(message)

    def emit(self, action: a.Action) -> None:
        """Queue an action, such as sending a message, for the code that drives this Raft node to execute.

        `Node.step` returns the queued actions once the current event is processed.
        """
        self._out.append(action)

    def refuse(self, token: int, refusal: Refusal) -> None:
        """Reject the client request that `token` identifies. The reply carries the reason and the current leader."""
        self._out.append(a.Reply(token=token, refusal=refusal, leader=self.leader))

    def append(self, entries: Sequence[Entry]) -> None:
        """Append entries to the in-memory log, and queue them for the next disk write."""
        self.log.append(entries)
        self._new_entries.extend(entries)

    def truncate_from(self, index: int) -> None:
        """Remove entries that conflict with the leader's log (§5.3). They must not be committed."""
        self.log.truncate_from(index)
        self.writes.truncate_from(index)
        self._truncate_from = index

    def write(self, *, install: Base | None = None, base: Base | None = None) -> int:
        """Request one disk write (`Persist`) for all changes to the log, term and vote since the previous one.

        `install` also replaces the log with a fetched snapshot, and `base` drops the entries up to that position.
        Return the write's sequence number.
        """
        hard_state = HardState(term=self.term, vote=self.vote)
        changed = hard_state if hard_state != self._written else None
        seq = self.writes.issue(self.log.last_index, self.now)
        write = a.Persist(
            seq=seq,
            term=self.term,
            last_index=self.log.last_index,
            hard_state=changed,
            install=install,
            base=base,
            truncate_from=self._truncate_from,
            entries=tuple(self._new_entries),
        )
        self._writes_out.append(write)
        self._written = hard_state
        self._truncate_from = None
        self._new_entries.clear()
        return seq

    def commit_to(self, index: int) -> None:
        """Advance the commit index to `index`.

        If this node's log ends before `index`, its disk must have lost entries, so halt the node instead.
        """
        if index > self.log.last_index:
            self.halt(f"committed through {index}, but this log ends at {self.log.last_index}: its disk lost entries")
        elif index > self.commit:
            self.commit = index

    def become_follower(self, term: int, leader: str | None) -> None:
        """Become a follower in `term`. A leader that steps down abandons its pending reads and transfer (§5.1)."""
        if term > self.term:
            self.term = term
            self.vote = None
        leadership = self.leadership
        leader_before = self.leader
        self.leadership = None
        self.leader = leader
        self.role = RoleName.FOLLOWER
        if leadership is not None:
            reject_pending_reads(self, leadership.reads)
        if leader_before != leader:
            leader_changed(self)
            self.digests.leader_changed()
            self.fetching = None  # the old leader's snapshot may not match the next leader's log
        restart_timer(self)

    def halt(self, reason: str, *, is_state_damaged: bool = False) -> None:
        """Stop the Raft node permanently with a `Fatal` action.

        Any other actions produced by the current event are discarded. `is_state_damaged` tells the driver that this
        node's state is corrupt, and must not be used after a restart.
        """
        self._fatal = self._fatal or a.Fatal(reason=reason, is_state_damaged=is_state_damaged)

    def _finish(self) -> list[a.Action]:
        """Finish processing a Raft event, and return the resulting actions in the order in which to execute them.

        The disk write comes first. Next are the messages to send, then the log entries to apply, and finally any change
        of role.
        """
        if self._fatal is not None:
            return [self._fatal]
        if self._new_entries or self._truncate_from is not None or self._has_new_hard_state:
            self.write()
        if self._promises:
            after = self.writes.newest_in_flight
            self._out.extend(a.Send(message=message, after_seq=after) for message in self._promises)
            self._promises.clear()
        ready = min(self.commit, self.writes.stable_index)
        if ready > self.applying:
            # Apply only locally durable entries, or the state could be ahead of its own log after a crash.
            self._out.append(a.Apply(entries=self.log.entries(self.applying + 1, ready)))
            self.applying = ready
        reported = self._reported_role
        if reported.role is not self.role or reported.term != self.term or reported.leader != self.leader:
            self._reported_role = a.RoleChanged(role=self.role, term=self.term, leader=self.leader)
            self._out.append(self._reported_role)
        out = self._writes_out + self._out
        self._out = []
        self._writes_out.clear()
        return out

    @property
    def _has_new_hard_state(self) -> bool:
        return self._written.term != self.term or self._written.vote != self.vote


class Leadership:
    """The state that only a leader has. It is created on winning an election and discarded on stepping down."""

    __slots__ = ("first_index", "followers", "reads", "since_tick", "transfer", "uncommitted_bytes")

    def __init__(self, first_index: int, tick: int) -> None:
        self.first_index = first_index  # index of this term's no-op entry
        self.followers: dict[str, FollowerProgress] = {}  # all other members by id, voters first
        self.reads = ReadRounds()
        self.transfer: Handover | None = None
        self.uncommitted_bytes = 0
        self.since_tick = tick

    def is_near(self, node: NodeState, peer: str) -> bool:
        """Return whether the follower `peer` has nearly caught up with the leader's log.

        It must have acknowledged entries in this term, and lag by at most `promote_lag_max` entries.
        """
        progress = self.followers[peer]
        return progress.match > 0 and progress.match + node.settings.promote_lag_max >= node.log.last_index


class Handover(Frozen, kw_only=False):
    """A leadership transfer in progress, with its target and deadline. Proposals are rejected meanwhile."""

    target: str
    due_tick: int


class WaitingRead(Frozen, kw_only=False):
    """A linearizable read that the leader cannot serve until a majority has confirmed that it is still the leader."""

    node_id: str | None  # the follower that forwarded it, or None for a local read
    token: int


class ReadRounds:
    """The linearizable reads that wait for the leader to confirm its leadership with a round of heartbeats (Raft's
    ReadIndex).

    At most one round is in progress. Reads that arrive meanwhile wait for the next one.
    """

    __slots__ = ("confirming", "index", "newest", "waiting")

    def __init__(self) -> None:
        self.newest = 0  # the current round; a response to an older one proves nothing (etcd #20418)
        self.index = 0  # the commit index when that round began, which its reads must wait for
        self.confirming: list[WaitingRead] = []  # the reads of the current round
        self.waiting: list[WaitingRead] = []  # the reads for the next round


class ForwardedReads:
    """The linearizable reads that a follower has forwarded to the leader and that are still unanswered, oldest first.

    Each is identified by a random number (a ticket) that the leader repeats in its response.
    """

    __slots__ = ("_due", "tokens")

    def __init__(self) -> None:
        self.tokens: dict[int, int] = {}  # the id of the client's request, by ticket
        self._due: deque[tuple[int, int]] = deque()  # (deadline tick, ticket), earliest first

    def add(self, ticket: int, token: int, due_tick: int) -> None:
        """Remember a read that was forwarded to the leader, until the response arrives or the deadline `due_tick`
        passes.

        `ticket` is the id in the message to the leader, and `token` is the id of the client's request.
        """
        self.tokens[ticket] = token
        self._due.append((due_tick, ticket))

    def expired(self, tick: int) -> list[int]:
        """Remove the read requests that this follower forwarded to the leader and that have timed out by `tick`.

        Return the ids of those client requests, so that the caller can reject them.
        """
        found = []
        while self._due:
            due_tick, ticket = self._due[0]
            if due_tick > tick:
                break
            self._due.popleft()
            if ticket in self.tokens:  # otherwise the read has been answered
                found.append(self.tokens.pop(ticket))
        return found

    def clear(self) -> list[int]:
        """Drop all reads that were forwarded to the leader and are still unanswered.

        Return their request ids (`token`).
        """
        found = list(self.tokens.values())
        self.tokens.clear()
        self._due.clear()
        return found


def restart_timer(node: NodeState) -> None:
    """Reset the election timer with a random timeout, so that split votes do not repeat forever (§5.2)."""
    least = node.settings.election_ticks
    node.election_tick = node.now + least + int(node.rng.random() * least)


def leader_changed(node: NodeState) -> None:
    """Reject the read requests that this follower forwarded to the previous leader, after a leader change."""
    for token in node.forwarded.clear():
        node.refuse(token, Refusal.NOT_LEADER)


def reject_pending_reads(node: NodeState, rounds: ReadRounds) -> None:
    """Reject the linearizable reads that clients are still waiting for on a node that has lost leadership.

    Reads that followers had forwarded to this node get no response. Each follower rejects those reads itself when it
    notices the new leader.
    """
    for reader in (*rounds.confirming, *rounds.waiting):
        if reader.node_id is None:
            node.refuse(reader.token, Refusal.NOT_LEADER)
