"""The Raft node, which dispatches each event to the module that handles it."""

from __future__ import annotations

from typing import assert_never

from pistage.raft import actions as a
from pistage.raft import election, leader, membership, reads, replication, snapshots, transfer
from pistage.raft import events as e
from pistage.raft import messages as m
from pistage.raft.actions import RoleName
from pistage.raft.state import NodeState, restart_timer


class Node(NodeState):
    """A Raft node that does no I/O itself: it receives events and returns actions for the caller to execute.

    The only input is `step(event)`. Execute the returned actions, such as disk writes, in order before the next event.

    Create the node at process start from the data on disk: the term and vote (`hard_state`), the position up to which
    the log was compacted (`base`), the later `entries`, and the state machine's `applied` index and state hash
    (`digest`).

    To bootstrap a cluster, give every initial voter the same `base`, at index 0, with a membership that lists them all.
    A node that joins an existing cluster starts with an empty membership.

    `rng` randomizes election timeouts and generates the ids of reads that are forwarded to the leader. Seed `rng`
    differently on every node and at every start.
    """

    def step(self, event: e.Event) -> list[a.Action]:  # noqa: PLR0912 - one branch per event
        """Process one event and return the resulting actions. After a `Fatal`, all events are ignored."""
        if self._fatal is not None:
            return []
        match event:  # the frequent ones first
            case e.Tick():
                self._tick()
            case e.Recv(message=message):
                self._receive(message)
            case e.Propose():
                replication.propose(self, event)
            case e.Read(token=token):
                reads.ask(self, token)
            case e.Durable():
                self._durable(event)
            case e.Applied():
                self._applied(event)
            case e.Compact(index=index):
                snapshots.compact(self, index)
            case e.SnapInstalled():
                snapshots.installed(self, event)
            case e.SnapFailed():
                self.fetching = None
            case e.Transfer():
                transfer.begin(self, event)
            case e.Conf():
                membership.change(self, event)
            case e.DiskFault(fault=fault):
                self._disk_fault(fault)
            case _:
                assert_never(event)
        return self._finish()

    # --- events that no other module handles --------------------------------------------------------------------

    def _tick(self) -> None:
        self.now += 1
        reads.expire(self)
        if self.leadership is not None:
            leader.tick(self, self.leadership)
        else:
            election.tick(self)

    def _durable(self, event: e.Durable) -> None:
        """Handle the report that this node's disk writes, which are numbered, are durable up to `event.seq`."""
        # A write from an older term may cover entries that have since been replaced (§10.2.1 of the dissertation).
        is_of_this_term = event.term == self.term
        self.writes.settle(event.seq, is_of_this_term=is_of_this_term)
        # A candidate counts its vote for itself only once that vote is on disk. `campaign_seq` numbers that write.
        if self.role is RoleName.CANDIDATE and event.seq >= self.campaign_seq:
            election.count(self, self.id)
        if self.leadership is not None and is_of_this_term:
            replication.advance_commit(self, self.leadership)

    def _applied(self, event: e.Applied) -> None:
        self.applied = max(self.applied, event.index)
        self.digests.applied(event.index, event.digests, self.now)

    def _disk_fault(self, fault: e.FaultKind) -> None:
        match fault:
            case e.FaultKind.FAILED:
                # The kernel may have dropped data that it could not write, so the log in memory may differ from the
                # disk.
                self.halt("the disk failed: its contents are unknown")
            case e.FaultKind.FULL:
                self.writes.is_disk_full = True
                if self.leadership is not None:
                    self.become_follower(self.term, None)
            case _:
                assert_never(fault)

    # --- messages -----------------------------------------------------------------------------------------------

    def _receive(self, message: m.Message) -> None:
        match message:
            # Vote requests with a newer term do not always advance this node's term, so election.py handles them.
            case m.PreVote():
                election.on_pre_vote(self, message)
            case m.Vote():
                election.on_vote(self, message)
            case _ if message.term < self.term:
                self._answer_deposed(message)
            case _:
                if message.term > self.term:
                    self.become_follower(message.term, None)
                self._receive_in_term(message)

    def _answer_deposed(self, message: m.Message) -> None:
        """Respond to a message from a deposed leader with the current term, so that the old leader steps down.

        Messages from an older term that only a leader would send get this response. All other outdated messages are
        ignored.
        """
        if isinstance(message, m.Append | m.Heartbeat | m.SnapOffer | m.TimeoutNow):
            self.send(m.AppendReject(src=self.id, dst=message.src, term=self.term, prev_index=0, **replication.NO_HINT))

    def _receive_in_term(self, message: m.Message) -> None:
        match message:
            case m.PreVoteResp():
                election.on_pre_vote_resp(self, message)
            case m.VoteResp():
                election.on_vote_resp(self, message)
            case m.ReadIndexResp():
                reads.on_read_index_resp(self, message)
            case m.Append() | m.Heartbeat() | m.SnapOffer() | m.TimeoutNow():
                self._receive_from_leader(message)
            case m.AppendResp() | m.AppendReject() | m.HeartbeatResp() | m.ReadIndex():
                if self.leadership is not None:
                    leader.receive(self, self.leadership, message)
            case m.PreVote() | m.Vote():
                raise AssertionError("vote requests are handled before the term is checked")
            case _:
                assert_never(message)

    def _receive_from_leader(self, message: m.Append | m.Heartbeat | m.SnapOffer | m.TimeoutNow) -> None:
        if self.leadership is not None or self.leader not in (None, message.src):
            self.halt(f"two leaders in term {self.term}: {self.leader} and {message.src}")
            return
        if self.leader is None or self.role is not RoleName.FOLLOWER:
            self.become_follower(self.term, message.src)
        self.heard_tick = self.now
        restart_timer(self)
        match message:
            case m.Append():
                replication.on_append(self, message)
            case m.Heartbeat():
                replication.on_heartbeat(self, message)
            case m.SnapOffer():
                snapshots.on_offer(self, message)
            case m.TimeoutNow():
                election.on_timeout_now(self)
            case _:
                assert_never(message)
