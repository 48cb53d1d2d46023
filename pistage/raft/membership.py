"""Membership changes, one server at a time, as described in chapter 4 of the Raft dissertation.

A new node joins as a learner, which receives the log but does not vote. It can be promoted to voter once it has caught
up.
"""

from __future__ import annotations

from pistage.raft import events as e
from pistage.raft import heartbeats, replication
from pistage.raft.actions import Refusal, Reply
from pistage.raft.messages import Entry, EntryKind
from pistage.raft.quorum import ChangeKind, Membership
from pistage.raft.state import Leadership, NodeState


def change(node: NodeState, event: e.Conf) -> None:
    """Append a membership change, or reject it.

    The new membership takes effect on each node as soon as it is appended there (§4.1).
    """
    leadership = node.leadership
    if leadership is None:
        node.refuse(event.token, Refusal.NOT_LEADER)
        return
    after = event.change.of(node.log.config)
    if after is None:
        node.refuse(event.token, Refusal.UNKNOWN)
        return
    if (refusal := _refusal(node, leadership, event, after)) is not None:
        node.refuse(event.token, refusal)
        return
    entry = Entry(index=node.log.last_index + 1, term=node.term, kind=EntryKind.CONFIG, payload=after.encode())
    node.emit(Reply(token=event.token, index=entry.index, term=entry.term))
    replication.append_own(node, leadership, [entry])


def _refusal(node: NodeState, leadership: Leadership, event: e.Conf, after: Membership) -> Refusal | None:
    # Until it commits an entry in its own term, a leader may be unaware of a newer membership that is already committed
    # (Ongaro, raft-dev, 2015: "bug in single-server membership changes").
    if node.commit < leadership.first_index:
        return Refusal.NOT_READY
    # Only one change may be in progress, so the previous one must be committed first.
    if node.log.config_index > node.commit:
        return Refusal.BUSY
    if leadership.transfer is not None:
        return Refusal.TRANSFERRING
    if event.change.kind is ChangeKind.PROMOTE and not leadership.is_near(node, event.change.node_id):
        return Refusal.BEHIND  # §4.2.1: a voter that is far behind could block commits
    if not heartbeats.has_active_quorum(node, leadership, after):
        # The change would take effect at once but could be neither committed nor reverted. For example, if one of three
        # voters is dead, a live one must not be removed (etcd's strict reconfiguration check).
        return Refusal.NO_MAJORITY
    return None
