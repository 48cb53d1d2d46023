"""Log replication from the leader to its followers, and commitment (§5.3, §5.4 and figure 2 of the Raft paper).

To "feed" a follower is to send it the entries that it lacks. `node.send` sends a message at once, whereas
`node.promise` holds it back until this node's earlier writes are on disk.
"""

from __future__ import annotations

from typing import Final, TypedDict

from pistage.raft import events as e
from pistage.raft import messages as m
from pistage.raft import reads, snapshots, transfer
from pistage.raft.actions import Refusal, Reply
from pistage.raft.messages import Entry, EntryKind
from pistage.raft.progress import FeedMode, FollowerProgress
from pistage.raft.state import Leadership, NodeState


class _Hint(TypedDict):
    hint_index: int
    hint_term: int


NO_HINT: Final[_Hint] = {"hint_index": 0, "hint_term": 0}


# --- the leader's side -----------------------------------------------------------------------------------------


def propose(node: NodeState, event: e.Propose) -> None:
    """Handle a client's request to add entries to the Raft log: append and replicate them, or reject them.

    The request is rejected if this node is not the leader, is transferring leadership, or has too much uncommitted
    data. All entries of one request share one disk write and one message per follower.
    """
    if not event.payloads:
        raise ValueError("a proposal needs at least one payload")
    leadership = node.leadership
    size = m.weight_of(event.payloads)
    if leadership is None:
        node.refuse(event.token, Refusal.NOT_LEADER)
    elif leadership.transfer is not None:
        node.refuse(event.token, Refusal.TRANSFERRING)
    elif _is_overloaded(node, leadership, size):
        node.refuse(event.token, Refusal.OVERLOADED)
    else:
        first = node.log.last_index + 1
        entries = [Entry(index=first + n, term=node.term, payload=payload) for n, payload in enumerate(event.payloads)]
        node.emit(Reply(token=event.token, index=first, term=node.term))
        append_own(node, leadership, entries)


def _is_overloaded(node: NodeState, leadership: Leadership, size: int) -> bool:
    """Return whether a proposal of `size` bytes would exceed the limit on uncommitted data."""
    if not leadership.uncommitted_bytes:  # a single proposal of any size is accepted, or it could never be made
        return False
    return leadership.uncommitted_bytes + size > node.settings.uncommitted_bytes_max


def append_own(node: NodeState, leadership: Leadership, entries: list[Entry]) -> None:
    """Append new entries to the leader's log, and start sending them to the followers.

    The leader does not wait for its own disk write before sending (§10.2.1 of the Raft dissertation).
    """
    leadership.uncommitted_bytes += m.weight_of(entry.payload for entry in entries)
    node.append(entries)
    if entries[-1].kind is EntryKind.CONFIG:
        follow(node, leadership)
    feed_all(node, leadership)


def feed_all(node: NodeState, leadership: Leadership, *, even_if_empty: bool = False) -> None:
    """Send each follower the entries that it lacks, as far as flow control allows."""
    for peer, progress in leadership.followers.items():
        feed(node, progress, peer, even_if_empty=even_if_empty)


def feed(node: NodeState, progress: FollowerProgress, peer: str, *, even_if_empty: bool = False) -> None:
    """Replicate to a follower the log entries that it does not have yet, as far as flow control allows.

    With `even_if_empty`, send an AppendEntries message even if it can carry no entries.
    """
    settings = node.settings
    log = node.log
    if progress.feed is not FeedMode.SNAPSHOT and snapshots.is_needed(node, progress, peer):
        snapshots.offer(node, progress, peer)
    room = settings.appends_in_flight_max, settings.in_flight_bytes_max
    while progress.has_room(*room) and progress.next <= log.last_index:
        last = min(log.last_index, progress.next + settings.append_entries_max - 1)
        entries = log.entries(progress.next, last, settings.append_bytes_max)
        _send_append(node, progress, peer, entries)
        progress.sent(entries[-1].index, sum(len(entry.payload) for entry in entries))
        even_if_empty = False
    if even_if_empty and progress.feed is not FeedMode.SNAPSHOT:
        _send_append(node, progress, peer, ())


