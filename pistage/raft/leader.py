"""The Raft leader role: taking office, handling followers' responses, and stepping down."""

from __future__ import annotations

from typing import assert_never

from pistage.raft import heartbeats, reads, replication, snapshots, transfer
from pistage.raft import messages as m
from pistage.raft.actions import RoleName
from pistage.raft.messages import Entry, EntryKind
from pistage.raft.progress import FeedMode, FollowerProgress
from pistage.raft.state import Leadership, NodeState


def begin(node: NodeState) -> None:
    """Become leader after winning an election, and append a no-op entry.

    Only an entry from the current term can be committed by counting replicas (§5.4.2, §8).
    """
    leadership = Leadership(node.log.last_index + 1, node.now)
    node.role = RoleName.LEADER
    node.leader = node.id
    node.leadership = leadership
    tail = node.log.entries(node.commit + 1, node.log.last_index)
    leadership.uncommitted_bytes = m.weight_of(entry.payload for entry in tail)
    replication.follow(node, leadership)
    replication.append_own(node, leadership, [Entry(index=leadership.first_index, term=node.term, kind=EntryKind.NOOP)])
    heartbeats.beat(node, leadership)


def tick(node: NodeState, leadership: Leadership) -> None:
    """Do the leader's periodic work on each clock tick: send heartbeats when due, or step down if necessary.

    The leader steps down if its disk is full or stalled, or if a majority of the voters has stopped responding.
    """
    if _must_resign(node):
        # Heartbeats bypass the disk, so a leader with a hung disk would otherwise lead forever without making progress.
        node.become_follower(node.term, None)
        return
    is_due = (node.now - leadership.since_tick) % node.settings.election_ticks == 0
    if is_due and not heartbeats.has_active_quorum(node, leadership, node.log.config):
        node.become_follower(node.term, None)  # CheckQuorum (§6.2 of the dissertation)
        return
    transfer.tick(node, leadership)
    if node.now % node.settings.heartbeat_ticks == 0:
        heartbeats.beat(node, leadership)
        transfer.proceed(node, leadership)  # the message to the target may have been lost


def receive(
    node: NodeState, leadership: Leadership, message: m.AppendResp | m.AppendReject | m.HeartbeatResp | m.ReadIndex
) -> None:
    """Handle a message that the leader received from a follower in the current term: a response or a forwarded read.

    Responses from nodes that are not members of the cluster are ignored.
    """
    if isinstance(message, m.ReadIndex):
        reads.on_read_index(node, leadership, message)
        return
    progress = leadership.followers.get(message.src)
    if progress is None:
        return
    progress.heard_tick = node.now
    match message:
        case m.AppendResp():
            replication.on_append_resp(node, leadership, progress, message)
        case m.AppendReject():
            replication.on_append_reject(node, progress, message)
        case m.HeartbeatResp():
            _on_heartbeat_resp(node, leadership, progress, message)
        case _:
            assert_never(message)


def _must_resign(node: NodeState) -> bool:
    """Return whether the leader must step down because its disk is full or stalled.

    If the leader is the only voter, a stalled disk is tolerated. No other node could take over, so stepping down would
    only cause requests to be rejected.
    """
    is_only_voter = node.log.config.voters == (node.id,)
    return not node.is_disk_well and (node.writes.is_disk_full or not is_only_voter)


def _on_heartbeat_resp(
    node: NodeState, leadership: Leadership, progress: FollowerProgress, message: m.HeartbeatResp
) -> None:
    """Record a follower's answer to a heartbeat, and resume sending it whatever it lacks."""
    # The follower compares its state hash with the leader's. `same_at` is the highest log index at which they matched.
    progress.same_at = max(progress.same_at, message.same_at)
    progress.differs = message.differs
    if message.differs:
        _on_difference(node, leadership)
    reads.on_round(node, leadership, progress, message.round)
    progress.is_paused = False
    if progress.feed is FeedMode.SNAPSHOT:
        snapshots.offer_again(node, progress, message.src)
    elif progress.match < node.log.last_index:
        # In-flight appends may have been lost. Another append, even an empty one, reveals that.
        replication.feed(node, progress, message.src, even_if_empty=True)


def _on_difference(node: NodeState, leadership: Leadership) -> None:
    """Halt the leader if too many followers report a state hash that differs from the leader's.

    A different hash means that one of the two states is corrupt. The leader continues only while a majority of the
    voters may still share its state. In that case, the differing follower halts instead.
    """
    others = {peer for peer, other in leadership.followers.items() if other.differs}
    may_agree = {node.id, *leadership.followers} - others
    if node.log.config.is_quorum(others):
        node.halt("the state differs from that of most other masters: it is damaged", is_state_damaged=True)
    elif not node.log.config.is_quorum(may_agree):
        node.halt("the state differs from that of half of the other masters; it is unknown which one is damaged")
