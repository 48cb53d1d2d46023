"""Linearizable reads without a log write, using ReadIndex (§6.4 of the Raft dissertation).

A read must see every write that was acknowledged before the read started. The leader records its commit index, then
confirms that it is still the leader with a round of heartbeats that starts after the read arrived.

One round is in progress at a time. Its reads are `confirming`, and reads that arrive meanwhile are `waiting` for the
next round. A `WaitingRead` whose `node_id` is None is the leader's own. Any other was forwarded by that follower.
"""

from __future__ import annotations

from pistage.raft import heartbeats
from pistage.raft import messages as m
from pistage.raft.actions import ReadReady, Refusal
from pistage.raft.progress import FollowerProgress
from pistage.raft.state import Leadership, NodeState, WaitingRead


def ask(node: NodeState, token: int) -> None:
    """Start a linearizable read for the client request that `token` identifies.

    A follower asks the leader for the log index to read at (ReadIndex).
    """
    if node.leadership is not None:
        _enter(node, node.leadership, WaitingRead(None, token))
    elif node.leader is None:
        node.refuse(token, Refusal.NOT_LEADER)
    elif len(node.forwarded.tokens) >= node.settings.reads_waiting_max:
        node.refuse(token, Refusal.OVERLOADED)
    else:
        ticket = node.rng.getrandbits(63)  # random, so that it differs from the tickets used before a restart
        node.forwarded.add(ticket, token, node.now + node.settings.election_ticks)
        node.send(m.ReadIndex(src=node.id, dst=node.leader, term=node.term, ticket=ticket))


def on_read_index(node: NodeState, leadership: Leadership, message: m.ReadIndex) -> None:
    """Queue a read that a follower has forwarded to the leader."""
    _enter(node, leadership, WaitingRead(message.src, message.ticket))


def on_read_index_resp(node: NodeState, message: m.ReadIndexResp) -> None:
    """Handle the leader's response to a read that this follower forwarded: report the log index at which the read may
    be served.

    A response that arrives after the read has timed out is ignored.
    """
    token = node.forwarded.tokens.pop(message.ticket, None)
    if token is not None:
        node.emit(ReadReady(token=token, index=message.index))


def on_commit(node: NodeState, leadership: Leadership) -> None:
    """Resume the linearizable reads that were waiting for a new leader to commit its first log entry.

    The leader sends a round of heartbeats to confirm that it is still the leader, which it must do before serving the
    reads.
    """
    if leadership.reads.waiting and not leadership.reads.confirming:
        _begin_round(node, leadership)


def on_round(node: NodeState, leadership: Leadership, progress: FollowerProgress, number: int) -> None:
    """Count a follower's heartbeat response toward the majority that the leader needs to serve pending reads.

    `number` identifies the round of heartbeats that the follower responded to. The response proves that the follower
    still recognized this leader after that round started. The reads are served once a majority has responded.
    """
    progress.round = max(progress.round, number)
    if leadership.reads.confirming:
        _end_round(node, leadership)


def expire(node: NodeState) -> None:
    """Reject the reads that this follower forwarded to the leader, if the leader has not responded in time."""
    for token in node.forwarded.expired(node.now):
        node.refuse(token, Refusal.TIMED_OUT)


def _enter(node: NodeState, leadership: Leadership, reader: WaitingRead) -> None:
    """Queue a read on the leader. If the queue is full, a forwarded read is dropped and times out on its follower."""
    if len(leadership.reads.waiting) >= node.settings.reads_waiting_max:
        if reader.node_id is None:
            node.refuse(reader.token, Refusal.OVERLOADED)
        return
    leadership.reads.waiting.append(reader)
    # A leader does not know the commit index until an entry of its own term is committed (§6.4, first step).
    if not leadership.reads.confirming and node.commit >= leadership.first_index:
        _begin_round(node, leadership)


def _begin_round(node: NodeState, leadership: Leadership) -> None:
    rounds = leadership.reads
    rounds.newest += 1
    rounds.index = node.commit
    rounds.confirming, rounds.waiting = rounds.waiting, []
    heartbeats.beat(node, leadership)
    _end_round(node, leadership)  # the round ends at once if this node is the only voter


def _end_round(node: NodeState, leadership: Leadership) -> None:
    """If a majority has answered the current round, answer its reads, and start a round for those that are waiting."""
    rounds = leadership.reads
    answered = {peer for peer, progress in leadership.followers.items() if progress.round >= rounds.newest}
    if not node.log.config.is_quorum(answered | {node.id}):
        return
    confirmed, rounds.confirming = rounds.confirming, []
    for reader in confirmed:
        if reader.node_id is None:
            node.emit(ReadReady(token=reader.token, index=rounds.index))
        else:
            node.send(
                m.ReadIndexResp(
                    src=node.id, dst=reader.node_id, term=node.term, ticket=reader.token, index=rounds.index
                )
            )
    if rounds.waiting:
        _begin_round(node, leadership)