def _send_append(node: NodeState, progress: FollowerProgress, peer: str, entries: tuple[Entry, ...]) -> None:
    prev_index = progress.next - 1
    node.send(
        m.Append(
            src=node.id,
            dst=peer,
            term=node.term,
            prev_index=prev_index,
            prev_term=node.log.term_at(prev_index),
            entries=entries,
            commit=node.commit,
        )
    )


def on_append_resp(node: NodeState, leadership: Leadership, progress: FollowerProgress, message: m.AppendResp) -> None:
    """Handle a follower's acknowledgment that it durably stores the log through `match_index`."""
    if message.match_index > node.log.last_index:
        return  # the follower installed a later leader's snapshot, which proves nothing about this log
    progress.acknowledged(message.match_index, first_index=node.log.base.index + 1)
    if not advance_commit(node, leadership):  # advancing the commit index already feeds every follower
        feed(node, progress, message.src)
    transfer.proceed(node, leadership)


def on_append_reject(node: NodeState, progress: FollowerProgress, message: m.AppendReject) -> None:
    """Handle a follower's rejection of log entries by resending from an earlier index where the logs may match.

    The leader uses the hint in the rejection to skip back a whole term at a time, instead of one entry per round trip
    (§5.3).
    """
    # A rejection is ignored in three cases:
    # - The leader is probing, one message at a time, and this rejects an earlier probe instead of the current one.
    # - The follower has since acknowledged the rejected position.
    # - The follower is fetching a snapshot.
    is_current = progress.feed is not FeedMode.PROBE or message.prev_index == progress.next - 1
    if not is_current or message.prev_index <= progress.match or progress.feed is FeedMode.SNAPSHOT:
        return
    # The logs differ at `prev_index`, and the follower has ruled out everything after `hint_index`.
    upper_bound = min(message.hint_index, message.prev_index - 1)
    possible_match = node.log.newest_at_most(message.hint_term, upper_bound)
    # `possible_match` is never below the leader's last compacted entry, and so can still exceed the hint.
    last_shared = min(possible_match, message.hint_index)
    progress.probe_from(last_shared + 1)
    feed(node, progress, message.src, even_if_empty=True)


def advance_commit(node: NodeState, leadership: Leadership) -> bool:
    """Advance the leader's commit index to the last entry that a majority of the voters has on disk.

    Return whether the commit index changed. The index advances only if that entry is from the current term (§5.3,
    §5.4.2).
    """
    match = {peer: progress.match for peer, progress in leadership.followers.items()}
    match[node.id] = node.writes.stable_index  # like a follower, the leader counts only its durable entries
    agreed = node.log.config.agreed(match)
    # §5.4.2: only entries from the current term are committed by counting replicas. Figure 8 shows why.
    if agreed <= node.commit or node.log.term_of(agreed) != node.term:
        return False
    committed = node.log.entries(node.commit + 1, agreed)
    leadership.uncommitted_bytes -= m.weight_of(entry.payload for entry in committed)
    node.commit_to(agreed)
    reads.on_commit(node, leadership)
    feed_all(node, leadership, even_if_empty=True)
    step_down_if_removed(node)
    return True


def follow(node: NodeState, leadership: Leadership) -> None:
    """Update which followers the leader replicates its log to, so that they match the current membership.

    For a new follower, the leader starts at its last log entry and searches backward for the point where the two logs
    match.
    """
    known = leadership.followers
    next_index = max(node.log.last_index, node.log.base.index + 1)
    leadership.followers = {
        peer: known.get(peer) or FollowerProgress(next_index, node.now)
        for peer in node.log.config.members
        if peer != node.id
    }


def step_down_if_removed(node: NodeState) -> None:
    """Step down once the leader's own removal is committed. Until then, it keeps leading (§4.2.2)."""
    if not node.is_voter and node.log.config_index <= node.commit:
        assert node.leadership is not None
        transfer.transfer_to_best_follower(node, node.leadership)
        node.become_follower(node.term, None)


# --- the follower's side ---------------------------------------------------------------------------------------


def on_append(node: NodeState, message: m.Append) -> None:
    """Handle an AppendEntries message on a follower: store the leader's entries, or reject them on a mismatch.

    The follower's log is truncated only where it conflicts with the message. A delayed message can end earlier than the
    log does, and must not remove the later entries (figure 2 of the Raft paper).
    """
    is_new_member = node.log.last_index == 0 and not node.log.config.members
    if is_new_member and message.prev_index == 0:  # a leader of 0.7.0 sends its whole log; see `snapshots.is_needed`
        snapshots.fetch(node, message.src, max(1, message.commit))
        return
    prev_index = message.prev_index
    prev_term = message.prev_term
    entries = message.entries
    last_new = prev_index + len(entries)  # the index up to which the logs will match once this message is stored
    if prev_index < node.commit:
        # Committed entries are identical on all nodes and may already be compacted here, so skip them.
        entries = entries[node.commit - prev_index :]
        prev_index = node.commit
        prev_term = node.log.term_at(node.commit)
        last_new = max(last_new, prev_index)
    if not node.log.has(prev_index, prev_term):
        _reject(node, message)
        return
    new = _without_known(node, entries)
    if new:
        if new[0].index <= node.log.last_index:  # this log has a conflicting entry at that index
            node.truncate_from(new[0].index)
        node.append(new)
    # Commit no further than this message has verified, because later entries may be from another leader.
    node.commit_to(max(node.commit, min(message.commit, last_new)))
    node.promise(m.AppendResp(src=node.id, dst=message.src, term=node.term, match_index=last_new))


def _without_known(node: NodeState, entries: tuple[Entry, ...]) -> tuple[Entry, ...]:
    """Return the log entries received from the leader that this follower still has to append.

    Entries at the start of `entries` are skipped if the follower's log already has them with the same index and term.
    """
    for n, entry in enumerate(entries):
        if not node.log.has(entry.index, entry.term):
            return entries[n:]
    return ()


def _reject(node: NodeState, message: m.Append) -> None:
    """Reject an append, with a hint: the last entry of this log that could still match the leader's."""
    possible_match = node.log.newest_at_most(message.prev_term, min(message.prev_index - 1, node.log.last_index))
    node.send(
        m.AppendReject(
            src=node.id,
            dst=message.src,
            term=node.term,
            prev_index=message.prev_index,
            hint_index=possible_match,
            hint_term=node.log.term_at(possible_match),
        )
    )


def on_heartbeat(node: NodeState, message: m.Heartbeat) -> None:
    """Handle the leader's heartbeat on a follower: advance the commit index and send a response.

    The follower also compares its state hash with the hash in the heartbeat, to detect corruption.
    """
    node.digests.shown(message.applied, message.digest, node.applied, node.now)
    if node.digests.differs_at is not None:
        _on_difference(node, node.digests.differs_at, message.same_at)
    node.commit_to(max(node.commit, message.commit))
    node.send(
        m.HeartbeatResp(
            src=node.id,
            dst=message.src,
            term=node.term,
            round=message.round,
            applied=node.applied,
            is_disk_well=node.is_disk_well,
            same_at=node.digests.same_at,
            differs=node.digests.differs_at is not None,
        )
    )


def _on_difference(node: NodeState, index: int, same_at: int) -> None:
    """Halt a follower whose state differs from the leader's, unless the leader may still prove to be corrupt.

    The states differ at the log index `index`. A majority is known to agree with the leader up to the index `same_at`.
    If `same_at` has reached `index`, the follower is corrupt and halts at once. Otherwise the follower waits one
    election timeout for a majority to decide, and halts if there is still no decision.
    """
    if same_at >= index:
        node.halt(f"the state at {index} differs from that of most masters: it is damaged", is_state_damaged=True)
    elif node.now - node.digests.differs_tick >= node.settings.election_ticks:
        # This timeout is checked only when a heartbeat arrives. If the leader turns out to be corrupt and halts, this
        # node therefore continues.
        node.halt(f"the state at {index} differs from the leader's, and no majority can decide which one is damaged")
